"""JuiceFS, as it is, on one cluster: its metadata in transactions, and its data in raw keys.

A tree of files goes in and out by `juicefs sync`, which needs no mount.
"""

import os
import random
import re
import subprocess

from launcher import MAX_WAIT_SECONDS, NODES, eventually

VOLUME = "volume"

# Regions are so small that they split by themselves while files are written.
SETTINGS = "region-mib = 1\nregion-max-mib = 2\n"
REGIONS = 6

# Of one tree. JuiceFS cuts a file into blocks of 4 MiB, each of which is one raw value.
SMALL_FILES = 300
LARGE_FILES = [1 << 20, 4 << 20, (9 << 20) + 1]


def plant(root, seed):
    chance = random.Random(seed)
    sizes = [chance.choice([0, 1, 300, 5_000, 70_000]) for _ in range(SMALL_FILES)] + LARGE_FILES
    for number, size in enumerate(sizes):
        path = root / f"folder {number % 7}" / f"größe{number % 3}" / f"{number}.bin"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(chance.randbytes(size))
    (root / "empty").mkdir()
    (root / "link").symlink_to("folder 0")


def content(root):
    """What each path under `root` is: the target of a link, the bytes of a file, or `None`."""

    def of(path):
        if path.is_symlink():
            return os.readlink(path)
        return None if path.is_dir() else path.read_bytes()

    return {path.relative_to(root): of(path) for path in root.rglob("*")}


class Volume:
    def __init__(self, juicefs, cluster):
        self.juicefs, self.cluster = juicefs, cluster
        self.metadata = f"tikv://{cluster.placement}/metadata"
        self.commands = 0

    def begin(self, *words):
        """Starts a command. Returns its process, and the file with all that it prints."""
        self.commands += 1
        log = self.cluster.root / f"juicefs{self.commands}.log"
        # `jfs://NAME` finds its metadata in the variable of that name.
        variables = os.environ | {VOLUME: self.metadata, "HOME": str(self.cluster.root)}
        # `gc` leaves out objects that are younger than this, and takes every raw value for new.
        variables["JFS_GC_SKIPPEDTIME"] = "-3600"
        with open(log, "w") as output:
            command = [self.juicefs, "--no-agent", "--no-color", *words]
            return subprocess.Popen(command, env=variables, stdout=output, stderr=output), log

    def finish(self, process, log):
        try:
            status = process.wait(MAX_WAIT_SECONDS)
        except subprocess.TimeoutExpired:
            status = "no end"
        finally:
            process.kill()
        said = log.read_text(errors="replace")
        assert status == 0, f"{process.args}: {status}\n{said[-4000:]}"
        return said

    def run(self, *words):
        return self.finish(*self.begin(*words))

    def format(self):
        storage = ["--storage", "tikv", "--bucket", self.cluster.placement, "--trash-days", "0"]
        self.run("format", *storage, self.metadata, VOLUME)

    def begin_sync(self, source, target, *more):
        return self.begin("sync", "--dirs", "--links", *more, f"{source}/", f"{target}/")

    def check(self, tree):
        """The volume holds this tree, and nothing is lost or left over."""
        copy = self.cluster.root / f"copy{self.commands}"
        self.finish(*self.begin_sync(f"jfs://{VOLUME}", copy))
        found, wanted = content(copy), content(tree)
        wrong = [path for path in found | wanted if found.get(path, 0) != wanted.get(path, 0)]
        assert not wrong, wrong[:10]
        # Each fails if it finds something broken: the first among blocks, the second among folders.
        self.run("fsck", self.metadata)
        self.run("fsck", self.metadata, "--path", "/", "--recursive")
        said = self.run("gc", self.metadata)
        counts = re.search(r"scanned (\d+) objects, (\d+) valid.* (\d+) leaked", said)
        assert counts, said
        scanned, valid, leaked = map(int, counts.groups())
        assert scanned == valid > 0 and leaked == 0, counts[0]
        regions = len(self.cluster.regions())
        print(f"  {len(wanted)} paths are identical; fsck is clean; {counts[0]}; {regions} regions")


def test_a_tree_outlasts_splits_and_kills(launch, juicefs):
    with launch(settings=SETTINGS) as cluster:
        cluster.start(*range(NODES))
        volume, tree = Volume(juicefs, cluster), cluster.root / "tree"
        volume.format()

        print("JuiceFS takes a tree:")
        plant(tree / "first", 1)
        volume.finish(*volume.begin_sync(tree, f"jfs://{VOLUME}"))
        eventually("regions split", lambda: len(cluster.regions()) >= REGIONS)
        volume.check(tree)

        print("and another, while a store is killed and started again:")
        plant(tree / "second", 2)
        victim = cluster.busiest()
        process, log = volume.begin_sync(tree, f"jfs://{VOLUME}", "--verbose")
        try:
            eventually("files arrive", lambda: log.read_text().count("Copied ") >= SMALL_FILES // 5)
            cluster.kill(victim)
            assert process.poll() is None, "the copy ended before the store did"
        finally:
            volume.finish(process, log)
        cluster.start(victim)
        # The store that is back now makes the majority.
        other = (victim + 1) % NODES
        cluster.kill(other)
        volume.check(tree)

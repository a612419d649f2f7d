"""JuiceFS's maintenance commands on a large volume with its metadata and its blocks in Esker.

Runs `sync`, `fsck`, `gc`, `dump` and `destroy` with the default settings of both systems.
"""

import hashlib
import json
import os
import pathlib
import random
import re
import shutil
import subprocess
import time
from typing import Any

from launcher import NODES, Cluster

# The volume and the prefix of its metadata have the same name, so raw and transactional keys are
# neighbours in the key order.
VOLUME = "projects"
MIB = 1 << 20
BLOCK_MIB = 4
FILE_MIB = 32
VOLUME_MIB = 1024
SHORT_VOLUME_MIB = 64
COMMAND_TIMEOUT_SECONDS = 1800


def digests(root: pathlib.Path) -> dict[str, str]:
    return {path.name: hashlib.sha256(path.read_bytes()).hexdigest() for path in root.iterdir()}


class Volume:
    def __init__(self, juicefs: str, cluster: Cluster) -> None:
        self.juicefs, self.cluster = juicefs, cluster
        self.metadata = f"tikv://{cluster.placement}/{VOLUME}"

    def run(self, *words: str) -> str:
        """Returns all that a command prints."""
        variables = os.environ | {
            # `jfs://NAME` finds its metadata in the variable of that name.
            VOLUME: self.metadata,
            "HOME": str(self.cluster.root),
            # `gc` leaves out objects younger than this, and takes every raw value for new.
            "JFS_GC_SKIPPEDTIME": "-3600",
        }
        began = time.monotonic()
        done = subprocess.run(
            [self.juicefs, "--no-agent", "--no-color", *words],
            env=variables,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            errors="replace",
            timeout=COMMAND_TIMEOUT_SECONDS,
            check=False,
        )
        assert done.returncode == 0, f"{words}: {done.returncode}\n{done.stdout[-4000:]}"
        print(f"  juicefs {words[0]} took {time.monotonic() - began:.0f} s", flush=True)
        return done.stdout

    def gc(self, *flags: str) -> tuple[int, int]:
        """The numbers of valid and of leaked blocks."""
        output = self.run("gc", *flags, self.metadata)
        counts = re.search(r"scanned \d+ objects, (\d+) valid.* (\d+) leaked", output)
        assert counts, output
        return int(counts[1]), int(counts[2])

    def first_pairs(self, kind: str) -> Any:
        return self.cluster.ask(kind, "scan", "--limit", "1")


def exercise(volume: Volume, files: int) -> None:
    cluster, chance = volume.cluster, random.Random(1)
    source, copy, dump = (cluster.root / name for name in ["source", "copy", "dump.json"])
    source.mkdir()
    for number in range(files):
        (source / f"{number}.bin").write_bytes(chance.randbytes(FILE_MIB * MIB))
    expected, blocks = digests(source), files * FILE_MIB // BLOCK_MIB

    storage = ["--storage", "tikv", "--bucket", cluster.placement, "--trash-days", "0"]
    volume.run("format", *storage, volume.metadata, VOLUME)
    volume.run("sync", f"{source}/", f"jfs://{VOLUME}/")
    shutil.rmtree(source)
    volume.run("fsck", volume.metadata)

    # A block of a slice that no file has.
    assert cluster.ask("kv", "put", f"{VOLUME}/chunks/0/999/999999_0_4", "leak") is not None
    assert volume.gc("--delete") == (blocks, 1)
    assert volume.gc() == (blocks, 0)

    volume.run("sync", f"jfs://{VOLUME}/", f"{copy}/")
    assert digests(copy) == expected
    print(f"  {files} files in {len(cluster.regions())} regions are identical")

    volume.run("dump", volume.metadata, str(dump))
    dumped = json.loads(dump.read_text())
    lengths = {name: file["attr"]["length"] for name, file in dumped["FSTree"]["entries"].items()}
    assert lengths == dict.fromkeys(expected, FILE_MIB * MIB), lengths

    volume.run("destroy", "--force", volume.metadata, dumped["Setting"]["UUID"])
    assert volume.first_pairs("kv") == [], "blocks remain"
    assert volume.first_pairs("txn") == [], "metadata remains"


def test_a_large_volume_is_maintained_and_destroyed(launch: Any, juicefs: str, short: bool) -> None:
    cluster = launch()
    cluster.start(*range(NODES))
    exercise(Volume(juicefs, cluster), (SHORT_VOLUME_MIB if short else VOLUME_MIB) // FILE_MIB)

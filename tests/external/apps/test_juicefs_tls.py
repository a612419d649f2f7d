"""JuiceFS, as it is, on a cluster with TLS: two volumes, each confined to a prefix of its own.

A volume's metadata and its blocks both begin with its name, so one certificate covers both.
"""

import os
import pathlib
import random
import re
import subprocess
import urllib.parse
from typing import Any

from launcher import NODES, SecureCluster

FILE_SIZES = [0, 1, 5_000, 70_000, (5 << 20) + 1] * 4
COMMAND_TIMEOUT_SECONDS = 120


def content(root: pathlib.Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in root.iterdir()}


class Volume:
    """The volume `name`, as the client `user` reaches it."""

    def __init__(self, juicefs: str, cluster: SecureCluster, name: str, user: str) -> None:
        self.juicefs, self.cluster, self.name = juicefs, cluster, name
        files = urllib.parse.urlencode(dict(zip(["ca", "cert", "key"], cluster.files(user))))
        self.metadata = f"tikv://{cluster.placement}/{name}?{files}"
        self.bucket = f"{cluster.placement}?{files}"

    def attempt(self, *words: str) -> subprocess.CompletedProcess[str]:
        variables = os.environ | {
            # `jfs://NAME` finds its metadata in the variable of that name.
            self.name: self.metadata,
            "HOME": str(self.cluster.root),
            # `gc` leaves out objects younger than this, and takes every raw value for new.
            "JFS_GC_SKIPPEDTIME": "-3600",
        }
        return subprocess.run(
            [self.juicefs, "--no-agent", "--no-color", *words],
            env=variables,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            errors="replace",
            timeout=COMMAND_TIMEOUT_SECONDS,
            check=False,
        )

    def run(self, *words: str) -> str:
        done = self.attempt(*words)
        assert done.returncode == 0, f"{words}: {done.returncode}\n{done.stdout[-4000:]}"
        return done.stdout

    def exercise(self) -> None:
        source, copy = (self.cluster.root / f"{self.name}-{end}" for end in ["source", "copy"])
        source.mkdir()
        chance = random.Random(self.name)
        for number, size in enumerate(FILE_SIZES):
            (source / f"{number}.bin").write_bytes(chance.randbytes(size))
        storage = ["--storage", "tikv", "--bucket", self.bucket, "--trash-days", "0"]
        self.run("format", *storage, self.metadata, self.name)
        self.run("sync", f"{source}/", f"jfs://{self.name}/")
        self.run("sync", f"jfs://{self.name}/", f"{copy}/")
        assert content(copy) == content(source)
        self.run("fsck", self.metadata)
        output = self.run("gc", self.metadata)
        counts = re.search(r"scanned (\d+) objects, (\d+) valid.* 0 leaked", output)
        assert counts and counts[1] == counts[2] != "0", output
        print(f"  {len(FILE_SIZES)} files are identical; fsck is clean; {counts[0]}")


def test_a_volume_is_confined_to_its_prefix(launch: Any, juicefs: str) -> None:
    cluster = launch(SecureCluster)
    cluster.cert("create-client", "whole", "--role", "client", "--safe-point")
    cluster.cert("create-client", "tenant", "--role", "client", "--prefix", "projects")
    cluster.start(*range(NODES))

    Volume(juicefs, cluster, "payroll", "whole").exercise()
    Volume(juicefs, cluster, "projects", "tenant").exercise()

    other = Volume(juicefs, cluster, "payroll", "tenant")
    refused = other.attempt("status", other.metadata)
    assert refused.returncode != 0 and "denied: tenant " in refused.stdout, refused.stdout

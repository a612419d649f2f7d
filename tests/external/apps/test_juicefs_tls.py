"""JuiceFS, as it is, on a cluster with TLS: two volumes, each confined to a prefix of its own.

A volume's metadata and its blocks both begin with its name, so one certificate covers both.
"""

import random
import urllib.parse
from typing import Any

from juicefs_command import Volume, digests
from launcher import NODES, SecureCluster

FILE_SIZES = [0, 1, 5_000, 70_000, (5 << 20) + 1] * 4
COMMAND_TIMEOUT_SECONDS = 120


def volume(juicefs: str, cluster: SecureCluster, name: str, user: str) -> Volume:
    """The volume `name`, as the client `user` reaches it."""
    files = urllib.parse.urlencode(dict(zip(["ca", "cert", "key"], cluster.files(user))))
    return Volume(
        juicefs, cluster.root, name, cluster.placement, COMMAND_TIMEOUT_SECONDS, f"?{files}"
    )


def exercise(volume: Volume) -> None:
    source, copy = (volume.home / f"{volume.name}-{end}" for end in ["source", "copy"])
    source.mkdir()
    chance = random.Random(volume.name)
    for number, size in enumerate(FILE_SIZES):
        (source / f"{number}.bin").write_bytes(chance.randbytes(size))
    volume.format("--trash-days", "0")
    volume.copy_in(source)
    volume.copy_out(copy)
    assert digests(copy) == digests(source)
    volume.run("fsck", volume.metadata)
    scanned, valid, leaked = volume.gc()
    assert scanned == valid > 0 and leaked == 0


def test_a_volume_is_confined_to_its_prefix(launch: Any, juicefs: str) -> None:
    cluster = launch(SecureCluster)
    cluster.cert("create-client", "whole", "--role", "client", "--safe-point")
    cluster.cert("create-client", "tenant", "--role", "client", "--prefix", "projects")
    cluster.start(*range(NODES))

    exercise(volume(juicefs, cluster, "payroll", "whole"))
    exercise(volume(juicefs, cluster, "projects", "tenant"))

    other = volume(juicefs, cluster, "payroll", "tenant")
    refused = other.attempt("status", other.metadata)
    assert refused.returncode != 0 and "denied: tenant " in refused.stdout, refused.stdout

"""JuiceFS's maintenance commands on a large volume with its metadata and its blocks in Esker.

Runs `sync`, `fsck`, `gc`, `dump` and `destroy` with the default settings of both systems.
"""

import json
import random
import shutil
from typing import Any

from juicefs_command import Volume, digests
from launcher import NODES

# The volume and the prefix of its metadata have the same name, so raw and transactional keys are
# neighbours in the key order.
VOLUME = "projects"
MIB = 1 << 20
BLOCK_MIB = 4
FILE_MIB = 32
VOLUME_MIB = 1024
SHORT_VOLUME_MIB = 64
COMMAND_TIMEOUT_SECONDS = 1800


def test_a_large_volume_is_maintained_and_destroyed(launch: Any, juicefs: str, short: bool) -> None:
    cluster, chance = launch(), random.Random(1)
    cluster.start(*range(NODES))
    volume = Volume(juicefs, cluster.root, VOLUME, cluster.placement, COMMAND_TIMEOUT_SECONDS)
    files = (SHORT_VOLUME_MIB if short else VOLUME_MIB) // FILE_MIB
    source, copy, dump = (cluster.root / name for name in ["source", "copy", "dump.json"])
    source.mkdir()
    for number in range(files):
        (source / f"{number}.bin").write_bytes(chance.randbytes(FILE_MIB * MIB))
    expected, blocks = digests(source), files * FILE_MIB // BLOCK_MIB

    volume.format("--trash-days", "0")
    volume.copy_in(source)
    shutil.rmtree(source)
    volume.run("fsck", volume.metadata)

    # A block of a slice that no file has.
    assert cluster.ask("kv", "put", f"{VOLUME}/chunks/0/999/999999_0_4", "leak") is not None
    assert volume.gc("--delete")[1:] == (blocks, 1)
    assert volume.gc()[1:] == (blocks, 0)

    volume.copy_out(copy)
    assert digests(copy) == expected
    print(f"  {files} files in {len(cluster.regions())} regions are identical")

    volume.run("dump", volume.metadata, str(dump))
    dumped = json.loads(dump.read_text())
    lengths = {name: file["attr"]["length"] for name, file in dumped["FSTree"]["entries"].items()}
    assert lengths == dict.fromkeys(map(str, expected), FILE_MIB * MIB), lengths

    volume.run("destroy", "--force", volume.metadata, dumped["Setting"]["UUID"])
    assert cluster.ask("kv", "scan", "--limit", "1") == [], "blocks remain"
    assert cluster.ask("txn", "scan", "--limit", "1") == [], "metadata remains"

"""Measures `esker import` and `esker export` beside `esker ycsb load` with single puts.

Every load has a new playground of three stores. The file's keys are in random order, and its values
do not compress. A smaller --value-bytes shows the memory of the commands with more keys.
`make bench PARTS=import` runs it.
"""

import argparse
import base64
import os
import random
import subprocess
import tempfile
import time
from pathlib import Path

from launcher import Playground

# The load of single puts is slow, so its rate is taken from at most this much.
MAX_YCSB_MIB = 512


def measure(command: list[str]) -> tuple[float, int]:
    """The seconds that a command takes, and its peak memory in MiB."""
    began = time.monotonic()
    child = subprocess.Popen(command, stdout=subprocess.DEVNULL)
    _, status, usage = os.wait4(child.pid, 0)
    if status != 0:
        raise SystemExit(f"failed: {' '.join(command)}")
    return time.monotonic() - began, usage.ru_maxrss >> 10


def write_rows(path: Path, records: int, value_bytes: int) -> None:
    generator = random.Random(0)
    row = b"user%d,%s\n" if path.suffix == ".csv" else b'{"key":"user%d","value":"%s"}\n'
    with path.open("wb") as file:
        for _ in range(records):
            value = base64.b64encode(generator.randbytes(value_bytes))[:value_bytes]
            file.write(row % (generator.getrandbits(63), value))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("esker")
    parser.add_argument("--mib", type=int, default=256)
    parser.add_argument("--value-bytes", type=int, default=1000)
    options = parser.parse_args()
    esker, value_bytes = options.esker, options.value_bytes
    records = (options.mib << 20) // value_bytes
    print(f"{'':22}{'pairs/s':>10}{'MiB/s':>8}{'of ycsb load':>14}{'peak MiB':>10}")

    with tempfile.TemporaryDirectory() as directory:
        for mode, flags, name in [("raw", [], "pairs.csv"), ("txn", ["--txn"], "pairs.jsonl")]:
            loaded = min(records, (MAX_YCSB_MIB << 20) // max(value_bytes, 1000))
            with Playground(esker) as playground:
                cluster = ["--placement", playground.start()]
                shape = ["--records", str(loaded), "--fields", "1", "--value-size", str(value_bytes)]
                seconds, peak = measure(
                    [esker, "ycsb", "load", "--workload", "a", "--mode", mode, *shape, *cluster]
                )
            results = [("ycsb load", loaded / seconds, peak)]
            path = Path(directory, name)
            write_rows(path, records, value_bytes)
            with Playground(esker) as playground:
                cluster = ["--placement", playground.start()]
                for command in ["import", "export"]:
                    seconds, peak = measure([esker, command, str(path), *flags, *cluster])
                    results.append((f"{command} {path.suffix[1:]}", records / seconds, peak))
                    path.unlink()
            for what, rate, peak in results:
                mib, ratio = rate * value_bytes / (1 << 20), rate / results[0][1]
                print(f"{mode} {what:18}{rate:10.0f}{mib:8.1f}{ratio:14.2f}{peak:10}", flush=True)


if __name__ == "__main__":
    main()

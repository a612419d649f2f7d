"""The speed and the memory of `esker backup` and `esker import`, beside a scan and single puts.

A cluster has three stores in one process, and records have 1,000 bytes. The part `scale` has ten
times the keys and regions, with records of 100 bytes. It needs a release build, and about eight times
the size of the data in TMPDIR. `make bench PARTS=backup` runs it.
"""

import argparse
import base64
import itertools
import json
import os
import random
import statistics
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from tikv_client import RawClient

from commands import Commands, commands
from launcher import Playground

STORES = 3
RECORDS_PER_MIB = 1024
REGION_MIB = 96
SCAN_PAIRS = 2048
SCAN_RETRIES = 100
MAX_SPLIT_KEYS = 256
UNLIMITED = ["--rate-limit", "off"]
ROUNDS = 3


def measure(cluster: Commands, name: str, *words: str) -> tuple[float, Any]:
    """Runs a command, and prints its time and its peak of memory. Returns seconds and result."""
    began = time.monotonic()
    with cluster.begin(*words) as process:
        assert process.stdout and process.stderr
        output, errors = process.stdout.read(), process.stderr.read()
        _, status, usage = os.wait4(process.pid, 0)
        process.returncode = os.waitstatus_to_exitcode(status)
    seconds = time.monotonic() - began
    assert process.returncode == 0, f"{words}: {errors}"
    print(f"  {name}: {seconds:.1f} s, peak {usage.ru_maxrss >> 10} MiB (at most 256)", flush=True)
    return seconds, json.loads(output)


def ycsb(cluster: Commands, phase: str, records: int, *flags: str) -> float:
    """Operations a second."""
    result = cluster.run("ycsb", phase, "--workload", "a", "--records", str(records), *flags)
    return float(result["phases"][0]["throughput"])


def scan(cluster: Commands, records: int) -> float:
    """The seconds in which TiKV's client reads all pairs, region by region."""
    starts = [region["start_key"].encode() for region in cluster.run("region", "list")]
    bounds = [b"user", *sorted(key for key in starts if key.startswith(b"user")), b"uses"]
    client = RawClient.connect([cluster.placement])

    def page(start: bytes, end: bytes) -> Any:
        nonlocal client
        for _ in range(SCAN_RETRIES):
            try:
                return client.scan(start, end=end, limit=SCAN_PAIRS, include_start=True)
            except Exception as error:  # noqa: BLE001
                # The client has no narrower type, and does not follow a leader that has moved.
                print(f"  the scan goes on after: {error}", flush=True)
                time.sleep(0.05)
                client = RawClient.connect([cluster.placement])
        raise AssertionError(f"the scan fails at {start!r}")

    began, count = time.monotonic(), 0
    for start, end in itertools.pairwise(bounds):
        while pairs := page(start, end):
            start, count = pairs[-1][0] + b"\0", count + len(pairs)
    assert count == records, f"the scan found {count} of {records} pairs"
    return time.monotonic() - began


def throughput_during_backups(cluster: Commands, records: int, seconds: str) -> float:
    """Runs YCSB A while one backup follows another, at the default rate limit."""
    is_over = threading.Event()

    def back_up() -> None:
        while not is_over.is_set():
            with tempfile.TemporaryDirectory(prefix="esker-backup-") as folder:
                process = cluster.begin("backup", "create", folder, "--resume-within", "1s")
                while process.poll() is None and not is_over.wait(0.02):
                    pass
                assert process.returncode in (None, 0), process.communicate()
                process.kill()
                process.communicate()

    with ThreadPoolExecutor(1) as pool:
        backups = pool.submit(back_up)
        try:
            throughput = ycsb(cluster, "run", records, "--seconds", seconds)
        finally:
            is_over.set()
        backups.result()
    return throughput


def write_rows(path: str, records: int) -> None:
    """Writes a CSV file whose keys are in random order."""
    generator = random.Random(0)
    with open(path, "wb") as file:
        for _ in range(records):
            value = base64.b64encode(generator.randbytes(750))
            file.write(b"user%d,%s\n" % (generator.getrandbits(63), value))
        file.flush()
        os.fsync(file.fileno())


def speed(esker: str, mib: int, seconds: str, folder: str) -> None:
    records = mib * RECORDS_PER_MIB
    with commands(Playground(esker, STORES)) as source:
        puts = ycsb(source, "load", records)
        print(f"{records} records in {len(source.run('region', 'list'))} regions:", flush=True)
        print(f"  single puts: {puts:.0f} a second")
        # The first scan fills the page cache for both.
        scanned = min(scan(source, records), scan(source, records))
        print(f"  plain scan: {scanned:.1f} s, {mib / scanned:.0f} MiB/s")
        copied, created = measure(source, "backup", "backup", "create", folder, *UNLIMITED)
        assert created["totals"]["raw_records"] == records
        print(f"  backup / scan: {scanned / copied:.2f} (at least 0.5), {mib / copied:.0f} MiB/s")
        measure(source, "verify", "backup", "verify", folder)
        ratios = []
        for _ in range(ROUNDS):
            alone = ycsb(source, "run", records, "--seconds", seconds)
            ratios.append(throughput_during_backups(source, records, seconds) / alone)
        each = ", ".join(f"{ratio:.2f}" for ratio in ratios)
        print(f"  clients keep: {statistics.median(ratios):.2f} (at least 0.8), of {each}")
    with commands(Playground(esker, STORES)) as target:
        restored, _ = measure(target, "restore", "backup", "restore", folder)
        ratio = records / restored / puts
        print(f"  restore / single puts: {ratio:.1f} (at least 3), {mib / restored:.0f} MiB/s")
    rows = f"{folder}/pairs.csv"
    write_rows(rows, records)
    with commands(Playground(esker, STORES)) as target:
        imported, counts = measure(target, "import", "import", rows, "--no-header")
        assert counts["pairs"] == records
        ratio = records / imported / puts
        print(f"  import / single puts: {ratio:.1f} (at least 3), {mib / imported:.0f} MiB/s")


def scale(esker: str, mib: int, regions: int | None, folder: str) -> None:
    records, regions = 10 * mib * RECORDS_PER_MIB, regions or 10 * -(-mib // REGION_MIB)
    with commands(Playground(esker, STORES)) as source:
        source.run("config", "set", "merge-below-mib", "0")
        keys = [f"user{100_000 + 830_000 * part // regions}" for part in range(1, regions)]
        for first in range(0, len(keys), MAX_SPLIT_KEYS):
            region = source.run("region", "key", keys[first])[0]
            flags = [f"--key={key}" for key in keys[first : first + MAX_SPLIT_KEYS]]
            source.run("region", "split", str(region["id"]), *flags)
        ycsb(source, "load", records, "--fields", "1", "--batch", "1024", "--threads", "8")
        print(f"{records} records in {len(source.run('region', 'list'))} regions:", flush=True)
        measure(source, "backup", "backup", "create", folder, "--incremental", *UNLIMITED)
        ycsb(source, "run", records, "--fields", "1", "--operations", "10000")
        measure(source, "increment", "backup", "create", folder, "--incremental", *UNLIMITED)
    with commands(Playground(esker, STORES)) as target:
        _, restored = measure(target, "restore", "backup", "restore", folder)
        assert restored["raw_records"] == records


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("esker")
    parser.add_argument("--mib", type=int, default=5000, help="the size of the data")
    parser.add_argument("--seconds", default="20", help="the length of each run of clients")
    parser.add_argument("--regions", type=int, help="of the part `scale`, if not by the size")
    parser.add_argument("--only", choices=["speed", "scale"])
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="esker-backup-") as folder:
        if arguments.only != "scale":
            speed(arguments.esker, arguments.mib, arguments.seconds, folder)
    with tempfile.TemporaryDirectory(prefix="esker-backup-") as folder:
        if arguments.only != "speed":
            scale(arguments.esker, arguments.mib, arguments.regions, folder)


if __name__ == "__main__":
    main()

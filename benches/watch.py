#!/usr/bin/env python3
"""What a watch costs writers, and how soon it delivers: three nodes, raw and transactional keys.

Cost: updates of 64 clients, with and without `esker watch` on all their keys, in alternating order.
The watcher shares the machine, so its own processor time counts too.

Latency: from the acknowledgement of a write until `esker watch` has printed it, while the same watch
carries at least half of the peak load. The probes are written by the package `tikv-client`, so
`make bench PARTS=watch` runs this with the Python of scripts/python-client.sh.
"""

import argparse
import statistics
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import tikv_client

from launcher import NODES, Cluster

CLIENTS = 64
# The first of these that reaches half of the peak is the load under the probes.
LATENCY_CLIENTS = (4, 6, 8, 12, 16, 24, 32, 48, 64)
PROBE_INTERVAL_SECONDS = 0.005
# What the keys of the load begin with. A digit follows, so the probes lie among them.
PREFIXES = {"raw": "user", "txn": "txn/user"}
PROBE = "5-probe-"


class Bench:
    """One kind of keys on one cluster."""

    def __init__(self, options: argparse.Namespace, cluster: Cluster, mode: str) -> None:
        self.options, self.cluster, self.mode = options, cluster, mode
        self.data = ["--workload", "u", "--mode", mode, "--records", str(options.records)]
        self.data += ["--fields", "1", "--value-size", str(options.value_size)]
        cluster.run("ycsb", "load", *self.data, seconds=None)

    def rate(self, clients: int, seconds: int) -> float:
        """Updates a second."""
        run = ["ycsb", "run", "--threads", str(clients), "--seconds", str(seconds)]
        (phase,) = self.cluster.run(*run, *self.data, seconds=None)["phases"]
        return float(phase["throughput"])

    @contextmanager
    def watch(self, output: int) -> Iterator["subprocess.Popen[bytes]"]:
        """Runs a watcher, and yields it once it has begun."""
        raw = ["--raw", "--changes-only"] if self.mode == "raw" else []
        command = [self.options.esker, "watch", "--prefix", PREFIXES[self.mode], *raw]
        command += self.cluster.client_flags
        with subprocess.Popen(command, stdout=output, stderr=subprocess.PIPE) as watcher:
            try:
                assert watcher.stderr is not None
                if not (note := watcher.stderr.readline()).startswith(b"Watching"):
                    sys.exit(f"the watch has failed: {note!r}")
                yield watcher
                if watcher.poll() is not None:
                    sys.exit(f"the watch has ended: {watcher.stderr.read()!r}")
            finally:
                watcher.terminate()

    def cost(self) -> tuple[float, list[float]]:
        """The peak rate without a watcher, and each round's share of it with one."""
        alone, ratios = [], []
        for number in range(self.options.rounds):
            rates = {}
            for is_watched in (number % 2 == 0, number % 2 != 0):
                if is_watched:
                    with self.watch(subprocess.DEVNULL):
                        rates[True] = self.rate(CLIENTS, self.options.seconds)
                else:
                    rates[False] = self.rate(CLIENTS, self.options.seconds)
            alone.append(rates[False])
            ratios.append(rates[True] / rates[False])
        return statistics.median(alone), ratios

    def writer(self) -> Callable[[bytes], None]:
        members = self.cluster.addresses
        if self.mode == "raw":
            raw = tikv_client.RawClient.connect(members)
            return lambda key: raw.put(key, b"probe")
        transactions = tikv_client.TransactionClient.connect(members)

        def commit(key: bytes) -> None:
            txn = transactions.begin(pessimistic=False)
            txn.put(key, b"probe")
            txn.commit()

        return commit

    def latency(self, clients: int) -> tuple[float, list[float]]:
        """The rate of the load, and the sorted milliseconds of the probes."""
        write, seconds = self.writer(), 2 * self.options.seconds
        acknowledged: dict[bytes, float] = {}
        printed: dict[bytes, float] = {}
        rates: list[float] = []
        with self.watch(subprocess.PIPE) as watcher:
            only_probes = ["grep", "--line-buffered", "--text", "-F", PROBE]
            grep = subprocess.Popen(only_probes, stdin=watcher.stdout, stdout=subprocess.PIPE)

            def read() -> None:
                assert grep.stdout is not None
                for line in grep.stdout:
                    printed[line.split()[-2]] = time.monotonic()

            reader = threading.Thread(target=read)
            load = threading.Thread(target=lambda: rates.append(self.rate(clients, seconds)))
            reader.start()
            load.start()
            while load.is_alive():
                key = f"{PREFIXES[self.mode]}{PROBE}{len(acknowledged)}".encode()
                write(key)
                acknowledged[key] = time.monotonic()
                time.sleep(PROBE_INTERVAL_SECONDS)
            time.sleep(1)
        reader.join()
        grep.wait()
        if missing := acknowledged.keys() - printed.keys():
            sys.exit(f"{len(missing)} of {len(acknowledged)} probes were not delivered")
        return rates[0], sorted(1000 * (printed[key] - at) for key, at in acknowledged.items())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("esker", help="the path of an optimised binary")
    parser.add_argument("--modes", nargs="+", default=["raw", "txn"], choices=["raw", "txn"])
    parser.add_argument("--records", type=int, default=20_000)
    parser.add_argument("--value-size", type=int, default=100, help="bytes")
    parser.add_argument("--seconds", type=int, default=2, help="of each measurement")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--dir", help="where the nodes keep their data")
    options = parser.parse_args()
    print("| keys | peak, per second | with a watcher | load | probes | p50 | p99 |")
    print("|---|---|---|---|---|---|---|")
    for mode in options.modes:
        with Cluster(options.esker, parent=options.dir) as cluster:
            cluster.start(*range(NODES))
            bench = Bench(options, cluster, mode)
            peak, ratios = bench.cost()
            for clients in LATENCY_CLIENTS:
                rate, delays = bench.latency(clients)
                if rate >= peak / 2:
                    break
        ratio = statistics.median(ratios)
        p50, p99 = delays[len(delays) // 2], delays[len(delays) * 99 // 100]
        cost = f"{ratio:.2f} ({min(ratios):.2f} to {max(ratios):.2f})"
        latency = f"{rate / peak:.0%} | {len(delays)} | {p50:.1f} ms | {p99:.1f} ms"
        print(f"| {mode} | {peak:,.0f} | {cost} | {latency} |", flush=True)


if __name__ == "__main__":
    main()

"""go-ycsb: workloads A to F without an error, and its throughput beside `esker ycsb` and etcd."""

import contextlib
import dataclasses
import http.client
import json
import os
import pathlib
import re
import statistics
import subprocess
from collections.abc import Callable, Iterable

from launcher import MAX_WAIT_SECONDS, Cluster, EtcdCluster, eventually

MODES = ["raw", "txn"]
# YCSB's recommended order: the workloads that insert come last.
WORKLOADS = "abcfde"
PHASE_TIMEOUT_SECONDS = 1800
COMPARISON_THREADS = 16
COMPARISON_ROUNDS = 3
# As in the README's table.
HEADLINE_THREADS = 64
HEADLINE_RECORDS = 100_000
HEADLINE_ROUNDS = 5
# The binding of etcd stores a record as JSON, in which a field of so many bytes takes 1,000.
ETCD_FIELD_BYTES = 740

SUMMARY_ROW = re.compile(r"^(\w+) +- Takes\(s\): [\d.]+, Count: (\d+)", re.MULTILINE)
DURATION = re.compile(r"Run finished, takes (?:(\d+)m(?!s))?([\d.]+)(m?s)")


@dataclasses.dataclass
class Phase:
    counts: dict[str, int]
    seconds: float
    output: str

    @property
    def errors(self) -> int:
        return sum(count for kind, count in self.counts.items() if kind.endswith("_ERROR"))


def processor_seconds(servers: Iterable[subprocess.Popen[bytes]]) -> tuple[float, float]:
    """What the clients that have ended, and the running servers, have used."""
    stats = [pathlib.Path(f"/proc/{it.pid}/stat").read_text() for it in servers]
    ticks = sum(int(field) for stat in stats for field in stat.rpartition(")")[2].split()[11:13])
    times = os.times()
    return times.children_user + times.children_system, ticks / os.sysconf("SC_CLK_TCK")


def is_etcd_leader(address: str) -> bool:
    connection = http.client.HTTPConnection(address, timeout=MAX_WAIT_SECONDS)
    with contextlib.closing(connection), contextlib.suppress(ConnectionError):
        connection.request("GET", "/metrics")
        return b"\netcd_server_is_leader 1\n" in connection.getresponse().read()
    return False


def etcd_leader(etcd: EtcdCluster) -> str:
    def find() -> str | None:
        etcd.assert_running()
        return next(filter(is_etcd_leader, etcd.addresses), None)

    return eventually("etcd has a leader", find)


@dataclasses.dataclass
class Benchmark:
    binary: pathlib.Path
    workloads: pathlib.Path
    # Also the number of operations of each workload.
    records: int
    # They have 1,000 bytes together.
    fields: int = 10

    def go_ycsb(self, cluster: Cluster, mode: str, workload: str, threads: int) -> Phase:
        properties = {
            "tikv.pd": cluster.placement,
            "tikv.type": mode,
            # The default is 128 connections to each store.
            "tikv.conncount": 1,
            "table": f"ycsb-{mode}",
        }
        return self.run("tikv", properties, workload, threads)

    def run(self, binding: str, given: dict[str, object], workload: str, threads: int) -> Phase:
        """Runs a workload of go-ycsb, or loads the records if it is `load`."""
        properties = {
            "recordcount": self.records,
            "operationcount": self.records,
            "threadcount": threads,
            "fieldcount": self.fields,
            "fieldlength": 1000 // self.fields,
            # As in YCSB and `esker ycsb`. go-ycsb's files have uniform keys, and scans of 1 record.
            "requestdistribution": "latest" if workload == "d" else "zipfian",
            "maxscanlength": 100,
            "debug.pprof": "127.0.0.1:0",
            "silence": "false",
            **given,
        }
        phase, name = ("load", "a") if workload == "load" else ("run", workload)
        command = [str(self.binary), phase, binding, "-P", f"{self.workloads}/workload{name}"]
        command += [f"-p{key}={value}" for key, value in properties.items()]
        done = subprocess.run(
            command,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            errors="replace",
            # Its heap is small, so by default it collects garbage many times a second.
            env={**os.environ, "GOGC": "1000"},
            timeout=PHASE_TIMEOUT_SECONDS,
            check=False,
        )
        output = done.stdout
        duration = DURATION.search(output)
        assert done.returncode == 0 and duration, output[-4000:]
        minutes, number, unit = duration.groups()
        seconds = 60 * int(minutes or 0) + float(number) / (1000 if unit == "ms" else 1)
        rows = SUMMARY_ROW.findall(output[duration.end() :])
        return Phase({kind: int(count) for kind, count in rows}, seconds, output)

    def check(self, cluster: Cluster) -> None:
        for mode in MODES:
            for workload in ["load", *WORKLOADS]:
                # go-ycsb does not retry a transaction after a write conflict, and counts it as an
                # error. Updates of popular records conflict, so these workloads get one thread.
                threads = 1 if mode == "txn" and workload in ("a", "b", "f") else 8
                phase = self.go_ycsb(cluster, mode, workload, threads)
                print(f"  {mode} {workload}: {phase.counts}")
                assert phase.errors == 0, phase.output[-4000:]
                assert phase.counts["TOTAL"] >= self.records, phase.output[-4000:]
            # go-ycsb takes a missing record for a successful read, so the records are counted here.
            command = "kv" if mode == "raw" else "txn"
            keys = ["--from", f"ycsb-{mode}:", "--to", f"ycsb-{mode};"]
            pairs = cluster.ask(command, "scan", *keys, "--limit", str(self.records))
            assert len(pairs) == self.records, f"{mode}: {len(pairs)} records were found"

    def esker_ycsb(self, cluster: Cluster, mode: str, workload: str, threads: int) -> float:
        """Operations per second. `esker ycsb` fails if any operation does."""
        phase = ["load", "--workload", "a"]
        if workload != "load":
            phase = ["run", "--workload", workload, "--operations", str(self.records)]
        command = [cluster.esker, "ycsb", *phase, "--mode", mode, "--records", str(self.records)]
        command += ["--threads", str(threads), "--placement", cluster.placement]
        command += ["--fields", str(self.fields), "--value-size", str(1000 // self.fields)]
        output = subprocess.check_output([*command, "--json"], timeout=PHASE_TIMEOUT_SECONDS)
        return float(json.loads(output)["phases"][0]["throughput"])

    def compare(self, new_cluster: Callable[[], Cluster]) -> None:
        """Prints medians. The programs take turns.

        Each has a cluster of its own, because the scans of both have no upper bound.
        """
        print(
            "| mode | workload | go-ycsb, ops/s | `esker ycsb`, ops/s | ratio | write conflicts |"
        )
        print("|---|---|--:|--:|--:|--:|")
        for mode in MODES:
            with new_cluster() as cluster, new_cluster() as other:
                for workload in ["load", *WORKLOADS]:
                    theirs, ours, conflicts = [], [], 0
                    rounds = 1 if workload == "load" else COMPARISON_ROUNDS
                    for _ in range(rounds):
                        phase = self.go_ycsb(cluster, mode, workload, COMPARISON_THREADS)
                        failures = re.findall(r"operation err: (.*)", phase.output)
                        others = [text for text in failures if "write conflict" not in text]
                        assert not others, others[:10]
                        conflicts += len(failures)
                        theirs.append((self.records - len(failures)) / phase.seconds)
                        ours.append(self.esker_ycsb(other, mode, workload, COMPARISON_THREADS))
                    go, esker = statistics.median(theirs), statistics.median(ours)
                    cells = f"{go:,.0f} | {esker:,.0f} | {go / esker:.2f}"
                    share = conflicts / (rounds * self.records)
                    print(f"| {mode} | {workload} | {cells} | {share:.1%} |")

    def compare_headline(self, cluster: Cluster, etcd: EtcdCluster) -> None:
        """Prints medians of the README's puts and reads. The programs take turns.

        go-ycsb reads before each update, so the puts of both programs are repeated loads.
        """
        benchmark = dataclasses.replace(self, records=HEADLINE_RECORDS, fields=1)

        def rate(phase: Phase) -> float:
            assert phase.errors == 0, phase.output[-4000:]
            return benchmark.records / phase.seconds

        def theirs(workload: str) -> float:
            return rate(benchmark.go_ycsb(cluster, "raw", workload, HEADLINE_THREADS))

        def ours(workload: str) -> float:
            return benchmark.esker_ycsb(cluster, "raw", workload, HEADLINE_THREADS)

        def on_etcd(workload: str) -> float:
            properties = {"etcd.endpoints": etcd_leader(etcd), "fieldlength": ETCD_FIELD_BYTES}
            if workload == "load":
                # go-ycsb also reads the record behind the last, and this binding fails without it.
                properties["recordcount"] = benchmark.records + 1
            return rate(benchmark.run("etcd", properties, workload, HEADLINE_THREADS))

        programs = {
            "Esker | `esker ycsb`": (ours, cluster.processes.values()),
            "Esker | go-ycsb": (theirs, cluster.processes.values()),
            "etcd | go-ycsb": (on_etcd, etcd.processes.values()),
        }

        def measure(name: str, workload: str) -> list[float]:
            run, servers = programs[name]
            before = processor_seconds(servers)
            per_second = run(workload)
            used = zip(before, processor_seconds(servers), strict=True)
            return [per_second, *((end - start) * 1e6 / benchmark.records for start, end in used)]

        print("| load, 64 threads | system | client | ops/s | client µs | servers µs |")
        print("|---|---|---|--:|--:|--:|")
        for load, workload in [("puts", "load"), ("reads", "c")]:
            rounds = [
                {name: measure(name, workload) for name in programs} for _ in range(HEADLINE_ROUNDS)
            ]
            for name in programs:
                figures = zip(*(samples[name] for samples in rounds), strict=True)
                cells = " | ".join(f"{statistics.median(values):,.0f}" for values in figures)
                print(f"| {load} | {name} | {cells} |")

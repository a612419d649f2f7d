#!/usr/bin/env python3
"""What TLS costs: updates and reads of 64 clients on three nodes, with and without it.

Each round measures a new plain cluster and a new secure one, every second round in the reverse
order. The result is the median of the rounds' ratios. The goal is at least 0.85.
"""

import argparse
import statistics
import sys
import tempfile
from pathlib import Path

from local_cluster import call, cluster

GOAL = 0.85
WORKLOADS = {"updates": "u", "reads": "c"}


def measure(options: argparse.Namespace, root: Path, certs: list[str]) -> dict[str, float]:
    """Operations a second of each workload."""
    data = ["--records", str(options.records), "--threads", "64"]
    data += ["--fields", "1", "--value-size", str(options.value_size)]
    rates = {}
    with cluster(options.esker, root, certs) as client:
        call(options.esker, "ycsb", "load", "--workload", "u", *data, *client)
        for name, workload in WORKLOADS.items():
            run = ["ycsb", "run", "--workload", workload, "--seconds", str(options.seconds)]
            (phase,) = call(options.esker, *run, *data, *client)["phases"]
            if phase["errors"]:
                sys.exit(f"{name} failed: {phase['first_error']}")
            rates[name] = phase["throughput"]
    return rates


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("esker", help="the path of an optimised binary")
    parser.add_argument("--records", type=int, default=10_000)
    parser.add_argument("--value-size", type=int, default=100, help="bytes")
    parser.add_argument("--seconds", type=int, default=3, help="of each measurement")
    parser.add_argument("--rounds", type=int, default=4)
    parser.add_argument("--dir", help="where the nodes keep their data")
    options = parser.parse_args()
    plain: list[dict[str, float]] = []
    secure: list[dict[str, float]] = []
    with tempfile.TemporaryDirectory(prefix="esker-bench-", dir=options.dir) as folder:
        root = Path(folder)
        certs = ["--certs-dir", str(root / "certs")]
        for words in ["create-ca", "create-node 127.0.0.1", "create-client ops --role admin"]:
            call(options.esker, "cert", *words.split(), *certs)
        sides: list[tuple[list[dict[str, float]], list[str]]] = [(plain, []), (secure, certs)]
        for number in range(1, options.rounds + 1):
            for samples, flags in sides:
                samples.append(measure(options, root, flags))
                rates = ", ".join(f"{rate:.0f} {name}/s" for name, rate in samples[-1].items())
                print(f"round {number}, {'TLS' if flags else 'plain'}: {rates}", file=sys.stderr)
            sides.reverse()
    print("| load | plain, per second | TLS | ratio | range | goal |\n|---|---|---|---|---|---|")
    for name in WORKLOADS:
        ratios = [ours[name] / base[name] for ours, base in zip(secure, plain, strict=True)]
        base, ours = (statistics.median(it[name] for it in side) for side in (plain, secure))
        ratio = statistics.median(ratios)
        verdict = "met" if ratio >= GOAL else "missed"
        spread = f"{min(ratios):.2f} to {max(ratios):.2f}"
        print(f"| {name} | {base:,.0f} | {ours:,.0f} | {ratio:.2f} | {spread} | {verdict} |")


if __name__ == "__main__":
    main()

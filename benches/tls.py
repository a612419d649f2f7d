#!/usr/bin/env python3
"""What TLS costs: updates and reads of 64 clients on three nodes, with and without it.

Each round measures a new plain cluster and a new secure one, every second round in the reverse
order. The result is the median of the rounds' ratios. `make bench PARTS=tls` runs it.
"""

import argparse
import statistics
import sys

from launcher import NODES, Cluster, SecureCluster

WORKLOADS = {"updates": "u", "reads": "c"}


def measure(options: argparse.Namespace, kind: type[Cluster]) -> dict[str, float]:
    """Operations a second of each workload."""
    data = ["--records", str(options.records), "--threads", "64"]
    data += ["--fields", "1", "--value-size", str(options.value_size)]
    rates = {}
    with kind(options.esker, parent=options.dir) as cluster:
        cluster.start(*range(NODES))
        cluster.run("ycsb", "load", "--workload", "u", *data, seconds=None)
        for name, workload in WORKLOADS.items():
            run = ["ycsb", "run", "--workload", workload, "--seconds", str(options.seconds)]
            (phase,) = cluster.run(*run, *data, seconds=None)["phases"]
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
    sides = [("plain", plain), ("TLS", secure)]
    for number in range(1, options.rounds + 1):
        for side, samples in sides:
            samples.append(measure(options, SecureCluster if side == "TLS" else Cluster))
            rates = ", ".join(f"{rate:.0f} {name}/s" for name, rate in samples[-1].items())
            print(f"round {number}, {side}: {rates}", file=sys.stderr)
        sides.reverse()
    print("| load | plain, per second | TLS | ratio | range |\n|---|---|---|---|---|")
    for name in WORKLOADS:
        ratios = [ours[name] / base[name] for ours, base in zip(secure, plain, strict=True)]
        base, ours = (statistics.median(it[name] for it in side) for side in (plain, secure))
        ratio = statistics.median(ratios)
        spread = f"{min(ratios):.2f} to {max(ratios):.2f}"
        print(f"| {name} | {base:,.0f} | {ours:,.0f} | {ratio:.2f} | {spread} |")


if __name__ == "__main__":
    main()

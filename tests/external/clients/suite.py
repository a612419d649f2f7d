"""Runs the published Go, Java and Python clients against three `esker start` processes.

Every program gets a new cluster, and asks for faults as `control.py` describes. A client that
cannot be installed is reported as skipped. The exit status is 1 if anything failed.
Clients whose names end with -tls get a cluster with mutual TLS.
"""

import argparse
import collections
import contextlib
import dataclasses
import os
import pathlib
import shutil
import subprocess
import sys
import tempfile
import time
import traceback
from collections.abc import Callable, Iterator

import control
import etcd_cluster
import install
import secure
import ycsb
from cluster import NODES, Cluster
from secure_cluster import SecureCluster

PROGRAM_TIMEOUT_SECONDS = 900

# A name, and a function that raises an exception if the test fails.
type Test = tuple[str, Callable[[Cluster], None]]


@dataclasses.dataclass
class Options:
    cache: pathlib.Path
    short: bool

    @property
    def form(self) -> str:
        return "short" if self.short else "full"


def program(*command: str | pathlib.Path) -> Callable[[Cluster], None]:
    def run(cluster: Cluster) -> None:
        with control.serve(cluster) as variables:
            environment = os.environ | variables
            environment.pop("ESKER_CERTS_DIR", None)
            if isinstance(cluster, SecureCluster):
                environment["ESKER_CERTS_DIR"] = str(cluster.certs)
            subprocess.run(command, env=environment, timeout=PROGRAM_TIMEOUT_SECONDS, check=True)

    return run


def go_tests(options: Options, modfile: str, tags: str) -> Iterator[Test]:
    binary = install.go_tests(options.cache, modfile, tags)
    flags = ["-test.v", f"-test.short={options.short}"]
    for name in subprocess.check_output([binary, "-test.list=."], text=True).split():
        if not (options.short and name.startswith("TestLong")):
            yield name, program(binary, f"-test.run=^{name}$", *flags)


def go(options: Options, modfile: str = "go.mod", tags: str = "") -> Iterator[Test]:
    return (test for test in go_tests(options, modfile, tags) if "Secure" not in test[0])


def go_tls(options: Options, modfile: str = "go.mod", tags: str = "") -> Iterator[Test]:
    for name, test in go_tests(options, modfile, tags):
        if "Secure" in name or (name.endswith("UnderFaults") and not options.short):
            yield name, test


def go_2_0_4_tls(options: Options) -> Iterator[Test]:
    return go_tls(options, "v2.0.4.mod", "v2.0.4")


def go_2_0_4(options: Options) -> Iterator[Test]:
    return go(options, "v2.0.4.mod", "v2.0.4")


def go_ycsb(options: Options) -> Iterator[Test]:
    binary, workloads = install.go_ycsb(options.cache)
    yield "workloads", ycsb.Benchmark(binary, workloads, 200 if options.short else 2000).check


def java(options: Options) -> Iterator[Test]:
    yield "Main", program(*install.java(options.cache), options.form)


def python(_: Options) -> Iterator[Test]:
    yield "model", program(install.python(), install.HERE / "python_model.py")


def tools(_: Options) -> Iterator[Test]:
    yield "curl", secure.check_curl
    yield "openssl s_client", secure.check_s_client


def other_ca(_: Options) -> Iterator[Test]:
    yield "certificates of OpenSSL", secure.check_other_ca


CLIENTS: dict[str, Callable[[Options], Iterator[Test]]] = {
    "go": go,
    "go-2.0.4": go_2_0_4,
    "go-ycsb": go_ycsb,
    "java": java,
    "python": python,
    "go-tls": go_tls,
    "go-2.0.4-tls": go_2_0_4_tls,
    "java-tls": java,
    "tools-tls": tools,
    "other-ca-tls": other_ca,
}


@contextlib.contextmanager
def new_cluster(esker: str, client: str = "") -> Iterator[Cluster]:
    if client == "other-ca-tls":
        # The test makes the certificates, and starts the nodes.
        with SecureCluster(esker, issue=False) as cluster:
            yield cluster
        return
    with SecureCluster(esker) if client.endswith("-tls") else Cluster(esker) as cluster:
        if isinstance(cluster, SecureCluster):
            secure.issue_clients(cluster)
        cluster.start(*range(NODES))
        yield cluster


def run_client(client: str, esker: str, options: Options, only: str) -> Iterator[tuple[str, str]]:
    """Yields the outcome and the description of each test."""
    try:
        tests = list(CLIENTS[client](options))
    except install.Unavailable as reason:
        yield "skipped", f"{client}: {reason}"
        return
    except (subprocess.CalledProcessError, OSError) as error:
        yield "failed", f"{client} was not built: {error}"
        return
    for name, test in tests:
        if only not in name:
            continue
        print(f"clients: {client} {name}")
        began, outcome = time.monotonic(), "passed"
        try:
            with new_cluster(esker, client) as cluster:
                test(cluster)
        except (AssertionError, OSError, subprocess.SubprocessError):
            traceback.print_exc()
            outcome = "failed"
        yield outcome, f"{client} {name} ({time.monotonic() - began:.0f} s)"


def main() -> int:
    home = pathlib.Path(os.environ.get("XDG_CACHE_HOME") or pathlib.Path.home() / ".cache")
    parser = argparse.ArgumentParser(prog="tests/clients/suite", description=__doc__)
    parser.add_argument("esker", help="the binary to test")
    parser.add_argument("--short", action="store_true", help="fewer faults, and no long tests")
    parser.add_argument("--only", action="append", choices=CLIENTS, help="may be repeated")
    parser.add_argument("--test", default="", help="only tests with this in their name")
    parser.add_argument("--cache", type=pathlib.Path, default=home / "esker/clients")
    parser.add_argument(
        "--compare-ycsb",
        type=int,
        metavar="RECORDS",
        help="runs no tests, but go-ycsb and `esker ycsb` in turns, and prints their throughput",
    )
    parser.add_argument("--etcd", metavar="PROGRAM", help="--compare-ycsb measures this etcd too")
    arguments = parser.parse_args()
    if arguments.etcd and not (arguments.compare_ycsb and shutil.which(arguments.etcd)):
        parser.error("--etcd needs --compare-ycsb, and a program that exists")
    options = Options(arguments.cache.resolve(), arguments.short)
    options.cache.mkdir(parents=True, exist_ok=True)

    with tempfile.TemporaryDirectory(prefix="esker-clients-") as directory:
        # Nodes restart during a test, and a build meanwhile must not change them.
        esker = shutil.copy(arguments.esker, f"{directory}/esker")
        if arguments.compare_ycsb:
            benchmark = ycsb.Benchmark(*install.go_ycsb(options.cache), arguments.compare_ycsb)
            start_etcd = etcd_cluster.start if arguments.etcd else contextlib.nullcontext
            with new_cluster(esker) as cluster, start_etcd(arguments.etcd) as etcd:
                benchmark.compare_headline(cluster, etcd)
            benchmark.compare(lambda: new_cluster(esker))
            return 0
        results = [
            result
            for client in arguments.only or CLIENTS
            for result in run_client(client, esker, options, arguments.test)
        ]
    for outcome, description in results:
        print(f"{outcome:8}{description}")
    count = collections.Counter(outcome for outcome, _ in results)
    print(
        f"clients: {count['passed']} passed, {count['failed']} failed, {count['skipped']} skipped"
    )
    return 1 if count["failed"] or not results else 0


if __name__ == "__main__":
    sys.exit(main())

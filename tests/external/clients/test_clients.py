"""The published Go, Java and Python clients, and go-ycsb.

Every program gets a new cluster of three processes, and asks for faults as `control.py` describes.
"""

import os
import pathlib
import subprocess
from typing import Any

import pytest

import control
import install
import ycsb
from launcher import NODES, Cluster, Playground, SecureCluster

HERE = pathlib.Path(__file__).parent
PROGRAM_TIMEOUT_SECONDS = 900

# The module file and the build tag of each version of client-go.
GO_VERSIONS = {"newest": ("go.mod", ""), "2.0.4": ("v2.0.4.mod", "v2.0.4")}

# The certificates that the programs in go/ and java/ present.
CLIENTS = {
    "app": ["--role", "client"],
    "reader": ["--role", "read-only"],
    "watch": ["--role", "monitor"],
    "shop": ["--role", "client", "--prefix", "shop/"],
    "in-raw": ["--role", "client", "--keyspace", "raw"],
    "in-DEFAULT": ["--role", "client", "--keyspace", "DEFAULT"],
}


def go_cases() -> list[Any]:
    """Each top-level Go test, with each version of the client, on the clusters that it is for."""
    cases = []
    for name in install.go_test_names(HERE / "go"):
        is_secure, has_faults = "Secure" in name, name.endswith("UnderFaults")
        for transport in ["tls"] if is_secure else ["plain", "tls"] if has_faults else ["plain"]:
            is_long = name.startswith("TestLong") or (has_faults and transport == "tls")
            for version in GO_VERSIONS:
                marks = [pytest.mark.long] if is_long else []
                if version == "newest" and not is_long:
                    marks.append(pytest.mark.ci)
                cases.append(pytest.param(version, transport, name, marks=marks))
    return cases


def start(launch: Any, transport: str = "plain") -> Cluster:
    cluster: Cluster = launch(SecureCluster if transport == "tls" else Cluster)
    if isinstance(cluster, SecureCluster):
        for name, flags in CLIENTS.items():
            cluster.cert("create-client", name, *flags)
    cluster.start(*range(NODES))
    return cluster


def run(cluster: Cluster, *command: str | pathlib.Path) -> None:
    with control.serve(control.Faults(cluster).routes()) as url:
        variables = os.environ | {"ESKER_PLACEMENT": cluster.placement, "ESKER_CONTROL": url}
        variables.pop("ESKER_CERTS_DIR", None)
        if isinstance(cluster, SecureCluster):
            variables["ESKER_CERTS_DIR"] = str(cluster.certs)
        subprocess.run(command, env=variables, timeout=PROGRAM_TIMEOUT_SECONDS, check=True)


@pytest.mark.parametrize(("version", "transport", "name"), go_cases())
def test_client_go(launch: Any, short: bool, version: str, transport: str, name: str) -> None:
    binary = install.go_tests(HERE / "go", *GO_VERSIONS[version])
    run(start(launch, transport), binary, f"-test.run=^{name}$", "-test.v", f"-test.short={short}")


def test_go_ycsb_runs_all_workloads_without_an_error(launch: Any, short: bool) -> None:
    ycsb.Benchmark(*install.go_ycsb(), 200 if short else 2000).check(start(launch))


@pytest.mark.parametrize("transport", ["plain", "tls"])
def test_java_agrees_with_a_model(launch: Any, short: bool, transport: str) -> None:
    command = install.java()
    run(start(launch, transport), *command, "short" if short else "full")


def test_python_agrees_with_a_model_under_faults(launch: Any) -> None:
    python = install.python()
    run(start(launch), python, HERE / "python_model.py")


def test_python_handles_edge_cases_of_keys_and_scans(launch: Any) -> None:
    python, playground = install.python(), launch(Playground)
    command = [python, str(HERE / "python.py"), playground.esker, playground.start()]
    subprocess.run(command, timeout=PROGRAM_TIMEOUT_SECONDS, check=True)
    playground.terminate(0)

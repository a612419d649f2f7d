"""etcd's API with etcdctl, etcd's Go client, a real etcd and a real kube-apiserver.

The tests are written in Go. `--go-flags` passes on the flags that cluster_test.go defines.
"""

from typing import Any

import pytest

import go_suite
import install

IN_CI = {"TestEtcdctl", "TestHistoriesUnderKillsAndPartitions", "TestResponsesAgreeWithEtcd"}
NAMES = [it for it in install.go_test_names(go_suite.HERE) if not it.startswith("TestMeasure")]
assert IN_CI <= set(NAMES), "a test that CI runs was renamed"


@pytest.mark.parametrize(
    "name", [pytest.param(it, marks=[pytest.mark.ci] if it in IN_CI else []) for it in NAMES]
)
def test_go(launch: Any, esker: str, pytestconfig: pytest.Config, name: str) -> None:
    flags = [f"-kubernetes={install.kubernetes()}"] if name == "TestKubernetes" else []
    go_suite.run(launch, esker, pytestconfig, name, *flags)

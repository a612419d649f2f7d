"""Prints the speed and the memory of etcd's API. Run it with -s; `--go-flags` changes the sizes."""

from typing import Any

import pytest

import go_suite


def test_speed(launch: Any, esker: str, pytestconfig: pytest.Config) -> None:
    go_suite.run(launch, esker, pytestconfig, "TestMeasureSpeed", "-speed=3s")


def test_capacity(launch: Any, esker: str, pytestconfig: pytest.Config) -> None:
    go_suite.run(launch, esker, pytestconfig, "TestMeasureLoad", "-load-mib=10240")

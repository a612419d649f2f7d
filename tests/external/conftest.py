"""The options and fixtures that all suites share."""

import contextlib
import os
import pathlib
import shutil
import signal
from collections.abc import Iterator
from typing import Any

import pytest

import install
from launcher import Cluster, Servers

# A run that is terminated unwinds like one that is interrupted, so that it leaves no node behind.
signal.signal(signal.SIGTERM, signal.default_int_handler)


def pytest_addoption(parser: pytest.Parser) -> None:
    group = parser.getgroup("esker")
    group.addoption("--short", action="store_true", help="fewer faults and less data")
    group.addoption("--go-flags", default="", help="flags of etcd's Go tests, as in '-seeds 10'")
    group.addoption("--screenshots", type=pathlib.Path, help="an absolute folder for the console's")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if config.getoption("--short"):
        long = [item for item in items if item.get_closest_marker("long")]
        config.hook.pytest_deselected(items=long)
        items[:] = [item for item in items if item not in long]


@pytest.fixture(scope="session")
def short(pytestconfig: pytest.Config) -> bool:
    return bool(pytestconfig.getoption("--short"))


@pytest.fixture(scope="session")
def esker() -> Iterator[str]:
    """A copy of the binary $ESKER. Nodes restart during a test, and a build must not change them."""
    with install.scratch() as directory:
        yield str(shutil.copy(os.environ["ESKER"], f"{directory}/esker"))


@pytest.fixture(scope="session")
def juicefs() -> str:
    return install.juicefs()


@pytest.fixture
def launch(esker: str, request: pytest.FixtureRequest) -> Iterator[Any]:
    """A function that makes an object of `launcher.py`, by default a stopped `Cluster`.

    Keyword arguments go to its constructor. Its processes end with the test at the latest, and
    their logs are shown if the test has failed.
    """
    failures_before = request.session.testsfailed
    launched: list[Servers] = []
    with contextlib.ExitStack() as stack:

        def make(kind: type[Servers] = Cluster, program: str = esker, **options: Any) -> Any:
            launched.append(stack.enter_context(kind(program, **options)))
            return launched[-1]

        yield make
        if request.session.testsfailed > failures_before:
            for servers in launched:
                servers.print_logs()

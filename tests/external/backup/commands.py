"""A cluster in one process, and the commands of `esker` against it."""

import contextlib
import json
import os
import pathlib
import subprocess
import tempfile
from collections.abc import Iterator
from typing import Any

COMMAND_TIMEOUT_SECONDS = 3600


def environment(**variables: str) -> dict[str, str]:
    """This process's variables without those of a cloud, a proxy or Esker, and with these."""
    return {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(("AWS_", "ESKER_")) and not name.lower().endswith("_proxy")
    } | variables


class Playground:
    def __init__(self, esker: str, placement: str, variables: dict[str, str]) -> None:
        self.esker, self.placement, self.variables = esker, placement, variables

    def begin(self, *words: str, **variables: str) -> subprocess.Popen[str]:
        return subprocess.Popen(
            [self.esker, *words, "--json", "--placement", self.placement],
            env=environment(**(self.variables | variables)),
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )

    def run(self, *words: str, **variables: str) -> Any:
        """The result of a command that must succeed."""
        process = self.begin(*words, **variables)
        output, errors = finish(process)
        assert process.returncode == 0, f"{words}: {errors}"
        return json.loads(output)

    def refusal(self, *words: str, **variables: str) -> str:
        """The message of a command that must fail."""
        process = self.begin(*words, **variables)
        output, errors = finish(process)
        assert process.returncode == 1, f"{words}: {process.returncode} {output} {errors}"
        return str(json.loads(errors.splitlines()[-1])["error"])


def finish(process: subprocess.Popen[str]) -> tuple[str, str]:
    try:
        return process.communicate(timeout=COMMAND_TIMEOUT_SECONDS)
    finally:
        process.kill()


@contextlib.contextmanager
def playground(esker: str, stores: int, **variables: str) -> Iterator[Playground]:
    """Starts an empty cluster, whose commands get these variables."""
    with tempfile.TemporaryDirectory(prefix="esker-backup-") as root:
        log = pathlib.Path(root) / "log"
        command = [esker, "playground", "--port", "0", "--stores", str(stores)]
        with log.open("w") as errors:
            process = subprocess.Popen(
                [*command, "--data-dir", f"{root}/data"],
                env=environment(),
                stdout=subprocess.PIPE,
                stderr=errors,
                text=True,
            )
        try:
            assert process.stdout
            ready = next((line for line in process.stdout if line.startswith("ready:")), None)
            assert ready, f"the playground has ended: {log.read_text()}"
            yield Playground(esker, ready.split()[3], variables)
        finally:
            process.kill()
            process.wait()

"""The commands of `esker` against a playground, with the variables of an S3 client."""

import contextlib
import json
import subprocess
from collections.abc import Iterator
from typing import Any

from launcher import Playground, environment

COMMAND_TIMEOUT_SECONDS = 3600


class Commands:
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
def commands(playground: Playground, **variables: str) -> Iterator[Commands]:
    """Runs the playground for a `with` block. Its commands get these variables."""
    with playground:
        yield Commands(playground.esker, playground.start(), variables)

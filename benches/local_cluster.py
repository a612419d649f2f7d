"""What the benchmark scripts share: three nodes as processes, and commands that print JSON."""

import json
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

NODES = 3
START_TIMEOUT_SECONDS = 60


def call(*command: str) -> Any:
    return json.loads(
        subprocess.run([*command, "--json"], check=True, stdout=subprocess.PIPE).stdout
    )


def free_addresses() -> list[str]:
    with ExitStack() as stack:
        ports = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(NODES)]
        return [f"127.0.0.1:{port.getsockname()[1]}" for port in ports]


@contextmanager
def cluster(esker: str, root: Path, certs: list[str]) -> Iterator[list[str]]:
    """Runs the nodes, and yields the flags of a client once they are healthy."""
    addresses = free_addresses()
    join = ",".join(addresses)
    with ExitStack() as stack:
        data = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=root)))
        for number, address in enumerate(addresses):
            flags = ["--data-dir", str(data / str(number)), "--listen", address, "--join", join]
            log = stack.enter_context((root / f"{number}.log").open("w"))
            node = subprocess.Popen([esker, "start", *flags, *certs], stdout=log, stderr=log)
            stack.callback(node.wait)
            stack.callback(node.kill)
        client = ["--placement", join, *certs]
        deadline = time.monotonic() + START_TIMEOUT_SECONDS
        while subprocess.run(
            [esker, "status", *client], check=False, capture_output=True
        ).returncode:
            if time.monotonic() > deadline:
                sys.exit(f"the cluster is not healthy:\n{(root / '0.log').read_text()}")
            time.sleep(0.2)
        yield client

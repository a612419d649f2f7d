"""Starts Esker, and etcd for comparison, as processes on loopback.

Each class is a context manager with a temporary directory, `root`. On exit it kills its processes
and removes the directory. Tests get these objects from the fixture `launch`. The benchmark scripts
import them, some under Python 3.11, so this module needs only that version's standard library.
"""

import contextlib
import json
import os
import re
import socket
import subprocess
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar

# The nodes of a cluster by default, and the replicas of a region.
NODES = 3
# How long a command, or the start of a cluster, may take on a busy machine.
MAX_WAIT_SECONDS = 120
POLL_SECONDS = 0.05
# Lines of each log that are shown after a failure.
LOG_LINES = 20
# Every put adds a version to etcd, and no test compacts them all.
ETCD_QUOTA_BYTES = 8 << 30

T = TypeVar("T")


def eventually(what: str, check: Callable[[], T | None], seconds: int = MAX_WAIT_SECONDS) -> T:
    """Calls `check` until it returns something true, and returns that."""
    deadline = time.monotonic() + seconds
    while not (found := check()):
        assert time.monotonic() < deadline, f"{what}: not within {seconds} s"
        time.sleep(POLL_SECONDS)
    return found


def environment(**variables: str) -> dict[str, str]:
    """The given variables, and this process's that configure no cloud, proxy, Esker or etcd."""
    return {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(("AWS_", "ESKER_", "ETCD")) and not name.lower().endswith("_proxy")
    } | variables


class Servers(contextlib.ExitStack):
    """Numbered processes of one program, which can be killed and started again."""

    def __init__(self, program: str, parent: str | None = None) -> None:
        super().__init__()
        self.program = program
        directory = tempfile.TemporaryDirectory(prefix="esker-", dir=parent)
        self.root = Path(self.enter_context(directory))
        self.push(lambda failure, *_: self.print_logs() if failure else None)
        # The nodes that were started and not stopped since.
        self.processes: dict[int, subprocess.Popen[bytes]] = {}
        # Where the output of each node's latest start begins in its log.
        self.log_offsets: dict[int, int] = {}

    def arguments(self, node: int) -> list[str]:
        raise NotImplementedError

    def reserve(self, host: str = "127.0.0.1") -> tuple[socket.socket, str]:
        """A free address, and the socket that keeps it bound without listening.

        Linux gives such a port to no other socket, even while its node is down. A server can still
        bind it with SO_REUSEADDR.
        """
        reserved = self.enter_context(socket.socket())
        reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reserved.bind((host, 0))
        return reserved, f"{host}:{reserved.getsockname()[1]}"

    def spawn(self, name: str, *command: str) -> subprocess.Popen[bytes]:
        """Starts any program, whose output is appended to `NAME.log`."""
        with open(self.root / f"{name}.log", "a") as log:
            process = subprocess.Popen(command, env=environment(), stdout=log, stderr=log)
        self.callback(process.wait)
        self.callback(process.kill)
        return process

    def log(self, node: int) -> Path:
        return self.root / f"node{node}.log"

    def print_logs(self) -> None:
        for log in sorted(self.root.glob("*.log")):
            lines = log.read_text(errors="replace").splitlines()
            print(f"{log.name}:", *lines[-LOG_LINES:], sep="\n  ")

    def launch(self, *nodes: int) -> None:
        """Starts these nodes, and does not wait."""
        for node in nodes:
            self.log(node).touch()
            self.log_offsets[node] = self.log(node).stat().st_size
            self.processes[node] = self.spawn(f"node{node}", self.program, *self.arguments(node))

    def assert_running(self) -> None:
        for node, process in self.processes.items():
            assert process.poll() is None, f"node {node} has ended"

    def await_ready(self, node: int, seconds: int = MAX_WAIT_SECONDS) -> str:
        """Waits until Esker prints its `ready:` line, and returns the address in it."""

        def find() -> re.Match[bytes] | None:
            self.assert_running()
            output = self.log(node).read_bytes()[self.log_offsets[node] :]
            return re.search(rb"^ready: \w+ at ([^\s,]+)[\s,]", output, re.MULTILINE)

        return eventually(f"node {node} is ready", find, seconds)[1].decode()

    def kill(self, *nodes: int) -> None:
        """Sends SIGKILL to all of these nodes, and waits until they are gone."""
        for node in nodes:
            self.processes[node].kill()
        for node in nodes:
            self.processes.pop(node).wait()

    def terminate(self, *nodes: int, seconds: int = 60) -> None:
        """Sends SIGTERM to all of these nodes, which must exit with success."""
        for node in nodes:
            self.processes[node].terminate()
        for node in nodes:
            assert self.processes.pop(node).wait(seconds) == 0, f"node {node} did not stop cleanly"


class Playground(Servers):
    """`esker playground`: a whole cluster in one process, which is node 0."""

    def __init__(self, esker: str, stores: int = NODES) -> None:
        super().__init__(esker)
        self.esker, self.stores, self.data_dir = esker, stores, self.root / "data"

    def arguments(self, node: int) -> list[str]:
        return ["playground", "--port=0", f"--stores={self.stores}", f"--data-dir={self.data_dir}"]

    def start(self) -> str:
        """Waits until the cluster is ready, and returns the address of placement."""
        self.launch(0)
        return self.await_ready(0)


class Cluster(Servers):
    """Stopped nodes of `esker start`. The first `members` are placement members.

    `settings` is the text of their configuration file. A change to `data_dirs`, `flags` or `join`
    takes effect at a node's next start.
    """

    def __init__(
        self,
        esker: str,
        settings: str = "",
        nodes: int = NODES,
        members: int = NODES,
        host: str = "127.0.0.1",
        parent: str | None = None,
    ) -> None:
        super().__init__(esker, parent)
        self.esker, self.settings = esker, self.root / "esker.toml"
        self.settings.write_text(settings)
        self.addresses = sorted(self.reserve(host)[1] for _ in range(nodes))
        self.placement = self.join = ",".join(self.addresses[:members])
        self.data_dirs = [self.root / f"node{node}" for node in range(nodes)]
        self.flags: list[list[str]] = [[] for _ in range(nodes)]
        # The flags with which a command of `esker` reaches this cluster.
        self.client_flags = ["--placement", self.placement]

    def arguments(self, node: int) -> list[str]:
        place = ["--data-dir", str(self.data_dirs[node]), "--listen", self.addresses[node]]
        cluster = ["--join", self.join, "--config", str(self.settings)]
        return ["start", *place, *cluster, *self.flags[node]]

    def start(self, *nodes: int) -> None:
        """Starts these nodes, and waits until every region has a leader and all its replicas."""
        self.launch(*nodes)
        eventually("the cluster is whole", self.is_whole)

    def command(self, *words: str, seconds: int | None) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [self.esker, *words, "--json", *self.client_flags],
            env=environment(),
            capture_output=True,
            text=True,
            timeout=seconds,
            check=False,
        )

    def run(self, *words: str, seconds: int | None = MAX_WAIT_SECONDS) -> Any:
        """The JSON output of a command of `esker`, which must succeed."""
        done = self.command(*words, seconds=seconds)
        assert done.returncode == 0, f"{words}: {done.stderr}"
        return json.loads(done.stdout)

    def ask(self, *words: str) -> Any:
        """The JSON output of a command of `esker`, or `None` if it fails."""
        done = self.command(*words, seconds=MAX_WAIT_SECONDS)
        return json.loads(done.stdout) if done.returncode == 0 else None

    def regions(self) -> Any:
        return eventually("placement lists the regions", lambda: self.ask("region", "list"))

    def is_whole(self) -> bool:
        self.assert_running()
        regions = self.ask("region", "list")
        return bool(regions) and all(map(self.has_all_replicas, regions))

    def has_all_replicas(self, region: Any) -> bool:
        """Asks the replicas themselves, because placement's view is stale after a restart."""
        replicas = (self.ask("region", "show", str(region["id"])) or {}).get("replicas", [])
        roles = sorted(str(replica.get("raft_role")) for replica in replicas)
        return roles == ["follower"] * (NODES - 1) + ["leader"]

    def busiest(self) -> int:
        """The node whose store leads the most regions."""
        stores: Any = eventually("placement lists the stores", lambda: self.ask("store", "list"))
        return self.addresses.index(max(stores, key=lambda store: store["leaders"])["address"])


class SecureCluster(Cluster):
    """A cluster with mutual TLS, whose commands run as the client `admin`.

    The folder `certs` gets a CA and the certificates of the nodes and of `admin`. With `issue` set
    to false it stays empty, and the caller fills it before the start.
    """

    def __init__(self, esker: str, issue: bool = True, parent: str | None = None) -> None:
        super().__init__(esker, 'certs-dir = "certs"\n', parent=parent)
        self.certs = self.root / "certs"
        self.certs.mkdir()
        self.client_flags += ["--certs-dir", str(self.certs), "--user", "admin"]
        if issue:
            self.cert("create-ca")
            self.cert("create-node", "127.0.0.1")
            self.cert("create-client", "admin", "--role", "admin")

    def cert(self, *words: str) -> None:
        """Runs `esker cert`."""
        command = [self.esker, "cert", *words, "--certs-dir", str(self.certs)]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        assert done.returncode == 0, f"{words}: {done.stderr}"

    def files(self, name: str) -> tuple[str, str, str]:
        """The CA, the certificate and the key of a client."""
        stem = self.certs / f"client.{name}"
        return str(self.certs / "ca.crt"), f"{stem}.crt", f"{stem}.key"

    def logs(self) -> str:
        """The logs of all nodes."""
        return "".join(log.read_text() for log in self.root.glob("node*.log"))

    def audit(self) -> str:
        """The audit logs of all nodes."""
        return "".join(log.read_text() for log in self.root.glob("node*/audit.log"))


class EtcdCluster(Servers):
    """Stopped members of etcd. They reach each other at `advertised`, which may name proxies."""

    def __init__(self, etcd: str, nodes: int = NODES) -> None:
        super().__init__(etcd)
        self.addresses = [self.reserve()[1] for _ in range(nodes)]
        self.peers = self.advertised = [self.reserve()[1] for _ in range(nodes)]

    def arguments(self, node: int) -> list[str]:
        members = (f"n{number}=http://{address}" for number, address in enumerate(self.advertised))
        flags = {
            "name": f"n{node}",
            "data-dir": self.root / f"node{node}",
            "listen-client-urls": f"http://{self.addresses[node]}",
            "advertise-client-urls": f"http://{self.addresses[node]}",
            "listen-peer-urls": f"http://{self.peers[node]}",
            "initial-advertise-peer-urls": f"http://{self.advertised[node]}",
            "initial-cluster": ",".join(members),
            "quota-backend-bytes": ETCD_QUOTA_BYTES,
            "watch-progress-notify-interval": "5s",
            "log-level": "error",
        }
        return [f"--{flag}={value}" for flag, value in flags.items()]

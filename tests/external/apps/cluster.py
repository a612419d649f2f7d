"""Three `esker start` processes, each a store and a member of placement."""

import json
import pathlib
import socket
import subprocess
import tempfile
import time

NODES = 3

# Seconds that a command, or the start of a cluster, may take on a busy machine.
PATIENCE = 120
LOOK_AGAIN = 0.05

# Lines of each node's log that are shown after a failure.
LOG_LINES = 20


def free_addresses(count):
    sockets = [socket.create_server(("127.0.0.1", 0)) for _ in range(count)]
    addresses = [f"127.0.0.1:{one.getsockname()[1]}" for one in sockets]
    for one in sockets:
        one.close()
    return addresses


def eventually(what, look):
    """Calls `look` until it returns something true, and returns that."""
    deadline = time.monotonic() + PATIENCE
    while not (found := look()):
        assert time.monotonic() < deadline, f"{what}: not within {PATIENCE} s"
        time.sleep(LOOK_AGAIN)
    return found


class Cluster:
    """For `with`: at the end the nodes are killed, and `root` is removed."""

    def __init__(self, esker, settings=""):
        self.esker = esker
        self.directory = tempfile.TemporaryDirectory(prefix="esker-apps-")
        self.root = pathlib.Path(self.directory.name)
        (self.root / "esker.toml").write_text(settings)
        self.addresses = free_addresses(NODES)
        self.placement = ",".join(self.addresses)
        self.processes = {}

    def __enter__(self):
        return self

    def __exit__(self, failure, *_):
        self.kill(*self.processes)
        if failure:
            for log in sorted(self.root.glob("node*.log")):
                print(f"{log.name}:", *log.read_text().splitlines()[-LOG_LINES:], sep="\n  ")
        self.directory.cleanup()

    def start(self, *nodes):
        """Starts these nodes, and waits until every region has a leader and all its replicas."""
        for node in nodes:
            command = [self.esker, "start", "--data-dir", self.root / f"node{node}"]
            command += ["--listen", self.addresses[node], "--join", self.placement]
            command += ["--config", self.root / "esker.toml"]
            with open(self.root / f"node{node}.log", "a") as log:
                self.processes[node] = subprocess.Popen(command, stdout=log, stderr=log)
        eventually("the cluster is whole", self.is_whole)

    def kill(self, *nodes):
        """Sends SIGKILL."""
        for node in nodes:
            process = self.processes.pop(node)
            process.kill()
            process.wait()

    def ask(self, *words):
        """What a command of `esker` prints as JSON; `None` if it fails."""
        command = [self.esker, *words, "--json", "--placement", self.placement]
        done = subprocess.run(command, capture_output=True, timeout=PATIENCE)
        return json.loads(done.stdout) if done.returncode == 0 else None

    def regions(self):
        return eventually("placement lists the regions", lambda: self.ask("region", "list"))

    def is_whole(self):
        for node, process in self.processes.items():
            assert process.poll() is None, f"node {node} has ended"
        regions = self.ask("region", "list")
        return bool(regions) and all(map(self.works, regions))

    def works(self, region):
        """Asks the replicas themselves: after a restart placement still has what was before."""
        replicas = (self.ask("region", "show", str(region["id"])) or {}).get("replicas", [])
        roles = sorted(str(replica.get("raft_role")) for replica in replicas)
        return roles == ["follower"] * (NODES - 1) + ["leader"]

    def busiest(self):
        """The node whose store leads the most regions."""
        stores = eventually("placement lists the stores", lambda: self.ask("store", "list"))
        return self.addresses.index(max(stores, key=lambda store: store["leaders"])["address"])

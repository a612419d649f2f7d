"""Three processes of etcd, on which go-ycsb runs for comparison."""

import contextlib
import dataclasses
import http.client
import subprocess
import tempfile
from collections.abc import Iterator

from cluster import NODES, PATIENCE, eventually, free_addresses

# Every put adds a version, and nothing compacts them.
QUOTA_BYTES = 8 << 30


@dataclasses.dataclass
class EtcdCluster:
    # By client address.
    members: dict[str, subprocess.Popen[bytes]]

    def leader(self) -> str:
        def find() -> str | None:
            for address, process in self.members.items():
                assert process.poll() is None, f"etcd at {address} has ended"
            return next(filter(is_leader, self.members), None)

        return str(eventually("etcd has a leader", find))


def is_leader(address: str) -> bool:
    with contextlib.closing(http.client.HTTPConnection(address, timeout=PATIENCE)) as connection:
        try:
            connection.request("GET", "/metrics")
            return b"\netcd_server_is_leader 1\n" in connection.getresponse().read()
        except ConnectionError:
            return False


@contextlib.contextmanager
def start(program: str) -> Iterator[EtcdCluster]:
    """At the end the members are killed, and their data is removed."""
    addresses = free_addresses(2 * NODES)
    peers = {f"m{number}": f"http://{it}" for number, it in enumerate(addresses[NODES:])}
    members = {}
    with contextlib.ExitStack() as stack:
        directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="esker-etcd-"))
        for address, (name, peer) in zip(addresses[:NODES], peers.items(), strict=True):
            flags = {
                "name": name,
                "data-dir": f"{directory}/{name}",
                "listen-client-urls": f"http://{address}",
                "advertise-client-urls": f"http://{address}",
                "listen-peer-urls": peer,
                "initial-advertise-peer-urls": peer,
                "initial-cluster": ",".join(map("=".join, peers.items())),
                "quota-backend-bytes": QUOTA_BYTES,
                "log-level": "fatal",
            }
            command = [program, *(f"--{flag}={value}" for flag, value in flags.items())]
            members[address] = stack.enter_context(subprocess.Popen(command))
            stack.callback(members[address].kill)
        yield EtcdCluster(members)

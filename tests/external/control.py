"""Faults for client programs, on request: an HTTP server in front of a three-process cluster.

A program finds the cluster in ESKER_PLACEMENT and this server in ESKER_CONTROL. Each route is a
POST that returns 200 once the change has happened, or 500 with the reason.

    /split?key=HEX[&encode=1]  splits at a raw key, or at a key of a transaction or a keyspace
    /merge                     removes the oldest remaining boundary that /split has made
    /transfer-leaders          gives every region another leader
    /transfer-placement        gives placement another leader
    /kill-store                kills the node that leads the most regions
    /kill-placement-leader     kills the node that leads placement, and awaits its successor
    /restart                   starts the killed node, and waits until all replicas respond
    /pause, /resume            sends SIGSTOP or SIGCONT to all nodes
"""

import collections
import contextlib
import http.server
import json
import os
import signal
import threading
import traceback
import urllib.parse
from collections.abc import Callable, Iterator
from typing import Any

from launcher import NODES, Cluster, eventually

# By path. A handler takes the parameters of the query, and its result is sent as JSON.
type Routes = dict[str, Callable[..., object]]


class Faults:
    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        # Regions that end at a boundary made by `split`. A region keeps its id and its end
        # through later splits, and through merges of its left neighbour into it.
        self.mergeable: collections.deque[int] = collections.deque()

    def ask(self, *words: str) -> Any:
        return eventually(f"esker {' '.join(words)}", lambda: self.cluster.ask(*words))

    def split(self, key: str, encode: str = "") -> None:
        text = "".join(f"\\x{byte:02x}" for byte in bytes.fromhex(key))
        form = ["--txn"] if encode else []

        def region() -> Any:
            return self.ask("region", "key", text, *form)[0]

        start_before = region()["start_key"]

        def is_split() -> bool:
            current = region()
            if current["start_key"] != start_before:
                return True
            command = ["region", "split", str(current["id"]), "--key", text, *form]
            if parts := self.cluster.ask(*command):
                self.mergeable.append(parts[0]["id"])
            return bool(parts)

        eventually(f"a split at {text}", is_split)

    def merge(self) -> None:
        source = self.mergeable.popleft()

        def is_merged() -> bool:
            ids = [region["id"] for region in self.cluster.regions()]
            if source not in ids:
                return True
            target = ids[ids.index(source) + 1]
            return bool(self.cluster.ask("region", "merge", str(source), str(target)))

        eventually(f"a merge of region {source}", is_merged)

    def transfer_leaders(self) -> None:
        for region in self.cluster.regions():
            stores = [peer["store"] for peer in region["peers"]]
            leader = (region["leader"] or region["peers"][0])["store"]
            successor = stores[(stores.index(leader) + 1) % len(stores)]
            self.ask("region", "transfer-leader", str(region["id"]), "--to", str(successor))

    def placement_leader(self) -> int:
        """The live node that leads placement."""

        def leaders() -> list[str]:
            members = self.cluster.ask("placement", "members") or []
            live = [self.cluster.addresses[node] for node in self.cluster.processes]
            urls = [url for member in members if member["leader"] for url in member["addresses"]]
            return [address for address in live if any(url.endswith(address) for url in urls)]

        return self.cluster.addresses.index(eventually("placement has a leader", leaders)[0])

    def transfer_placement(self) -> None:
        address = self.cluster.addresses[(self.placement_leader() + 1) % NODES]
        for member in self.ask("placement", "members"):
            if any(url.endswith(address) for url in member["addresses"]):
                self.ask("placement", "transfer-leader", member["name"])
                return
        raise LookupError(f"placement has no member at {address}")

    def kill_store(self) -> None:
        self.cluster.kill(self.cluster.busiest())

    def kill_placement_leader(self) -> None:
        self.cluster.kill(self.placement_leader())
        self.placement_leader()

    def restart(self) -> None:
        self.cluster.start(*(node for node in range(NODES) if node not in self.cluster.processes))

    def pause(self) -> None:
        for process in self.cluster.processes.values():
            process.send_signal(signal.SIGSTOP)
        # A node's threads go on serving until each has taken the signal.
        for process in self.cluster.processes.values():
            os.waitid(os.P_PID, process.pid, os.WSTOPPED)

    def resume(self) -> None:
        for process in self.cluster.processes.values():
            process.send_signal(signal.SIGCONT)

    def routes(self) -> Routes:
        return {
            "/split": self.split,
            "/merge": self.merge,
            "/transfer-leaders": self.transfer_leaders,
            "/transfer-placement": self.transfer_placement,
            "/kill-store": self.kill_store,
            "/kill-placement-leader": self.kill_placement_leader,
            "/restart": self.restart,
            "/pause": self.pause,
            "/resume": self.resume,
        }


@contextlib.contextmanager
def serve(routes: Routes) -> Iterator[str]:
    """Serves one request at a time, and yields the server's URL."""

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            url = urllib.parse.urlsplit(self.path)
            try:
                result = routes[url.path](**dict(urllib.parse.parse_qsl(url.query)))
                status, body = 200, json.dumps(result).encode()
            except Exception:  # noqa: BLE001 - the program fails, and shows the reason
                status, body = 500, traceback.format_exc().encode()
            self.send_response(status)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *_: Any) -> None:
            pass

    with http.server.HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()

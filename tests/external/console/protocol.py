"""gRPC and HTTP calls that put a cluster into the states that the console is tested on."""

import contextlib
import importlib
import json
import pathlib
import queue
import socket
import subprocess
import sys
import threading
import urllib.error
import urllib.request
from collections.abc import Callable
from typing import Any

import grpc

import launcher

SCHEMAS = pathlib.Path(__file__).resolve().parents[3] / "rpc/proto"
MAX_WAIT_S = 60
DIRECT = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def eventually(what: str, check: Callable[[], object]) -> None:
    launcher.eventually(what, check, MAX_WAIT_S)


def get(address: str, path: str) -> Any:
    """The JSON of a response, also of an error."""
    try:
        with DIRECT.open(f"http://{address}{path}", timeout=MAX_WAIT_S) as response:
            return json.load(response)
    except urllib.error.HTTPError as error:
        return json.load(error)


class Nodes(launcher.Cluster):
    """A cluster, with the classes of its protocol's messages."""

    def __init__(self, esker: str, nodes: int) -> None:
        super().__init__(esker, nodes=nodes)
        protoc = [sys.executable, "-m", "grpc_tools.protoc", f"-I{SCHEMAS}"]
        schemas = [schema.name for schema in SCHEMAS.glob("*.proto")]
        subprocess.run([*protoc, f"--python_out={self.root}", *schemas], check=True)
        sys.path.append(str(self.root))
        self.pd: Any = importlib.import_module("pdpb_pb2")
        self.kv: Any = importlib.import_module("kvrpcpb_pb2")

    def start_all(self, flags: Callable[[int], list[str]]) -> None:
        nodes = range(len(self.addresses))
        self.flags = [flags(node) for node in nodes]
        self.launch(*nodes)
        for node in nodes:
            self.await_ready(node)

    def ycsb(self, *words: str) -> subprocess.Popen[bytes]:
        return self.spawn("ycsb", self.esker, "ycsb", "all", *words, *self.client_flags)

    def channel(self, address: str) -> Any:
        return self.enter_context(grpc.insecure_channel(address, [("grpc.enable_http_proxy", 0)]))


class Placement:
    """Calls to placement's leader."""

    def __init__(self, nodes: Nodes) -> None:
        status = get(nodes.addresses[0], "/console/api/status")
        leader = next(member["address"] for member in status["members"] if member["leads"])
        self.pd, self.channel = nodes.pd, nodes.channel(leader)
        self.header = {"cluster_id": int(status["cluster_id"])}

    def call(self, method: str, messages: str = "", **fields: Any) -> Any:
        name = messages or method
        request = getattr(self.pd, f"{name}Request")(header=self.header, **fields)
        reply = self.channel.unary_unary(f"/pdpb.PD/{method}")(request.SerializeToString())
        response = getattr(self.pd, f"{name}Response").FromString(reply)
        assert not response.header.HasField("error"), response
        return response


class ManyRegions:
    """Speaks for three stores that do not exist, and reports their regions to a real member."""

    def __init__(self, nodes: Nodes, count: int, label: str) -> None:
        self.placement, self.count = Placement(nodes), count
        self.ids: list[int] = []
        while len(self.ids) < 4 * count + 3:
            last = self.placement.call("AllocID", count=1_000).id
            self.ids += range(last - 999, last + 1)
        self.stores = [self.ids.pop() for _ in range(3)]
        self.reports: list[queue.SimpleQueue[bytes]] = []
        for store in self.stores:
            listener, address = nodes.reserve()
            listener.listen()
            threading.Thread(target=self.hang_up, args=[listener], daemon=True).start()
            labels = [{"key": "zone", "value": label}]
            described = {"id": store, "address": address, "version": "0.3.0", "labels": labels}
            if not self.reports:
                first = {"id": self.ids[0], "peers": [{"id": self.ids[1], "store_id": store}]}
                first["region_epoch"] = {"conf_ver": 1, "version": 1}
                self.placement.call("Bootstrap", store=described, region=first)
            self.placement.call("PutStore", store=described)
            self.reports.append(queue.SimpleQueue())
            stream = self.placement.channel.stream_stream("/pdpb.PD/RegionHeartbeat")
            commands = stream(iter(self.reports[-1].get, b""))
            nodes.callback(self.reports[-1].put, b"")
            threading.Thread(target=self.ignore, args=[commands], daemon=True).start()

    @staticmethod
    def hang_up(listener: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while True:
                listener.accept()[0].close()

    @staticmethod
    def ignore(commands: Any) -> None:
        with contextlib.suppress(grpc.RpcError):
            for _ in commands:
                pass

    def report_store(self, store: int) -> None:
        stats = {"store_id": store, "capacity": 16 << 40, "available": 6 << 40}
        self.placement.call("StoreHeartbeat", stats={**stats, "region_count": self.count})

    def report_region(self, index: int, requests: int = 0) -> None:
        def bound(at: int) -> bytes:
            return b"user%08d" % at if 0 < at < self.count else b""

        region, *ids = self.ids[4 * index : 4 * index + 4]
        peers = [{"id": peer, "store_id": store} for peer, store in zip(ids, self.stores)]
        described = {"id": region, "start_key": bound(index), "end_key": bound(index + 1)}
        request = self.placement.pd.RegionHeartbeatRequest(
            header=self.placement.header,
            region={**described, "peers": peers, "region_epoch": {"conf_ver": 3, "version": 9}},
            leader=peers[index % 3],
            approximate_size=96 << 20,
            esker_requests=requests * 10,
            esker_interval_ms=10_000,
        )
        self.reports[index % 3].put(request.SerializeToString())

"""SeaweedFS on loopback, and a proxy in front of it that throttles, fails or kills a client."""

import contextlib
import http.client
import http.server
import json
import pathlib
import socket
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from launcher import environment

HOST = "127.0.0.1"
BUCKET = "backups"
KEY_ID = "esker-test"
SECRET = "not-a-real-secret"
START_TIMEOUT_SECONDS = 60
POLL_SECONDS = 0.1


def free_ports(count: int) -> list[int]:
    with contextlib.ExitStack() as stack:
        sockets = [stack.enter_context(socket.create_server((HOST, 0))) for _ in range(count)]
        return [one.getsockname()[1] for one in sockets]


def request(port: int, method: str, path: str, body: bytes = b"") -> tuple[int, bytes]:
    with contextlib.closing(http.client.HTTPConnection(HOST, port, timeout=10)) as connection:
        connection.request(method, path, body)
        response = connection.getresponse()
        return response.status, response.read()


@dataclass
class Seaweed:
    """Its ports. The filer's needs no keys, and has the buckets under /buckets."""

    s3: int
    https: int
    filer: int


@contextlib.contextmanager
def seaweed(weed: str, root: pathlib.Path, certs: pathlib.Path) -> Iterator[Seaweed]:
    """Starts a server with one empty bucket, which only `KEY_ID` may use."""
    services = ["master", "volume", "filer", "s3"]
    names = [f"{name}.port{suffix}" for name in services for suffix in ["", ".grpc"]]
    ports = dict(zip([*names, "s3.port.https"], free_ports(len(names) + 1), strict=True))
    credentials = [{"accessKey": KEY_ID, "secretKey": SECRET}]
    actions = ["Read", "Write", "List"]
    root.mkdir()
    (root / "s3.json").write_text(
        json.dumps(
            {"identities": [{"name": "test", "credentials": credentials, "actions": actions}]}
        )
    )
    flags: dict[str, object] = {
        "dir": root,
        "ip": HOST,
        "ip.bind": HOST,
        "master.telemetry": "false",
        "master.volumeSizeLimitMB": 256,
        "volume.max": 32,
        "filer.localSocket": root / "filer.sock",
        "s3": "true",
        "s3.config": root / "s3.json",
        "s3.localSocket": root / "s3.sock",
        "s3.port.iceberg": 0,
        "s3.cert.file": certs / "node.crt",
        "s3.key.file": certs / "node.key",
        **ports,
    }
    command = [weed, "server", *(f"-{name}={value}" for name, value in flags.items())]
    with (root / "log").open("w") as log:
        process = subprocess.Popen(command, cwd=root, env=environment(), stdout=log, stderr=log)
    server = Seaweed(ports["s3.port"], ports["s3.port.https"], ports["filer.port"])
    try:
        deadline = time.monotonic() + START_TIMEOUT_SECONDS
        while not is_ready(server):
            is_hopeless = process.poll() is not None or time.monotonic() > deadline
            assert not is_hopeless, (
                f"SeaweedFS does not start: {(root / 'log').read_text()[-3000:]}"
            )
            time.sleep(POLL_SECONDS)
        yield server
    finally:
        process.kill()
        process.wait()
        # It opens a socket beside each gRPC port.
        for service in services:
            name = f"seaweedfs-{service}-grpc-{ports[f'{service}.port.grpc']}.sock"
            pathlib.Path("/tmp", name).unlink(missing_ok=True)


def is_ready(server: Seaweed) -> bool:
    """Makes the bucket by writing a file into it, and asks the S3 port without keys."""
    try:
        written, _ = request(server.filer, "PUT", f"/buckets/{BUCKET}/first", b"x" * 4096)
        return written == 201 and request(server.s3, "GET", f"/{BUCKET}/first")[0] == 403
    except OSError:
        return False


# Takes a request's method and path. Returns a status and an error code in place of the server's.
Fault = Callable[[str, str], tuple[int, str] | None]


class Proxy(http.server.ThreadingHTTPServer):
    """Passes requests on unchanged, so that their signatures hold."""

    def __init__(self, upstream: int) -> None:
        super().__init__((HOST, 0), Handler)
        self.upstream, self.lock = upstream, threading.Lock()
        self.endpoint = f"http://{HOST}:{self.server_port}"
        self.fault: Fault = lambda _method, _path: None
        threading.Thread(target=self.serve_forever, daemon=True).start()


class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: Proxy

    def handle(self) -> None:
        # Clients are killed on purpose.
        with contextlib.suppress(ConnectionError):
            super().handle()

    def log_message(self, format: str, *args: object) -> None:
        pass

    def forward(self) -> None:
        length = int(self.headers.get("Content-Length", 0))
        body = self.rfile.read(length)
        if len(body) < length:
            raise ConnectionResetError
        with self.server.lock:
            fault = self.server.fault(self.command, self.path)
        if fault:
            content = f"<Error><Code>{fault[1]}</Code><Message>Injected.</Message></Error>".encode()
            status, headers = fault[0], []
        else:
            with contextlib.closing(http.client.HTTPConnection(HOST, self.server.upstream)) as peer:
                peer.request(self.command, self.path, body, dict(self.headers))
                response = peer.getresponse()
                status, headers, content = response.status, response.getheaders(), response.read()
        self.send_response_only(status)
        for name, value in headers:
            if name.lower() not in ("content-length", "transfer-encoding", "connection"):
                self.send_header(name, value)
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        self.wfile.write(content)

    do_GET = do_PUT = do_POST = do_DELETE = forward

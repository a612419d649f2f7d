"""`esker backup` against a real S3 server. Every command has keys and a loopback endpoint."""

import itertools
import json
import pathlib
import random
import re
import subprocess
from collections.abc import Iterator
from typing import Any

import pytest

import install
from commands import COMMAND_TIMEOUT_SECONDS, Commands, commands, finish
from juicefs_command import Volume, digests
from launcher import Playground, environment
from servers import BUCKET, HOST, KEY_ID, SECRET, Proxy, Seaweed, request, seaweed

VOLUME = "volume"
RECORDS = 300


def url(prefix: str) -> str:
    return f"s3://{BUCKET}/{prefix}"


def content(cluster: Commands) -> list[Any]:
    return [cluster.run(kind, "scan", "--limit", "100000") for kind in ["kv", "txn"]]


@pytest.fixture(scope="module")
def root(esker: str, tmp_path_factory: pytest.TempPathFactory) -> pathlib.Path:
    """A folder with the server's certificates, and with a CA that did not sign them."""
    root = tmp_path_factory.mktemp("s3")
    for name, command in [
        ("certs", ["create-ca"]),
        ("certs", ["create-node", HOST]),
        ("other-certs", ["create-ca"]),
    ]:
        words = [esker, "cert", *command, "--certs-dir", str(root / name)]
        subprocess.run(words, env=environment(), capture_output=True, check=True)
    return root


@pytest.fixture(scope="module")
def server(root: pathlib.Path) -> Iterator[Seaweed]:
    with seaweed(install.seaweedfs(), root / "seaweed", root / "certs") as server:
        yield server


class TestBackups:
    @pytest.fixture(autouse=True)
    def set_up(self, launch: Any, root: pathlib.Path, server: Seaweed, short: bool) -> None:
        self.launch, self.root, self.server = launch, root, server
        # A short run kills a command at every fifth request only.
        self.stride = 5 if short else 1
        self.proxy = Proxy(server.s3)
        self.variables = {
            "AWS_ACCESS_KEY_ID": KEY_ID,
            "AWS_SECRET_ACCESS_KEY": SECRET,
            "AWS_ENDPOINT_URL": f"http://{HOST}:{server.s3}",
        }

    def cluster(self, stores: int = 1) -> Any:
        return commands(self.launch(Playground, stores=stores), **self.variables)

    @pytest.fixture
    def source(self, set_up: None) -> Iterator[Commands]:
        with self.cluster() as source:
            self.fill(source)
            yield source

    def fill(self, cluster: Commands) -> None:
        """Raw and transactional keys, each in two regions."""
        cluster.run("config", "set", "merge-below-mib", "0")
        for mode in ["raw", "txn"]:
            size = ["--records", str(RECORDS), "--fields", "1", "--batch", "100"]
            cluster.run("ycsb", "load", "--workload", "a", "--mode", mode, *size)
        for key in ["txn/user", "user5"]:
            region = cluster.run("region", "key", key)[0]
            cluster.run("region", "split", str(region["id"]), "--key", key)

    def test_a_chain_is_restored_verified_and_pruned(self, source: Commands) -> None:
        location = url("a chain/ü")
        source.run("backup", "create", location)
        full = source.run("backup", "create", location)
        source.run("txn", "put", "added", "1")
        source.run("kv", "put", "added-raw", "1")
        increment = source.run("backup", "create", location, "--incremental", "--hold", "off")
        assert increment["parent"] == full["id"], increment
        assert increment["totals"]["txn_records"] == increment["totals"]["raw_records"] == 1
        pruned = source.run("backup", "prune", location, "--keep", "1")
        assert (len(pruned["removed"]), pruned["needed"]) == (1, [full["id"]]), pruned
        assert source.run("backup", "verify", location)["backups"] == [full["id"], increment["id"]]
        with self.cluster() as target:
            target.run("backup", "restore", location)
            assert content(target) == content(source)

    def test_https_needs_a_trusted_authority(self, source: Commands) -> None:
        endpoint = ["--s3-endpoint", f"https://{HOST}:{self.server.https}"]
        trusted, other = (str(self.root / name / "ca.crt") for name in ["certs", "other-certs"])
        source.run("backup", "create", url("https"), *endpoint, AWS_CA_BUNDLE=trusted)
        error = source.refusal("backup", "list", url("https"), *endpoint, AWS_CA_BUNDLE=other)
        assert "certificate" in error, error

    def test_wrong_credentials_and_a_missing_bucket_are_named(self, source: Commands) -> None:
        for variable in ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"]:
            for command in ["create", "list", "restore"]:
                error = source.refusal("backup", command, url("denied"), **{variable: "wrong"})
                assert "refuses the credentials" in error and url("denied") in error, error
                assert SECRET not in error
        error = source.refusal("backup", "list", "s3://no-such-bucket")
        assert "create the bucket first" in error, error
        assert source.run("backup", "list", url("denied")) == []

    def test_a_missing_or_altered_object_is_named(self, source: Commands) -> None:
        paths: list[str] = []
        self.proxy.fault = lambda _method, path: paths.append(path)
        source.run("backup", "create", url("altered"), "--s3-endpoint", self.proxy.endpoint)
        path = next(path for path in paths if path.endswith(".data"))
        _, stored = request(self.server.filer, "GET", f"/buckets{path}")
        request(self.server.filer, "PUT", f"/buckets{path}", stored[:-1] + bytes([stored[-1] ^ 1]))
        assert f"s3:/{path} was altered" in source.refusal("backup", "verify", url("altered"))
        request(self.server.filer, "DELETE", f"/buckets{path}")
        assert f"s3:/{path} is missing" in source.refusal("backup", "verify", url("altered"))

    def test_throttling_is_waited_out_and_a_failure_is_resumed(self, source: Commands) -> None:
        create = ["backup", "create", url("faults"), "--s3-endpoint", self.proxy.endpoint]
        self.proxy.fault = lambda _method, path: (400, "Broken") if ".data" in path else None
        error = source.refusal(*create)
        assert re.search(r"cannot write s3://\S+\.data: Broken", error), error
        assert [it["state"] for it in source.run("backup", "list", url("faults"))] == ["incomplete"]

        faults = itertools.cycle([(503, "SlowDown"), None, None, (500, "InternalError"), None])
        self.proxy.fault = lambda _method, _path: next(faults)
        assert source.run(*create)["resumed"]
        source.run("backup", "verify", url("faults"), "--s3-endpoint", self.proxy.endpoint)

    def is_killed(self, cluster: Commands, step: int, *words: str) -> bool:
        """Runs a command, and kills it at its request number `step`, which still takes effect."""
        requests = itertools.count()
        with self.proxy.lock:
            process = cluster.begin(*words, "--s3-endpoint", self.proxy.endpoint)
            self.proxy.fault = lambda _method, _path: (
                process.kill() if next(requests) == step else None
            )
        _, errors = finish(process)
        assert process.returncode in (0, -9), errors
        return process.returncode != 0

    def test_a_backup_is_killed_at_every_request_and_resumed(self, source: Commands) -> None:
        expected, resumed = source.run("backup", "create", url("whole"))["totals"], 0
        for step in itertools.count(0, self.stride):
            location = url(f"killed/{step}")
            if not self.is_killed(source, step, "backup", "create", location):
                break
            created = source.run("backup", "create", location)
            verified = source.run("backup", "verify", location, "--id", created["id"])
            assert verified["totals"] == expected, (step, verified)
            # Whatever else is listed as complete is whole.
            source.run("backup", "verify", location)
            resumed += created["resumed"]
        assert resumed, "no backup was resumed"
        print(f"    killed up to request {step}, and resumed {resumed} times")

    def test_a_restore_is_killed_at_every_request_and_resumed(self, source: Commands) -> None:
        source.run("backup", "create", url("restored"))
        expected, resumed = content(source), 0
        for step in itertools.count(0, self.stride):
            with self.cluster() as target:
                was_killed = self.is_killed(target, step, "backup", "restore", url("restored"))
                if was_killed:
                    scan = target.begin("kv", "scan", "--limit", "100000")
                    output, errors = finish(scan)
                    is_fenced = "is unfinished" in errors
                    assert is_fenced or json.loads(output) == [], (step, errors)
                    restored = target.run("backup", "restore", url("restored"))
                    assert is_fenced or not restored["resumed"]
                    resumed += restored["resumed"]
                assert content(target) == expected, step
            if not was_killed:
                break
        assert resumed, "no restore was resumed"
        print(f"    killed up to request {step}, and resumed {resumed} times")

    def volume(self, juicefs: str, cluster: Commands) -> Volume:
        return Volume(juicefs, self.root, VOLUME, cluster.placement, COMMAND_TIMEOUT_SECONDS)

    def test_a_juicefs_volume_is_restored_and_passes_fsck(self, juicefs: str) -> None:
        tree, copy, chance = self.root / "tree", self.root / "copy", random.Random(1)
        location = url("juicefs")
        with self.cluster() as source:
            volume = self.volume(juicefs, source)
            volume.format()
            for folder in ["first", "second"]:
                (tree / folder).mkdir(parents=True)
                for number, size in enumerate([0, 1, 300, 70_000] * 10 + [(9 << 20) + 1]):
                    (tree / folder / f"{number}.bin").write_bytes(chance.randbytes(size))
                volume.copy_in(tree)
                created = source.run("backup", "create", location, "--incremental")
            assert created["parent"] and created["totals"]["bytes"] < 11 << 20, created
        with self.cluster(3) as target:
            target.run("backup", "restore", location)
            volume = self.volume(juicefs, target)
            # The volume's settings name the cluster that has its blocks.
            volume.run("config", volume.metadata, "--bucket", target.placement, "--force", "--yes")
            volume.run("fsck", volume.metadata)
            volume.copy_out(copy)
        assert digests(copy) == digests(tree)

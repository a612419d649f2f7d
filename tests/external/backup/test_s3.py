"""`esker backup` against a real S3 server. Every command has keys and a loopback endpoint."""

import argparse
import hashlib
import itertools
import json
import pathlib
import random
import re
import subprocess
import tempfile
import time
from typing import Any

from playground import COMMAND_TIMEOUT_SECONDS, Playground, environment, finish, playground
from servers import BUCKET, HOST, KEY_ID, SECRET, Proxy, Seaweed, request, seaweed

VOLUME = "volume"
RECORDS = 300


def url(prefix: str) -> str:
    return f"s3://{BUCKET}/{prefix}"


def content(cluster: Playground) -> list[Any]:
    return [cluster.run(kind, "scan", "--limit", "100000") for kind in ["kv", "txn"]]


class Tests:
    def __init__(self, arguments: argparse.Namespace, root: pathlib.Path, server: Seaweed) -> None:
        self.arguments, self.root, self.server = arguments, root, server
        self.proxy = Proxy(server.s3)
        self.variables = {
            "AWS_ACCESS_KEY_ID": KEY_ID,
            "AWS_SECRET_ACCESS_KEY": SECRET,
            "AWS_ENDPOINT_URL": f"http://{HOST}:{server.s3}",
        }

    def cluster(self, stores: int = 1) -> Any:
        return playground(self.arguments.esker, stores, **self.variables)

    def fill(self, cluster: Playground) -> None:
        """Raw and transactional keys, each in two regions."""
        cluster.run("config", "set", "merge-below-mib", "0")
        for mode in ["raw", "txn"]:
            size = ["--records", str(RECORDS), "--fields", "1", "--batch", "100"]
            cluster.run("ycsb", "load", "--workload", "a", "--mode", mode, *size)
        for key in ["txn/user", "user5"]:
            region = cluster.run("region", "key", key)[0]
            cluster.run("region", "split", str(region["id"]), "--key", key)

    def a_chain_is_restored_verified_and_pruned(self, source: Playground) -> None:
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

    def https_needs_a_trusted_authority(self, source: Playground) -> None:
        endpoint = ["--s3-endpoint", f"https://{HOST}:{self.server.https}"]
        trusted, other = (str(self.root / name / "ca.crt") for name in ["certs", "other-certs"])
        source.run("backup", "create", url("https"), *endpoint, AWS_CA_BUNDLE=trusted)
        error = source.refusal("backup", "list", url("https"), *endpoint, AWS_CA_BUNDLE=other)
        assert "certificate" in error, error

    def wrong_credentials_and_a_missing_bucket_are_named(self, source: Playground) -> None:
        for variable in ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"]:
            for command in ["create", "list", "restore"]:
                error = source.refusal("backup", command, url("denied"), **{variable: "wrong"})
                assert "refuses the credentials" in error and url("denied") in error, error
                assert SECRET not in error
        error = source.refusal("backup", "list", "s3://no-such-bucket")
        assert "create the bucket first" in error, error
        assert source.run("backup", "list", url("denied")) == []

    def a_missing_or_altered_object_is_named(self, source: Playground) -> None:
        paths: list[str] = []
        self.proxy.fault = lambda _method, path: paths.append(path)
        source.run("backup", "create", url("altered"), "--s3-endpoint", self.proxy.endpoint)
        path = next(path for path in paths if path.endswith(".data"))
        _, stored = request(self.server.filer, "GET", f"/buckets{path}")
        request(self.server.filer, "PUT", f"/buckets{path}", stored[:-1] + bytes([stored[-1] ^ 1]))
        assert f"s3:/{path} was altered" in source.refusal("backup", "verify", url("altered"))
        request(self.server.filer, "DELETE", f"/buckets{path}")
        assert f"s3:/{path} is missing" in source.refusal("backup", "verify", url("altered"))

    def throttling_is_waited_out_and_a_failure_is_resumed(self, source: Playground) -> None:
        create = ["backup", "create", url("faults"), "--s3-endpoint", self.proxy.endpoint]
        self.proxy.fault = lambda _method, path: (400, "Broken") if ".data" in path else None
        error = source.refusal(*create)
        assert re.search(r"cannot write s3://\S+\.data: Broken", error), error
        assert [it["state"] for it in source.run("backup", "list", url("faults"))] == ["incomplete"]

        faults = itertools.cycle([(503, "SlowDown"), None, None, (500, "InternalError"), None])
        self.proxy.fault = lambda _method, _path: next(faults)
        assert source.run(*create)["resumed"]
        source.run("backup", "verify", url("faults"), "--s3-endpoint", self.proxy.endpoint)

    def is_killed(self, cluster: Playground, step: int, *words: str) -> bool:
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

    def a_backup_is_killed_at_every_request_and_resumed(self, source: Playground) -> None:
        expected, resumed = source.run("backup", "create", url("whole"))["totals"], 0
        for step in itertools.count(0, self.arguments.stride):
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

    def a_restore_is_killed_at_every_request_and_resumed(self, source: Playground) -> None:
        source.run("backup", "create", url("restored"))
        expected, resumed = content(source), 0
        for step in itertools.count(0, self.arguments.stride):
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

    def juicefs(self, cluster: Playground, *words: str) -> None:
        # `jfs://NAME` finds its metadata in the variable of that name.
        metadata = f"tikv://{cluster.placement}/{VOLUME}"
        done = subprocess.run(
            [
                self.arguments.juicefs,
                "--no-agent",
                *(metadata if it == "META" else it for it in words),
            ],
            env=environment(**{VOLUME: metadata, "HOME": str(self.root)}),
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            errors="replace",
            timeout=COMMAND_TIMEOUT_SECONDS,
            check=False,
        )
        assert done.returncode == 0, f"{words}: {done.stdout[-4000:]}"

    def a_juicefs_volume_is_restored_and_passes_fsck(self, _: Playground) -> None:
        tree, copy, chance = self.root / "tree", self.root / "copy", random.Random(1)
        location = url("juicefs")
        with self.cluster() as source:
            self.juicefs(
                source, "format", "--storage=tikv", "--bucket", source.placement, "META", VOLUME
            )
            for folder in ["first", "second"]:
                (tree / folder).mkdir(parents=True)
                for number, size in enumerate([0, 1, 300, 70_000] * 10 + [(9 << 20) + 1]):
                    (tree / folder / f"{number}.bin").write_bytes(chance.randbytes(size))
                self.juicefs(source, "sync", f"{tree}/", f"jfs://{VOLUME}/")
                created = source.run("backup", "create", location, "--incremental")
            assert created["parent"] and created["totals"]["bytes"] < 11 << 20, created
        with self.cluster(3) as target:
            target.run("backup", "restore", location)
            # The volume's settings name the cluster that has its blocks.
            self.juicefs(target, "config", "META", "--bucket", target.placement, "--force", "--yes")
            self.juicefs(target, "fsck", "META")
            self.juicefs(target, "sync", f"jfs://{VOLUME}/", f"{copy}/")
        assert digests(copy) == digests(tree)


def digests(root: pathlib.Path) -> dict[pathlib.Path, str]:
    files = root.rglob("*.bin")
    return {it.relative_to(root): hashlib.sha256(it.read_bytes()).hexdigest() for it in files}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    for program in ["esker", "weed", "juicefs"]:
        parser.add_argument(program)
    parser.add_argument("--short", dest="stride", action="store_const", const=5, default=1)
    parser.add_argument("--only", default="", help="only the tests whose names contain this")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="esker-s3-") as folder:
        root = pathlib.Path(folder)
        for name, command in [
            ("certs", ["create-ca"]),
            ("certs", ["create-node", HOST]),
            ("other-certs", ["create-ca"]),
        ]:
            words = [arguments.esker, "cert", *command, "--certs-dir", root / name]
            subprocess.run(words, env=environment(), capture_output=True, check=True)
        with seaweed(arguments.weed, root / "seaweed", root / "certs") as server:
            tests = Tests(arguments, root, server)
            chosen = [
                test
                for test in [
                    tests.a_chain_is_restored_verified_and_pruned,
                    tests.https_needs_a_trusted_authority,
                    tests.wrong_credentials_and_a_missing_bucket_are_named,
                    tests.a_missing_or_altered_object_is_named,
                    tests.throttling_is_waited_out_and_a_failure_is_resumed,
                    tests.a_backup_is_killed_at_every_request_and_resumed,
                    tests.a_restore_is_killed_at_every_request_and_resumed,
                    tests.a_juicefs_volume_is_restored_and_passes_fsck,
                ]
                if arguments.only in test.__name__
            ]
            assert chosen, f"no test has `{arguments.only}` in its name"
            with tests.cluster() as source:
                tests.fill(source)
                for test in chosen:
                    began = time.monotonic()
                    test(source)
                    print(f"ok  {test.__name__} ({time.monotonic() - began:.0f} s)", flush=True)


if __name__ == "__main__":
    main()

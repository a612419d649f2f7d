"""A cluster with TLS, as curl and OpenSSL see it, and with certificates that OpenSSL has issued."""

import json
import pathlib
import socket
import subprocess
from typing import Any

import pytest

from launcher import NODES, SecureCluster, eventually

TIMEOUT_SECONDS = 60

ROLE_TABLE = """\
"db.example" = "node"
ops = "admin"
billing = { role = "client", prefix = "billing/" }
old = "admin"
"""


@pytest.fixture
def cluster(launch: Any) -> Any:
    cluster = launch(SecureCluster)
    cluster.cert("create-client", "app", "--role", "client")
    cluster.cert("create-client", "watch", "--role", "monitor")
    cluster.start(*range(NODES))
    return cluster


def run(*command: str, stdin: str = "", cwd: pathlib.Path | None = None) -> tuple[int, str]:
    """The exit status of a command, and all that it prints."""
    done = subprocess.run(
        command,
        input=stdin,
        cwd=cwd,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        errors="replace",
        timeout=TIMEOUT_SECONDS,
        check=False,
    )
    return done.returncode, done.stdout


def curl(cluster: SecureCluster, name: str, path: str, *flags: str) -> tuple[str, str]:
    """The HTTP version with the status, and the body. Without a `name` there is no certificate."""
    ca, certificate, key = cluster.files(name)
    identity = ["--cert", certificate, "--key", key] if name else []
    command = ["curl", "-sS", "--noproxy", "*", "-w", r"\n%{http_version} %{http_code}"]
    url = f"https://{cluster.addresses[0]}{path}"
    body, _, status = run(*command, "--cacert", ca, *identity, *flags, url)[1].rpartition("\n")
    return status, body


def is_logged(cluster: SecureCluster, text: str) -> None:
    eventually(f"a node logs `{text}`", lambda: text in cluster.logs())


def is_audited(cluster: SecureCluster, name: str) -> None:
    eventually(f"{name} is audited", lambda: f'"{name}"' in cluster.audit())


def test_curl_is_served_according_to_its_role(cluster: SecureCluster) -> None:
    for version, flags in [("2", []), ("1.1", ["--http1.1"]), ("2", ["--tls-max", "1.2"])]:
        status, body = curl(cluster, "watch", "/metrics", *flags)
        assert status == f"{version} 200" and "esker_build_info" in body, (flags, status, body)
    members = json.loads(curl(cluster, "watch", "/pd/api/v1/members")[1])["members"]
    assert all(member["client_urls"][0].startswith("https://") for member in members), members

    change = ["/pd/api/v1/config", "--data", '{"leader-schedule-limit": 3}']
    for name, code in [("watch", 403), ("app", 403), ("admin", 200)]:
        status, body = curl(cluster, name, *change)
        assert status == f"2 {code}", (name, status, body)
        is_audited(cluster, name)

    assert curl(cluster, "", "/healthz")[0].endswith(" 000")
    is_logged(cluster, "no certificate")
    _, plain = run("curl", "-sS", "--noproxy", "*", f"http://{cluster.addresses[0]}/status")
    assert "TLS" in plain and "store_id" not in plain, plain


def test_openssl_verifies_the_node_and_the_revocations(cluster: SecureCluster) -> None:
    ca, certificate, key = cluster.files("watch")
    connect = ["openssl", "s_client", "-connect", cluster.addresses[0], "-ign_eof", "-CAfile", ca]
    connect += ["-verify_return_error", "-x509_strict", "-cert", certificate, "-key", key]
    request = "GET /version HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n"
    host, port = cluster.addresses[0].split(":")
    # A handshake that never ends delays nobody.
    with socket.create_connection((host, int(port))) as silent:
        silent.sendall(b"\x16\x03\x01")
        for version in ["1.2", "1.3"]:
            flags = [f"-tls{version.replace('.', '_')}", "-alpn", "http/1.1", "-verify_ip", host]
            _, output = run(*connect, *flags, stdin=request)
            for text in [f"TLSv{version}", "Verification: OK", "protocol: http/1.1", "200 OK"]:
                assert text in output, f"no `{text}` in\n{output}"
    for flags in [["-verify_hostname", "other.example"], ["-tls1_1", "-cipher", "ALL:@SECLEVEL=0"]]:
        status, output = run(*connect, *flags, stdin=request)
        assert status != 0 and "200 OK" not in output, output

    cluster.cert("revoke", "watch")
    verify = ["openssl", "verify", "-x509_strict", "-crl_check", "-CAfile", ca]
    verify += ["-CRLfile", str(cluster.certs / "ca.crl")]
    assert run(*verify, cluster.files("admin")[1])[0] == 0
    assert "certificate revoked" in run(*verify, certificate)[1]
    eventually("it is refused", lambda: "200 OK" not in run(*connect, stdin=request)[1])
    is_logged(cluster, "revoked")


def issue_with_openssl(cluster: SecureCluster) -> None:
    """A root, an intermediate CA, and certificates that state no role, with RSA and EC keys."""
    folder = cluster.certs

    def openssl(line: str) -> None:
        status, output = run("openssl", *line.split(), cwd=folder)
        assert status == 0, output

    def issue(stem: str, name: str, issuer: str, key: str, extensions: str) -> None:
        openssl(f"req -new -nodes -newkey {key} -subj /CN={name} -keyout {stem}.key -out request")
        (folder / "extensions").write_text(extensions)
        sign = f"x509 -req -in request -CA {issuer}.crt -CAkey {issuer}.key -CAcreateserial"
        openssl(f"{sign} -days 1 -out {stem}.crt" + (" -extfile extensions" if extensions else ""))
        if issuer != "ca":
            with open(folder / f"{stem}.crt", "a") as chain:
                chain.write((folder / f"{issuer}.crt").read_text())

    rsa, ec = "rsa:2048", "ec -pkeyopt ec_paramgen_curve:P-256"
    client = "extendedKeyUsage=clientAuth"
    node = "subjectAltName=DNS:db.example,IP:127.0.0.1\nextendedKeyUsage=serverAuth,clientAuth"
    openssl(f"req -x509 -nodes -newkey {rsa} -subj /CN=root -days 2 -keyout ca.key -out ca.crt")
    issue("middle", "middle", "ca", ec, "basicConstraints=critical,CA:true\nkeyUsage=keyCertSign")
    issue("node", "db", "middle", rsa, node)
    issue("client.admin", "ops", "ca", ec, client)
    issue("client.billing", "billing", "middle", ec, client)
    issue("client.unlisted", "ops2", "ca", ec, client)
    issue("client.old", "old", "ca", ec, "")
    # The older forms of keys: PKCS#1 and SEC1.
    for stem in ["node", "client.admin"]:
        openssl(f"pkey -in {stem}.key -traditional -out converted")
        (folder / "converted").replace(folder / f"{stem}.key")
    (folder / "roles.toml").write_text(ROLE_TABLE)


def test_certificates_of_another_ca_are_accepted(launch: Any) -> None:
    cluster = launch(SecureCluster, issue=False)

    def esker(name: str, *words: str) -> tuple[int, str]:
        flags = ["--certs-dir", str(cluster.certs), "--user", name]
        return run(cluster.esker, *words, *flags, "--placement", cluster.placement)

    issue_with_openssl(cluster)
    cluster.start(*range(NODES))
    assert esker("billing", "kv", "put", "billing/a", "1")[0] == 0
    status, output = esker("billing", "kv", "put", "other", "1")
    assert status == 1 and "denied: billing " in output, output

    assert curl(cluster, "unlisted", "/status")[0].endswith(" 000")
    is_logged(cluster, "has no role")
    (cluster.certs / "roles.toml").write_text(ROLE_TABLE + 'ops2 = "monitor"\n')
    eventually("the table reloads", lambda: curl(cluster, "unlisted", "/status")[0] == "2 200")

    # OpenSSL before 3.2 writes version 1 where there are no extensions.
    if "Version: 1" in run("openssl", "x509", "-text", "-in", cluster.files("old")[1])[1]:
        assert curl(cluster, "old", "/status")[0].endswith(" 000")
        is_logged(cluster, "version 1")
        assert "version 1" in esker("old", "status")[1]

    # `esker cert` signs and revokes with that CA, too.
    cluster.cert("create-client", "late", "--role", "monitor")
    assert curl(cluster, "late", "/status")[0] == "2 200"
    cluster.cert("revoke", "unlisted")
    eventually("it is refused", lambda: curl(cluster, "unlisted", "/status")[0].endswith(" 000"))
    _, listed = run(cluster.esker, "cert", "list", "--json", "--certs-dir", str(cluster.certs))
    found = {row["name"]: (row["role"], row["state"]) for row in json.loads(listed)}
    assert found["db"] == ("node", "expires soon") and found["ops2"][1] == "revoked", found

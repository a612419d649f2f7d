"""The cluster of `cluster.py` with mutual TLS. Its own commands are those of an administrator."""

import pathlib
import subprocess
from typing import Any

from cluster import Cluster


class SecureCluster(Cluster):  # type: ignore[misc]
    """Its folder `certs` has a CA, the nodes' certificate and the client `admin`, unless `issue`
    is false: then the caller provides them before the start."""

    def __init__(self, esker: str, settings: str = "", issue: bool = True) -> None:
        super().__init__(esker, settings + 'certs-dir = "certs"\n')
        self.certs: pathlib.Path = self.root / "certs"
        self.certs.mkdir()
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

    def ask(self, *words: str) -> Any:
        return super().ask(*words, "--certs-dir", str(self.certs), "--user", "admin")

    def logs(self) -> str:
        """What all nodes have logged."""
        return "".join(log.read_text() for log in self.root.glob("node*.log"))

    def audit(self) -> str:
        """The audit logs of all nodes."""
        return "".join(log.read_text() for log in self.root.glob("node*/audit.log"))

"""Runs JuiceFS's commands on a volume whose metadata and blocks are both in Esker."""

import dataclasses
import hashlib
import pathlib
import re
import subprocess

from launcher import environment


def digests(root: pathlib.Path) -> dict[pathlib.Path, str]:
    """The SHA-256 of each file below `root`."""
    files = (path for path in root.rglob("*") if path.is_file())
    return {it.relative_to(root): hashlib.sha256(it.read_bytes()).hexdigest() for it in files}


@dataclasses.dataclass
class Volume:
    juicefs: str
    home: pathlib.Path
    name: str
    placement: str
    timeout_seconds: int
    # Follows both addresses, to name a client's certificate.
    query: str = ""

    @property
    def metadata(self) -> str:
        return f"tikv://{self.placement}/{self.name}{self.query}"

    def attempt(self, *words: str) -> subprocess.CompletedProcess[str]:
        variables = {
            # `jfs://NAME` finds its metadata in the variable of that name.
            self.name: self.metadata,
            "HOME": str(self.home),
            # `gc` leaves out objects younger than this, and takes every raw value for new.
            "JFS_GC_SKIPPEDTIME": "-3600",
        }
        return subprocess.run(
            [self.juicefs, "--no-agent", "--no-color", *words],
            env=environment(**variables),
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            errors="replace",
            timeout=self.timeout_seconds,
            check=False,
        )

    def run(self, *words: str) -> str:
        """The output of a command, which must succeed."""
        done = self.attempt(*words)
        assert done.returncode == 0, f"{words}: {done.returncode}\n{done.stdout[-4000:]}"
        return done.stdout

    def format(self, *flags: str) -> None:
        storage = ["--storage", "tikv", "--bucket", self.placement + self.query]
        self.run("format", *storage, *flags, self.metadata, self.name)

    def copy_in(self, source: pathlib.Path) -> None:
        self.run("sync", f"{source}/", f"jfs://{self.name}/")

    def copy_out(self, target: pathlib.Path) -> None:
        self.run("sync", f"jfs://{self.name}/", f"{target}/")

    def gc(self, *flags: str) -> tuple[int, int, int]:
        """The numbers of scanned, of valid and of leaked blocks."""
        output = self.run("gc", *flags, self.metadata)
        counts = re.search(r"scanned (\d+) objects, (\d+) valid.* (\d+) leaked", output)
        assert counts, output
        return int(counts[1]), int(counts[2]), int(counts[3])

"""Prints the licences of everything that the `esker` binary links statically.

Crates that ship the same text share one copy of it. The search is recursive, because the `-sys`
crates keep the licences of RocksDB, jemalloc, LZ4 and Zstandard beside those sources.
"""

import json
import os
import re
import subprocess
import sys
from collections import defaultdict
from pathlib import Path

LICENSE_FILE = re.compile(r"licen[cs]e|copying|copyright|notice", re.IGNORECASE)
# Directories of vendored sources that are not compiled into the binary.
NOT_LINKED = {"contrib", "examples", "programs", "snappy", "tests"}
HEADING = """\
Esker's binary contains these crates. Where a crate or its vendored sources offer a choice of
licences, as RocksDB and Zstandard do, Esker uses the permissive one.

It may also contain GCC's libstdc++, under the GPL, version 3, with the GCC Runtime Library
Exception, which puts no condition on this binary.

"""


def output_of(*command: str) -> str:
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout


def main() -> None:
    cargo = os.environ.get("CARGO", "cargo")
    host = output_of("rustc", "--print", "host-tuple").strip()
    tree = output_of(
        cargo,
        "tree",
        "--locked",
        "--package=esker",
        "--edges=normal,no-proc-macro",
        "--prefix=none",
    )
    linked = {" ".join(line.split()[:2]) for line in tree.splitlines()}
    metadata = output_of(
        cargo, "metadata", "--locked", "--format-version=1", f"--filter-platform={host}"
    )

    crates = []
    origins: defaultdict[str, list[str]] = defaultdict(list)
    for package in json.loads(metadata)["packages"]:
        crate = f"{package['name']} v{package['version']}"
        if crate not in linked or package["source"] is None:
            continue
        crates.append(f"{crate}: {package['license']}")
        sources = Path(package["manifest_path"]).parent
        for path in sorted(sources.rglob("*")):
            name = path.relative_to(sources)
            if LICENSE_FILE.match(path.name) and path.is_file() and not NOT_LINKED & {*name.parts}:
                text = path.read_text(encoding="utf-8", errors="replace").strip()
                origins[text].append(f"{crate}, {name}")

    sections = [HEADING + "\n".join(crates)]
    sections += ["\n".join(files) + "\n\n" + text for text, files in origins.items()]
    sys.stdout.buffer.write(f"\n\n{'=' * 80}\n\n".join(sections).encode() + b"\n")


if __name__ == "__main__":
    main()

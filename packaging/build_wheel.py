"""Builds a Python wheel that carries the `esker` binary, its manual pages and its completions.

    build_wheel.py PREFIX VERSION OUTPUT_DIR

PREFIX is the tree that build.sh stages. The wheel has no Python code: pip copies the binary into
the environment's `bin` and the rest into its `share`.
"""

import base64
import hashlib
import os
import platform
import re
import stat
import subprocess
import sys
import time
import zipfile
from pathlib import Path

Version = tuple[int, ...]

# manylinux tags by their glibc, oldest first, with the newest libstdc++ symbols that each promises.
MANYLINUX: dict[Version, dict[str, Version]] = {
    (2, 28): {"GLIBCXX": (3, 4, 24), "CXXABI": (1, 3, 11)},
    (2, 31): {"GLIBCXX": (3, 4, 28), "CXXABI": (1, 3, 12)},
    (2, 34): {"GLIBCXX": (3, 4, 29), "CXXABI": (1, 3, 13)},
    (2, 35): {"GLIBCXX": (3, 4, 30), "CXXABI": (1, 3, 13)},
    (2, 39): {"GLIBCXX": (3, 4, 33), "CXXABI": (1, 3, 15)},
}
# The shared libraries that every manylinux system has, as far as Esker may link them.
SYSTEM_LIBRARY = re.compile(r"ld-linux|lib(c|m|dl|rt|pthread|gcc_s|stdc\+\+)\.so")
# A ZIP file has no earlier time than 1980.
MIN_ZIP_TIME_SECONDS = 315_532_800

METADATA = """\
Metadata-Version: 2.4
Name: esker
Version: {version}
Summary: A sharded, replicated key-value store that speaks TiKV's protocol
License-Expression: Apache-2.0
License-File: LICENSE
License-File: THIRD-PARTY-LICENSES
Description-Content-Type: text/markdown

{readme}"""

WHEEL = """\
Wheel-Version: 1.0
Generator: esker
Root-Is-Purelib: false
Tag: {tag}
"""


def platform_tag(binary: Path) -> str:
    """Returns the oldest manylinux tag that `binary` satisfies, or plain `linux` if none fits."""
    elf = subprocess.run(
        ["readelf", "--wide", "--dynamic", "--version-info", binary],
        check=True,
        stdout=subprocess.PIPE,
        text=True,
        env={**os.environ, "LC_ALL": "C"},
    ).stdout
    libraries = re.findall(r"\(NEEDED\).*\[(.*)\]", elf)
    symbols = [
        (family, tuple(map(int, version.split("."))))
        for family, version in re.findall(r"Name: (GLIBC|GLIBCXX|CXXABI)_([\d.]+)", elf)
    ]
    if "libc.so.6" in libraries and all(map(SYSTEM_LIBRARY.match, libraries)):
        for glibc, cxx in MANYLINUX.items():
            newest = {"GLIBC": glibc, **cxx}
            if all(version <= newest[family] for family, version in symbols):
                return f"manylinux_{glibc[0]}_{glibc[1]}_{platform.machine()}"
    return f"linux_{platform.machine()}"


def record_line(name: str, content: bytes) -> str:
    digest = base64.urlsafe_b64encode(hashlib.sha256(content).digest()).rstrip(b"=").decode()
    return f"{name},sha256={digest},{len(content)}\n"


def build(prefix: Path, version: str, output: Path) -> None:
    binary, doc = prefix / "bin/esker", prefix / "share/doc/esker"
    tag = f"py3-none-{platform_tag(binary)}"
    data, info = f"esker-{version}.data", f"esker-{version}.dist-info"

    executable = f"{data}/scripts/esker"
    files = {executable: binary.read_bytes()}
    for path in sorted((prefix / "share").rglob("*")):
        if path.is_file() and doc not in path.parents:
            files[f"{data}/data/{path.relative_to(prefix)}"] = path.read_bytes()
    for name in ("LICENSE", "THIRD-PARTY-LICENSES"):
        files[f"{info}/licenses/{name}"] = (doc / name).read_bytes()
    readme = (doc / "README.md").read_text(encoding="utf-8")
    files[f"{info}/METADATA"] = METADATA.format(version=version, readme=readme).encode()
    files[f"{info}/WHEEL"] = WHEEL.format(tag=tag).encode()
    record = "".join(record_line(name, content) for name, content in files.items())
    files[f"{info}/RECORD"] = f"{record}{info}/RECORD,,\n".encode()

    modified = time.gmtime(max(int(os.environ["SOURCE_DATE_EPOCH"]), MIN_ZIP_TIME_SECONDS))
    with zipfile.ZipFile(output / f"esker-{version}-{tag}.whl", "w") as wheel:
        for name, content in files.items():
            entry = zipfile.ZipInfo(name, modified[:6])
            entry.external_attr = (stat.S_IFREG | (0o755 if name == executable else 0o644)) << 16
            wheel.writestr(entry, content, zipfile.ZIP_DEFLATED)


if __name__ == "__main__":
    if len(sys.argv) != 4:
        sys.exit(__doc__)
    build(Path(sys.argv[1]), sys.argv[2], Path(sys.argv[3]))

"""Installs the published clients, and compiles the programs that use them, outside the clone.

A missing toolchain or a failed download raises `Unavailable`, which the suite reports as skipped.
A program that does not compile is a failure.
"""

import functools
import pathlib
import re
import shutil
import subprocess

HERE = pathlib.Path(__file__).resolve().parent


class Unavailable(Exception):
    """A client cannot be installed on this machine."""


def fetch(command: list[str], directory: pathlib.Path) -> str:
    """Runs a command that downloads, and returns its output."""
    if not shutil.which(command[0]):
        raise Unavailable(f"`{command[0]}` is not installed")
    done = subprocess.run(command, cwd=directory, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        reason = (done.stderr.strip() or done.stdout.strip())[-1000:]
        raise Unavailable(f"`{' '.join(command)}` failed: {reason}")
    return done.stdout


@functools.cache
def go_tests(cache: pathlib.Path, modfile: str, tags: str) -> pathlib.Path:
    """The test binary of `go/`, with the client version that `modfile` names."""
    source, binary = HERE / "go", cache / f"{modfile}.test"
    fetch(["go", "mod", "download", f"-modfile={modfile}"], source)
    flags = [f"-modfile={modfile}", f"-tags={tags}"]
    subprocess.run(["go", "vet", *flags], cwd=source, check=True)
    subprocess.run(["go", "test", *flags, "-c", "-o", binary], cwd=source, check=True)
    return binary


def go_ycsb(cache: pathlib.Path) -> tuple[pathlib.Path, pathlib.Path]:
    """The program go-ycsb, and the directory of its workload files.

    Its `main` package imports twenty database bindings. The imports of all but TiKV's and etcd's
    are dropped, which saves most of the compilation. Nothing else is changed.
    """
    build = cache / "go-ycsb"
    shutil.copytree(HERE / "go-ycsb", build, dirs_exist_ok=True)
    fetch(["go", "mod", "download"], build)
    listing = ["go", "list", "-m", "-f", "{{.Dir}}", "github.com/pingcap/go-ycsb"]
    module = pathlib.Path(fetch(listing, build).strip())
    other_bindings = re.compile(r'\t_ "github.com/pingcap/go-ycsb/db/(?!tikv"|etcd").*\n')
    for file in (module / "cmd/go-ycsb").glob("*.go"):
        (build / file.name).write_text(other_bindings.sub("", file.read_text()))
    subprocess.run(["go", "build", "-o", "go-ycsb"], cwd=build, check=True)
    return build / "go-ycsb", module / "workloads"


@functools.cache
def java(cache: pathlib.Path) -> list[str]:
    """The command that starts the program in `java/`."""
    build = cache / "java"
    shutil.rmtree(build, ignore_errors=True)
    shutil.copytree(HERE / "java", build)
    fetch(["javac", "-version"], build)
    fetch(["mvn", "-q", "-B", "dependency:resolve"], build)
    subprocess.run(["mvn", "-q", "-B", "package"], cwd=build, check=True)
    options = build / "jvm.options"
    flags = options.read_text().split() if options.exists() else []
    return ["java", *flags, "-cp", f"{build}/target/classes:{build}/target/lib/*", "Main"]


def python() -> pathlib.Path:
    """An interpreter that has the Python clients."""
    return pathlib.Path(fetch([str(HERE / "../../scripts/python-client.sh")], HERE).strip())

"""Has a real Prometheus scrape a cluster of five processes, with the shipped rules and board.

Every node's metrics must pass `promtool check metrics`, and every query of the board must return
data. Then a full disk, a killed store and lost quorums must each fire alerts that were silent
before. Only the rules' `for` is shortened.
"""

import json
import math
import os
import re
import subprocess
import time
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Callable
from pathlib import Path
from typing import Any

import install
from launcher import Cluster

SHIPPED = Path(__file__).resolve().parents[3] / "packaging/monitoring"
TIMEOUT_SECONDS = 120
POLL_SECONDS = 0.25

# Stores can lose their quorum while placement keeps its own. The first three nodes are members.
# Node 2 has both roles, and is the one that survives.
MEMBERS = 3
STORES = [2, 3, 4]
NODES = 5
SMALL_DISK_NODE = 3
SETTINGS = "memory-mib = 512\nreserve-space-mib = 64\n"
# Less than the reserve.
FULL_DISK_FREE_BYTES = 32 << 20

VARIABLES = {"$job": "esker", "$instance": ".*", "$__rate_interval": "1m"}
# Loopback only, whatever proxy the environment names.
HTTP = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def get(address: str, path: str) -> tuple[int, str]:
    """The status and the body; status 0 without a response."""
    try:
        with HTTP.open(f"http://{address}{path}", timeout=TIMEOUT_SECONDS) as response:
            return response.status, response.read().decode()
    except urllib.error.HTTPError as error:
        return error.code, error.read().decode()
    except OSError as error:
        return 0, str(error)


def eventually(what: str, missing: Callable[[], object]) -> None:
    """Waits until `missing` returns nothing."""
    began = time.monotonic()
    while found := missing():
        assert time.monotonic() - began < TIMEOUT_SECONDS, f"{what}: still missing {found}"
        time.sleep(POLL_SECONDS)
    print(f"monitoring: {what} ({time.monotonic() - began:.0f} s)", flush=True)


class Deployment(Cluster):
    """The nodes and Prometheus."""

    def __init__(self, esker: str) -> None:
        super().__init__(esker, SETTINGS, NODES, MEMBERS)
        self.prometheus = self.reserve()[1]
        self.small_disk = self.root / "small"

    def start_all(self) -> None:
        self.small_disk.mkdir()
        mount = ["mount", "-t", "tmpfs", "-o", "size=300m", "tmpfs", str(self.small_disk)]
        if subprocess.run(mount, check=False).returncode != 0:
            install.unavailable("this user cannot mount the tmpfs that the test fills")
        self.callback(subprocess.run, ["umount", "-l", str(self.small_disk)], check=False)
        self.data_dirs[SMALL_DISK_NODE] = self.small_disk / "node"
        self.flags = [[] if node in STORES else ["--roles", "placement"] for node in range(NODES)]
        self.launch(*range(NODES))
        self.start_prometheus()

    def start_prometheus(self) -> None:
        rules = re.sub(r"for: \d+m", "for: 2s", (SHIPPED / "alerts.yml").read_text())
        (self.root / "alerts.yml").write_text(rules)
        config = {
            "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
            "rule_files": ["alerts.yml"],
            "scrape_configs": [
                {"job_name": "esker", "static_configs": [{"targets": self.addresses}]}
            ],
        }
        (self.root / "prometheus.yml").write_text(json.dumps(config))
        command = ["prometheus", f"--config.file={self.root}/prometheus.yml"]
        command += [f"--storage.tsdb.path={self.root}/tsdb"]
        self.spawn("prometheus", *command, f"--web.listen-address={self.prometheus}")

    def api(self, path: str) -> Any:
        status, body = get(self.prometheus, f"/api/v1/{path}")
        assert status == 200, f"{path}: {body}"
        return json.loads(body)["data"]

    def query(self, expression: str) -> list[float]:
        """The values that are numbers."""
        found = self.api("query?" + urllib.parse.urlencode({"query": expression}))["result"]
        return [value for one in found if math.isfinite(value := float(one["value"][1]))]

    def firing(self) -> set[str]:
        alerts = self.api("alerts")["alerts"]
        return {alert["labels"]["alertname"] for alert in alerts if alert["state"] == "firing"}

    def expect_alerts(self, fault: str, inject: Callable[[], object], alerts: set[str]) -> None:
        eventually(f"before {fault}, its alerts are silent", lambda: alerts & self.firing())
        inject()
        eventually(f"{fault} fires {', '.join(sorted(alerts))}", lambda: alerts - self.firing())

    def fill_disk(self) -> None:
        space = os.statvfs(self.small_disk)
        with open(self.small_disk / "filler", "wb") as filler:
            length = space.f_bavail * space.f_frsize - FULL_DISK_FREE_BYTES
            os.posix_fallocate(filler.fileno(), 0, length)


def check_metrics(address: str) -> None:
    status, text = get(address, "/metrics")
    assert status == 200, text
    subprocess.run(["promtool", "check", "metrics"], input=text.encode(), check=True)
    # A rule about a misspelt metric would be valid, and silent for ever.
    declared = set(re.findall(r"^# TYPE (\S+)", text, re.MULTILINE))
    used = re.findall(r"\b(?:esker|process)_\w+", (SHIPPED / "alerts.yml").read_text())
    unknown = {name.removesuffix("_bucket") for name in used} - declared
    assert not unknown, f"the rules use unknown metrics: {unknown}"


def board_queries() -> list[str]:
    board = json.loads((SHIPPED / "grafana.json").read_text())
    queries = [target["expr"] for panel in board["panels"] for target in panel.get("targets", [])]
    assert queries, "the board has no queries"
    return [re.sub(r"\$\w+", lambda name: VARIABLES[name[0]], query) for query in queries]


def test_the_board_has_data_and_each_fault_fires_its_alerts(launch: Any) -> None:
    install.prometheus()
    subprocess.run(["promtool", "check", "rules", SHIPPED / "alerts.yml"], check=True)
    it: Deployment = launch(Deployment)
    it.start_all()
    eventually(
        "all nodes are ready",
        lambda: [found for at in it.addresses if (found := get(at, "/readyz"))[0] != 200],
    )
    eventually("Prometheus is ready", lambda: get(it.prometheus, "/-/ready")[0] != 200)
    eventually("all nodes are scraped", lambda: it.query("sum(up)") != [NODES])
    eventually(
        "all regions have three replicas",
        lambda: it.query("esker_cluster_regions_under_replicated") != [0],
    )
    for mode in ["raw", "txn"]:
        load = f"--mode {mode} --workload a --records 200 --operations 400 --threads 4"
        it.run("ycsb", "all", *load.split())
    for address in it.addresses:
        check_metrics(address)
    queries = board_queries()
    eventually(
        f"all {len(queries)} queries of the board return data",
        lambda: [query for query in queries if not it.query(query)],
    )

    it.expect_alerts("a full disk", it.fill_disk, {"EskerDiskFull"})
    (it.small_disk / "filler").unlink()
    eventually("free space ends the alert", lambda: "EskerDiskFull" in it.firing())
    it.expect_alerts(
        "a killed store",
        lambda: it.kill(4),
        {"EskerNodeDown", "EskerStoreDown", "EskerRegionsUnderReplicated"},
    )
    it.expect_alerts(
        "the loss of the regions' quorum",
        lambda: it.kill(3),
        {"EskerRegionsUnavailable", "EskerRegionsWithoutLeader"},
    )
    it.expect_alerts(
        "the loss of placement's quorum", lambda: it.kill(0, 1), {"EskerPlacementNoLeader"}
    )

    survivor = it.addresses[2]
    probes = [get(survivor, path)[0] for path in ["/healthz", "/readyz", "/version"]]
    assert probes == [200, 503, 200], probes
    check_metrics(survivor)
    it.expect_alerts("the loss of all nodes", lambda: it.kill(2), {"EskerClusterDown"})
    rules = [rule for group in it.api("rules")["groups"] for rule in group["rules"]]
    assert all(rule["health"] == "ok" for rule in rules), rules

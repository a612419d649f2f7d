"""Runs one of this folder's Go tests, and starts the nodes that it asks for.

The Go test finds a server of `control.py` in ESKER_CONTROL. A list in a query has one item a line.

    /launch?system=esker|etcd&count=N[&advertise=LIST][&join=LIST][&flags=LIST]
                     starts nodes, does not wait for them, and describes each
    /kill?node=ID    kills a node, and fails if it had ended by itself
    /start?node=ID   starts a killed node, and returns its process id
    /address         returns a free address
"""

import pathlib
import shlex
import signal
import subprocess
from typing import Any

import pytest

import control
import install
from launcher import Cluster, EtcdCluster, Servers, environment

HERE = pathlib.Path(__file__).parent


class Nodes:
    def __init__(self, launch: Any) -> None:
        self.make = launch
        # By id: the group of a node, and its number there.
        self.nodes: list[tuple[Servers, int]] = []

    def launch(
        self, system: str, count: str, advertise: str = "", join: str = "", flags: str = ""
    ) -> list[dict[str, object]]:
        numbers, advertised = range(int(count)), advertise.splitlines()
        if system == "etcd":
            group = self.make(EtcdCluster, install.etcd(), nodes=len(numbers))
            group.advertised, peers = advertised or group.peers, group.peers
        else:
            group = self.make(Cluster, nodes=len(numbers))
            peers = group.addresses
            group.join = ",".join(join.splitlines() or advertised or peers)
            group.flags = [[*flags.splitlines(), "--advertise", it] for it in advertised or peers]
        group.launch(*numbers)
        first_id = len(self.nodes)
        self.nodes += [(group, number) for number in numbers]
        return [
            {
                "ID": first_id + number,
                "Address": group.addresses[number],
                "Peer": peers[number],
                "Log": str(group.log(number)),
                "PID": group.processes[number].pid,
            }
            for number in numbers
        ]

    def kill(self, node: str) -> None:
        group, number = self.nodes[int(node)]
        process = group.processes[number]
        group.kill(number)
        assert process.returncode == -signal.SIGKILL, f"it ended by itself: {process.returncode}"

    def start(self, node: str) -> int:
        group, number = self.nodes[int(node)]
        group.launch(number)
        return group.processes[number].pid

    def address(self) -> str:
        return self.nodes[0][0].reserve()[1]


def run(launch: Any, esker: str, config: pytest.Config, name: str, *flags: str) -> None:
    command = [install.go_tests(HERE), f"-test.run=^{name}$", "-test.v", "-test.timeout=0"]
    command += [f"-test.short={config.getoption('--short')}", f"-esker={esker}"]
    command += [f"-etcdctl={install.etcdctl()}", *flags, *shlex.split(config.option.go_flags)]
    nodes = Nodes(launch)
    routes: control.Routes = {
        "/launch": nodes.launch,
        "/kill": nodes.kill,
        "/start": nodes.start,
        "/address": nodes.address,
    }
    with control.serve(routes) as url:
        subprocess.run(command, env=environment(ESKER_CONTROL=url), check=True)

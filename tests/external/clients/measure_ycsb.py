"""Prints the throughput of go-ycsb beside `esker ycsb`, and of Esker beside etcd. Run it with -s."""

from typing import Any

import install
import ycsb
from launcher import NODES, Cluster, EtcdCluster

RECORDS = 10_000


def started(cluster: Cluster) -> Cluster:
    cluster.start(*range(NODES))
    return cluster


def test_puts_and_reads_beside_etcd(launch: Any) -> None:
    benchmark = ycsb.Benchmark(*install.go_ycsb(), RECORDS)
    etcd = launch(EtcdCluster, install.etcd())
    etcd.launch(*range(NODES))
    benchmark.compare_headline(started(launch()), etcd)


def test_all_workloads_beside_esker_ycsb(launch: Any) -> None:
    ycsb.Benchmark(*install.go_ycsb(), RECORDS).compare(lambda: started(launch()))

"""SurrealDB, as it is, on a cluster that is killed and started again.

What is asked of it is in `surreal/src`.
"""

import subprocess

import install
from launcher import MAX_WAIT_SECONDS, NODES, eventually

# Regions are so small that they split by themselves.
SETTINGS = "region-mib = 1\nregion-max-mib = 1\n"

# The memcomparable form of `client/m`: the transactions of `client.rs` have keys on both sides.
BOUND = r"client/m\xff" + r"\x00" * 8 + r"\xf7"


def test_a_database_outlasts_a_kill_of_all_nodes(launch):
    program = install.surreal()
    with launch(settings=SETTINGS) as cluster:

        def step(name):
            subprocess.run([program, cluster.addresses[0], name], check=True, timeout=MAX_WAIT_SECONDS)

        cluster.start(*range(NODES))
        first = str(cluster.regions()[0]["id"])
        assert cluster.ask("region", "split", first, "--key", BOUND)
        before = len(cluster.regions())
        step("statements")
        # The cuts lie in the table `line`, and so between `account` and `receipt`.
        eventually("regions split", lambda: len(cluster.regions()) > before)
        step("concurrent")
        cluster.kill(*range(NODES))
        cluster.start(*range(NODES))
        step("reread")
        # It comes last, because SurrealDB begins only on a cluster without keys.
        step("client")

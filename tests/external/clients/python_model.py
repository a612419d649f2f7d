"""The Python clients agree with a dictionary while regions split and merge and a store is killed.

Run by `test_clients.py`. `python.py` has the edge cases of keys and scans, on a playground.
"""

import functools
import os
import random
import sys
import time
import urllib.request
from collections.abc import Callable
from typing import TypeVar

import tikv
import tikv_client

PLACEMENT = os.environ["ESKER_PLACEMENT"].split(",")
KEYS = 60
STEPS_PER_FAULT = 10
RETRY_TIMEOUT_SECONDS = 120
RETRY_INTERVAL_SECONDS = 0.1

T = TypeVar("T")
Pairs = dict[bytes, bytes]


def key_of(prefix: bytes, number: int) -> bytes:
    return b"%s%02d" % (prefix, number)


def fault(route: str) -> None:
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    opener.open(f"{os.environ['ESKER_CONTROL']}/{route}", data=b"").close()


def retry(call: Callable[[], T]) -> T:
    """Repeats an idempotent call. These clients pass the errors of a failover to the caller."""
    deadline = time.monotonic() + RETRY_TIMEOUT_SECONDS
    while True:
        try:
            return call()
        except Exception:  # tikv-client raises nothing more specific.
            if time.monotonic() > deadline:
                raise
            time.sleep(RETRY_INTERVAL_SECONDS)


class PurePython:
    """The package tikv-python."""

    prefix, split_options = b"pure/", ""

    def __init__(self) -> None:
        self.client = tikv.RawClient(PLACEMENT)

    def write(self, puts: Pairs, delete: bytes) -> None:
        self.client.put_many(puts)
        self.client.delete(delete)

    def get(self, keys: list[bytes]) -> Pairs:
        return dict(self.client.get_many(keys))

    def scan(self, lower: bytes, upper: bytes) -> list[tuple[bytes, bytes]]:
        return list(self.client.scan(lower, upper))


class Raw:
    """Raw keys of the package tikv-client."""

    prefix, split_options = b"raw/", ""

    def __init__(self) -> None:
        self.client = tikv_client.RawClient.connect(PLACEMENT)

    def write(self, puts: Pairs, delete: bytes) -> None:
        self.client.batch_put(puts)
        self.client.delete(delete)

    def get(self, keys: list[bytes]) -> Pairs:
        return dict(self.client.batch_get(keys))

    def scan(self, lower: bytes, upper: bytes) -> list[tuple[bytes, bytes]]:
        # A scan does not refresh the client's region cache. A get does, for its key's region alone.
        self.get([key_of(self.prefix, number) for number in range(KEYS)])
        return list(self.client.scan(lower, upper, KEYS))


class Transactions:
    """Transactions of the package tikv-client, optimistic and pessimistic in turns."""

    prefix, split_options = b"txn/", "&encode=1"

    def __init__(self) -> None:
        self.client = tikv_client.TransactionClient.connect(PLACEMENT)
        self.pessimistic = False

    def write(self, puts: Pairs, delete: bytes) -> None:
        self.pessimistic = not self.pessimistic
        transaction = self.client.begin(pessimistic=self.pessimistic)
        try:
            for key, value in puts.items():
                transaction.put(key, value)
            transaction.delete(delete)
        except Exception:
            # The client panics when an active transaction is dropped.
            transaction.rollback()
            raise
        transaction.commit()

    def get(self, keys: list[bytes]) -> Pairs:
        snapshot = self.client.snapshot(self.client.current_timestamp(), pessimistic=False)
        return dict(snapshot.batch_get(keys))

    def scan(self, lower: bytes, upper: bytes) -> list[tuple[bytes, bytes]]:
        snapshot = self.client.snapshot(self.client.current_timestamp(), pessimistic=False)
        return list(snapshot.scan(lower, upper, KEYS))


Client = PurePython | Raw | Transactions


def check_scan(client: Client, model: Pairs, lower: bytes, upper: bytes) -> None:
    scanned = retry(functools.partial(client.scan, lower, upper))
    expected = sorted(pair for pair in model.items() if lower <= pair[0] < upper)
    assert scanned == expected, (lower, upper, scanned, expected)


def step(client: Client, model: Pairs, chance: random.Random) -> None:
    def keys(count: int) -> list[bytes]:
        return [key_of(client.prefix, number) for number in chance.sample(range(KEYS), count)]

    deleted, *written = keys(4)
    puts = {key: chance.randbytes(chance.randrange(1, 40)) for key in written}
    retry(functools.partial(client.write, puts, deleted))
    model |= puts
    model.pop(deleted, None)

    wanted = keys(10)
    found = retry(functools.partial(client.get, wanted))
    assert found == {key: model[key] for key in wanted if key in model}, (wanted, found, model)

    check_scan(client, model, *sorted(keys(2)))


def main() -> None:
    chance = random.Random(1)
    clients: list[Client] = [PurePython(), Raw(), Transactions()]
    models: list[Pairs] = [{} for _ in clients]
    splits = [f"split?key={(one.prefix + b'30').hex()}{one.split_options}" for one in clients]
    for route in [*splits, "transfer-leaders", "kill-store", "restart", "merge"]:
        fault(route)
        began = time.monotonic()
        for client, model in zip(clients, models, strict=True):
            # First, while the client's cache still has the regions of before the fault.
            check_scan(client, model, key_of(client.prefix, 0), key_of(client.prefix, KEYS))
            for _ in range(STEPS_PER_FAULT):
                step(client, model, chance)
        print(f"  after {route}: all agree with the model ({time.monotonic() - began:.1f} s)")


if __name__ == "__main__":
    main()
    # A thread of tikv-client may still be inside the last call's callback. If the interpreter shuts
    # down meanwhile, that thread frees Python objects without the GIL, and the process crashes.
    sys.stdout.flush()
    os._exit(0)

"""Measures a blue/green upgrade that carries a large table, and verifies every balance.

    python tests/bench/bench_succession.py [--entries N] [--rate N] [--switches N] [--broker ADDR]

Version 1 of `apps/ledger.py` reads an opening balance for each account, and that input is deleted.
Payments then arrive at a steady rate. Version 2 starts with ``upgrade_from=`` and copies the table,
and ``onceflow upgrade cutover`` and ``rollback`` are run in turn. Each version has one worker.

The *pause* of a switch is the longest time in which a read_committed consumer receives nothing from
one of the output partitions, from the start of the command until two seconds after the other
version has written to all of them.

Each payment must have exactly one receipt with the right balance. Version 2 is active at the end,
after one more cutover if necessary, and its changelog must have the right balance of every account.
"""

from __future__ import annotations

import argparse
import os
import random
import statistics
import subprocess
import sys
import tempfile
import threading
import time
import uuid
from array import array
from bisect import bisect_left
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack, closing
from itertools import pairwise
from operator import ne
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient

from bench.load import SEED, fill
from bench.places import TESTS, RunFailed
from bench.process import ContestantProcess
from bench.topics import PARTITIONS, WARNINGS, drop_topics, ends_of, make_topics, read_columns
from onceflow.localkafka import LocalKafka

APP = "bench.apps.ledger:app"
ONCEFLOW = str(Path(sys.executable).with_name("onceflow"))

BUSY_ACCOUNTS = 1_000
"""Half of the payments go to these accounts, so each version reads what the other one wrote."""

STEP_S_MAX = 900.0
SETTLE_S = 2.0
TICK_S = 0.005


def opening_cents(account: int) -> int:
    return 1_000 + account % 99_991


class Payments(threading.Thread):
    """Sends payments at a steady rate, and computes the balances that must result."""

    def __init__(self, bootstrap: str, topic: str, entries: int, rate: int) -> None:
        super().__init__(daemon=True)
        config = {"linger.ms": 2, "enable.idempotence": True, "max.in.flight": 1}
        config |= {"partitioner": "murmur2_random", "log_level": WARNINGS}
        self._producer = Producer({"bootstrap.servers": bootstrap, **config})
        self._topic = topic
        self._rate = rate
        self._is_stopped = False
        self.balances = array("q", map(opening_cents, range(entries)))
        self.receipts: list[tuple[int, int, int]] = []
        """The expected receipts: account, number of the payment, balance."""

    def run(self) -> None:
        chance, began_s, entries = random.Random(SEED), time.monotonic(), len(self.balances)
        while not self._is_stopped:
            for number in range(len(self.receipts), int((time.monotonic() - began_s) * self._rate)):
                account = chance.randrange(entries if number % 2 else min(entries, BUSY_ACCOUNTS))
                cents = chance.randrange(1, 100)
                self.balances[account] += cents
                self.receipts.append((account, number, self.balances[account]))
                self._producer.produce(self._topic, b"%d %d" % (number, cents), b"%d" % account)
            self._producer.poll(0)
            time.sleep(TICK_S)
        self._producer.flush()

    def stop(self) -> None:
        self._is_stopped = True
        self.join()


class Receipts(threading.Thread):
    """Reads the committed output, and records when each partition delivered some."""

    def __init__(self, bootstrap: str, topic: str) -> None:
        super().__init__(daemon=True)
        config = {"group.id": f"{topic}-reader", "enable.auto.commit": False}
        config |= {"isolation.level": "read_committed", "fetch.wait.max.ms": 10}
        self._consumer = Consumer({"bootstrap.servers": bootstrap, **config})
        self._consumer.assign([TopicPartition(topic, each, 0) for each in range(PARTITIONS)])
        self._is_stopped = False
        self._arrivals_s: list[list[float]] = [[] for _ in range(PARTITIONS)]
        self._versions = [0] * PARTITIONS
        self.received: list[tuple[int, int, int]] = []

    def run(self) -> None:
        while not self._is_stopped:
            for message in self._consumer.consume(1_000, 0.01):
                if message.error() is None:
                    version, number, balance = map(int, message.value().split())
                    self._arrivals_s[message.partition()].append(time.monotonic())
                    self._versions[message.partition()] = version
                    self.received.append((int(message.key()), number, balance))
        self._consumer.close()

    def stop(self) -> None:
        self._is_stopped = True
        self.join()

    def are_from(self, version: int) -> bool:
        """Return whether the latest receipt of every partition is from a version."""
        return set(self._versions) == {version}

    def have_ended(self) -> bool:
        """Return whether no partition has delivered a receipt for several seconds."""
        return time.monotonic() - max(each[-1] for each in self._arrivals_s) > 2 * SETTLE_S

    def pause_s(self, since_s: float) -> float:
        """Return the longest time without a receipt in one partition, from a moment until now."""
        now_s = time.monotonic()
        recent = [[since_s, *at[bisect_left(at, since_s) :], now_s] for at in self._arrivals_s]
        return max(later - earlier for each in recent for earlier, later in pairwise(each))


class Ledger:
    """The topics, workers and commands of both versions."""

    def __init__(self, bootstrap: str, undo: ExitStack) -> None:
        self.name = f"ledger-{uuid.uuid4().hex[:8]}"
        self.changelog = f"{self.name}-v2-balances-changelog"
        self._bootstrap = bootstrap
        self._undo = undo
        self._folder = Path(undo.enter_context(tempfile.TemporaryDirectory(prefix="upgrade-")))
        self._workers: list[ContestantProcess] = []
        config = {"group.id": self.name, "enable.auto.commit": False, "log_level": WARNINGS}
        self._offsets = Consumer({"bootstrap.servers": bootstrap, **config})
        undo.enter_context(closing(self._offsets))
        undo.callback(drop_topics, bootstrap, self.name)
        topics = ("openings", "payments", "receipts")
        make_topics(bootstrap, [f"{self.name}-{each}" for each in topics])

    def start(self, version: int) -> None:
        """Start the worker of a version, and wait until it has its partitions."""
        folder = self._folder / f"version-{version}"
        folder.mkdir()
        worker = ContestantProcess([ONCEFLOW, "worker", APP], self._environ(version), folder)
        self._workers.append(self._undo.enter_context(worker))
        self.wait(f"version {version} to start", lambda: "task_running" in worker.log())

    def open_accounts(self, entries: int) -> None:
        """Have version 1 store an opening balance for each account, and delete that input."""
        topic = f"{self.name}-openings"

        def opening(account: int) -> dict[str, bytes]:
            return {"key": b"%d" % account, "value": b"%d" % opening_cents(account)}

        def committed() -> list[TopicPartition]:
            return self._offsets.committed(self._partitions(topic), timeout=STEP_S_MAX)

        fill(self._bootstrap, topic, entries, opening)
        self.wait("the accounts", lambda: sum(each.offset for each in committed()) >= entries)
        admin = AdminClient({"bootstrap.servers": self._bootstrap, "log_level": WARNINGS})
        ends = [TopicPartition(topic, each.partition, each.offset) for each in committed()]
        deleted = sum(each.result().low_watermark for each in admin.delete_records(ends).values())
        if deleted != entries:
            raise RunFailed(f"only {deleted:,} of {entries:,} input records were deleted")

    def copied(self) -> int:
        """Return how many offsets are committed in the changelog of version 2."""
        return sum(ends_of(self._offsets, self._partitions(self.changelog)).values())

    def switch(self, version: int, receipts: Receipts) -> float:
        """Make a version active; return how long the output paused."""
        began_s = time.monotonic()
        verb = "cutover" if version == 2 else "rollback"
        done = subprocess.run(
            [ONCEFLOW, "upgrade", verb, APP, "--execute"],
            env={**os.environ, **self._environ(2)},
            cwd=self._folder,
            capture_output=True,
            text=True,
            check=False,
        )
        if done.returncode:
            raise self._failure(f"{verb} exited with {done.returncode}:\n{done.stderr}")
        self.wait(f"output of version {version}", lambda: receipts.are_from(version))
        time.sleep(SETTLE_S)
        pause_s = receipts.pause_s(began_s)
        print(f"{verb}: output paused for {pause_s:.2f} s", flush=True)
        return pause_s

    def wait(self, subject: str, is_reached: Callable[[], bool]) -> None:
        deadline_s = time.monotonic() + STEP_S_MAX
        while not is_reached():
            if time.monotonic() > deadline_s or not all(each.alive() for each in self._workers):
                raise self._failure(f"a worker exited or time ran out while waiting for {subject}")
            time.sleep(0.2)

    def _failure(self, reason: str) -> RunFailed:
        return RunFailed("\n\n".join([reason, *(each.log_tail() for each in self._workers)]))

    def _partitions(self, topic: str) -> list[TopicPartition]:
        return [TopicPartition(topic, number) for number in range(PARTITIONS)]

    def _environ(self, version: int) -> dict[str, str]:
        return {
            "PYTHONPATH": str(TESTS),
            "BENCH_GROUP": self.name,
            "BENCH_VERSION": str(version),
            "BENCH_BROKER": f"onceflow://{self._bootstrap}",
        }


def wrong_balances(bootstrap: str, changelog: str, expected: array[int]) -> int:
    """Return for how many accounts the last record in a changelog is missing or wrong."""
    found = array("q", [0]) * len(expected)
    for accounts, balances in read_columns(bootstrap, changelog):
        for account, balance in zip(accounts, balances, strict=True):
            found[int(account)] = int(balance or 0)
    return sum(map(ne, found, expected))


def measure(bootstrap: str, options: argparse.Namespace, undo: ExitStack) -> bool:
    """Run the upgrade and print its figures; return whether all results are right."""
    ledger, entries = Ledger(bootstrap, undo), options.entries
    ledger.start(1)
    began_s = time.monotonic()
    ledger.open_accounts(entries)
    print(f"{entries:,} entries loaded in {time.monotonic() - began_s:.0f} s; input deleted")
    payments = Payments(bootstrap, f"{ledger.name}-payments", entries, options.rate)
    receipts = Receipts(bootstrap, f"{ledger.name}-receipts")
    for thread in (payments, receipts):
        thread.start()
        undo.callback(thread.stop)
    ledger.wait("output of version 1", lambda: receipts.are_from(1))
    began_s = time.monotonic()
    ledger.start(2)
    ledger.wait("the copy", lambda: ledger.copied() >= entries)
    print(
        f"copied in {time.monotonic() - began_s:.1f} s, including the start of the worker; "
        f"longest pause meanwhile: {receipts.pause_s(began_s):.2f} s",
        flush=True,
    )
    pauses_s = [ledger.switch(2 - number % 2, receipts) for number in range(options.switches)]
    if not receipts.are_from(2):
        ledger.switch(2, receipts)
    payments.stop()
    ledger.wait("the last receipts", receipts.have_ended)
    expected, received = Counter(payments.receipts), Counter(receipts.received)
    missing, extra = (expected - received).total(), (received - expected).total()
    wrong = wrong_balances(bootstrap, ledger.changelog, payments.balances)
    print(f"{expected.total():,} payments: {missing} receipts missing, {extra} wrong or duplicated")
    print(f"{entries:,} final balances: {wrong} missing or wrong")
    if missing or extra or wrong:
        return False
    print(
        f"pause in {len(pauses_s)} switches at {options.rate:,} events/s: "
        f"median {statistics.median(pauses_s):.2f} s, longest {max(pauses_s):.2f} s"
    )
    return True


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--entries", type=int, default=10_000_000, help="accounts in the table")
    parser.add_argument("--rate", type=int, default=2_000, help="payments per second")
    parser.add_argument("--switches", type=int, default=10, help="cutovers and rollbacks")
    parser.add_argument("--broker", help="HOST:PORT of a running broker; default: start one")
    options = parser.parse_args()
    with ExitStack() as undo:
        bootstrap = options.broker or undo.enter_context(LocalKafka()).bootstrap
        return 0 if measure(bootstrap, options, undo) else 1


if __name__ == "__main__":
    sys.exit(main())

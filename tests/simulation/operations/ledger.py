"""The oracle: each payment counts once in the balances, in the output and in every sink.

It knows the payments that were sent, and reads what the application's consumers can read. After a
reset or a restore, it discards only the results that the command has announced as repeated.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterable
from typing import NamedTuple

from onceflow.simulation.simulation import Simulation
from simulation.operations.design import Design
from simulation.operations.wallet import INPUT, OUTPUT, Surroundings

ACCOUNTS = [f"account-{n}" for n in range(8)]


class ViolationError(Exception):
    """The seed has failed. The arguments are the kind of the problem, and its details."""


def require(condition: object, kind: str, *details: object) -> None:
    if not condition:
        raise ViolationError(kind, " ".join(map(str, details)))


class Books(NamedTuple):
    """What a consumer has done to the output, apart from reading it.

    Attributes:
        discarded: The partition and offset of each entry that it has discarded.
        corrections: The amounts by which imports have changed the balances.
    """

    discarded: frozenset[tuple[int, int]] = frozenset()
    corrections: tuple[tuple[str, int], ...] = ()


class Ledger:
    """Sends the payments, and checks the entries that the application reports for them.

    Attributes:
        payments: All payments, by their numbers.
        booked: The numbers of the payments that have an entry which was not discarded.
        balances: The right balances after these payments.
    """

    def __init__(self, simulation: Simulation, design: Design, surroundings: Surroundings) -> None:
        self._kafka, self._design, self._databases = (
            simulation.kafka,
            design,
            surroundings.databases,
        )
        self._random = simulation.scheduler.get_random("payments")
        self.payments: list[dict] = []
        self.books, self.booked, self.balances = Books(), set[int](), Counter[str]()
        self._entries_read = 0

    def pay(self, count: int, payment_format: int = 0) -> None:
        """Send a payment to each of ``count`` accounts."""
        self.pay_each(self._random.sample(ACCOUNTS, count), payment_format)

    def pay_each(self, accounts: list[str], payment_format: int = 0) -> None:
        for account in accounts:
            number, cents = len(self.payments), self._random.randrange(1, 1_000_000)
            payment = {"number": number, "account": account, "cents": cents}
            self.payments.append(payment := payment | {"format": payment_format})
            key = f"terminal-{number}" if self._design.has_group_by else account
            self._kafka.append(INPUT, key.encode(), json.dumps(payment).encode())

    def check_new_entries(self) -> None:
        for record in self._kafka.records(OUTPUT)[self._entries_read :]:
            self._entries_read += 1
            entry = json.loads(record.value)
            right = self._book(entry["number"])
            require(entry["balance"] == right, "wrong balance", record.key, entry, "is not", right)

    def _book(self, number: int) -> int:
        payment = self.payments[number]
        require(number not in self.booked, "payment counted twice", payment)
        self.booked.add(number)
        self.balances[payment["account"]] += payment["cents"]
        return self.balances[payment["account"]]

    def correct(self, amounts: dict[str, int]) -> None:
        self.books = self.books._replace(corrections=(*self.books.corrections, *amounts.items()))
        self.balances.update(amounts)

    def rewind(self, books: Books, repeated: Iterable[tuple[int, range]], sinks: list[str]) -> None:
        """Go back to earlier books, and discard the entries that a command will repeat.

        Args:
            repeated: The announced offsets, for partitions of the output.
            sinks: The sinks for which the command has announced repeated rows.
        """
        self.check_new_entries()
        places = {(partition, offset) for partition, offsets in repeated for offset in offsets}
        self.books = books._replace(discarded=books.discarded | places)
        before, self.booked, self.balances = self.booked, set(), Counter()
        for account, cents in books.corrections:
            self.balances[account] += cents
        for record in self._kafka.records(OUTPUT):
            if (record.partition, record.offset) not in self.books.discarded:
                self._book(json.loads(record.value)["number"])
        is_announced = before <= self.booked or all(
            name in " ".join(sinks) for name in self._databases
        )
        require(is_announced, "repeated rows were not announced", sinks)

    def find_unbooked(self) -> set[int]:
        self.check_new_entries()
        return {*range(len(self.payments))} - self.booked

    def find_dead_lettered(self) -> set[int]:
        """Return the payments that are in a dead-letter queue, and have no entry."""
        queues = [each for each in self._kafka.topics() if each.endswith("-dead-letter")]
        return self._read_numbers(queues) & self.find_unbooked()

    def find_pending(self) -> set[int]:
        """Return the payments that wait in a pending topic or a repartition topic."""
        topics = [each for each in self._kafka.topics() if each.endswith("-repartition")]
        return (self._read_numbers(topics) & self.find_unbooked()) - self.find_dead_lettered()

    def _read_numbers(self, topics: list[str]) -> set[int]:
        values = [record.value for each in topics for record in self._kafka.records(each)]
        return {json.loads(each)["number"] for each in values if each and b'"cents"' in each}

    def count_undelivered(self, sink: str) -> int:
        database = self._databases.get(sink)
        return 0 if database is None else len(self._kafka.records(OUTPUT)) - len(database.rows)

    def check_rows(self, *, is_complete: bool) -> None:
        """Require one row for each entry, also if both are discarded later."""
        entries = Counter(_to_pair(json.loads(e.value)) for e in self._kafka.records(OUTPUT))
        for name, database in self._databases.items():
            rows = Counter(map(_to_pair, database.rows))
            require(rows <= entries, "row without an entry", name, rows - entries)
            require(rows == entries or not is_complete, "row lost", name, entries - rows)

    def check_payments_have_one_row(self) -> None:
        for name, database in self._databases.items():
            counts = Counter(each["number"] for each in database.rows)
            repeated = [number for number, count in counts.items() if count > 1]
            require(not repeated, "rows repeated without consent", name, repeated)

    def check_table(self, changelog: str) -> None:
        """Require that the changelog has each balance, and has it in only one partition."""
        last = {(each.partition, each.key): each.value for each in self._kafka.records(changelog)}
        found = sorted((json.loads(key), json.loads(e)) for (_, key), e in last.items() if e)
        require(found == sorted(self.balances.items()), "wrong table", found, self.balances)


def _to_pair(entry: dict) -> tuple[int, int]:
    return entry["number"], entry["balance"]

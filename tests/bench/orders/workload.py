"""The input of the orders application, and the results that it must produce.

By default, there is one order per millisecond of event time, and half of the orders are paid within
four seconds. Orders and payments are keyed by customer.
"""

from __future__ import annotations

import random
import time
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field

from bench.load import SEED, START_MS
from bench.topics import PARTITIONS

STAGES = ("totals", "sales", "visits", "paid")
MODEL_STAGES = ("decimals", "pydantic")
"""Running totals in a model with a Decimal and a datetime. The whole application has neither."""
COUNTED_STAGES = ("counter", "dicts")
"""Variants of ``totals`` that only ``make counts`` runs: a number, and a dict that is changed."""

WINDOW_MS, WINDOW_GRACE_MS = 60_000, 120_000
GAP_MS, SESSION_GRACE_MS = 30_000, 5_000
PAID_SHARE = 0.5

MAX_PORTION_ORDERS = 100_000
"""A portion spans less event time than the grace period of the window and of the join. No record
is then late, in whatever order an engine reads the partitions."""

CLOSING_KEY, CLOSING_KEYS_PER_PARTITION, CLOSING_DELAY_MS = b"end", 32, 600_000
"""Records with these keys, in every partition and long after the last order, close all windows."""

ORDER = b'{"order":"%s","customer":"%s","product":"%s","cents":%d}'
PAYMENT = b'{"order":"%s","cents":%d}'
SPENDING = b'{"amount":"%d.%02d","last_at":"%d-%02d-%02dT%02d:%02d:%02dZ"}'

Record = tuple[bytes, bytes, int]
"""The key, value and timestamp of an input record."""

Result = tuple[bytes, bytes]
"""The key and value of an output record."""


@dataclass(frozen=True)
class Shape:
    """The number of keys and partitions of an input, and its timing."""

    customers: int = 20_000
    products: int = 1_000
    partitions: int = PARTITIONS
    order_interval_ms: int = 1
    max_payment_delay_ms: int = 4_000
    watermark_lag_ms: int = 2_000
    """How far the last order of a partition may be behind the last order of all partitions."""


@dataclass
class Portion:
    """Consecutive input records, and the results of each stage that they make due."""

    orders: list[Record] = field(default_factory=list)
    payments: list[Record] = field(default_factory=list)
    results: dict[str, list[Result]] = field(
        default_factory=lambda: {stage: [] for stage in STAGES + MODEL_STAGES + COUNTED_STAGES}
    )


class OrderGenerator:
    """Draws a seeded input in portions, and computes its results without any engine."""

    def __init__(self, shape: Shape, start_ms: int = START_MS) -> None:
        self._shape = shape
        self._random = random.Random(SEED).random
        self._start_ms = self._now_ms = start_ms
        self._totals: dict[bytes, tuple[int, int]] = {}
        self._sales: defaultdict[int, Counter[bytes]] = defaultdict(Counter)
        # The first timestamp, last timestamp and count by customer, least recently extended first.
        self._sessions: OrderedDict[bytes, tuple[int, int, int]] = OrderedDict()
        self._ended_sessions: list[tuple[int, Result]] = []
        self._payments: defaultdict[int, list[tuple[bytes, bytes, int]]] = defaultdict(list)

    @property
    def now_ms(self) -> int:
        """The event time at which the next portion begins."""
        return self._now_ms

    def draw_portion(self, length_ms: int) -> Portion:
        """Return the orders and payments of the next period of event time."""
        portion = Portion()
        for _ in range(length_ms):
            if not self._now_ms % self._shape.order_interval_ms:
                self._add_order(portion)
            self._add_payments(portion)
            self._now_ms += 1
        self._close_windows(portion, self._now_ms - self._shape.watermark_lag_ms)
        return portion

    def draw_closing_portion(self) -> Portion:
        """Return the outstanding payments, and records that close all windows."""
        portion = Portion()
        while self._payments:
            self._add_payments(portion)
            self._now_ms += 1
        at_ms = self._now_ms + CLOSING_DELAY_MS
        for number in range(CLOSING_KEYS_PER_PARTITION * self._shape.partitions):
            key = b"%s%d" % (CLOSING_KEY, number)
            portion.orders.append((key, ORDER % (key, key, key, 0), at_ms))
            portion.payments.append((key, PAYMENT % (b"none", 0), at_ms))
        self._close_windows(portion, at_ms)
        return portion

    def _add_order(self, portion: Portion) -> None:
        draw, at_ms = self._random, self._now_ms
        order = b"o%d" % (at_ms - self._start_ms)
        customer = b"c%d" % (draw() * self._shape.customers)
        product = b"p%d" % (draw() * self._shape.products)
        cents = 100 + int(draw() * 8_900)
        portion.orders.append((customer, ORDER % (order, customer, product, cents), at_ms))
        if draw() < PAID_SHARE:
            paid_at_ms = at_ms + 1 + int(draw() * self._shape.max_payment_delay_ms)
            self._payments[paid_at_ms].append((customer, order, cents))

        count, total_cents = self._totals.get(customer, (0, 0))
        total = self._totals[customer] = (count + 1, total_cents + cents)
        portion.results["totals"].append((customer, b'{"orders":%d,"cents":%d}' % total))
        portion.results["counter"].append((customer, b"%d" % total[0]))
        portion.results["dicts"].append(portion.results["totals"][-1])
        spending = (customer, SPENDING % (*divmod(total[1], 100), *time.gmtime(at_ms // 1000)[:6]))
        for stage in MODEL_STAGES:
            portion.results[stage].append(spending)
        self._sales[at_ms - at_ms % WINDOW_MS][product] += cents
        self._extend_session(customer, at_ms)

    def _add_payments(self, portion: Portion) -> None:
        for customer, order, cents in self._payments.pop(self._now_ms, ()):
            portion.payments.append((customer, PAYMENT % (order, cents), self._now_ms))
            portion.results["paid"].append((order, b"%d" % cents))

    def _extend_session(self, customer: bytes, at_ms: int) -> None:
        if customer in self._sessions and at_ms - self._sessions[customer][1] > GAP_MS:
            self._end_session(customer)
        first_ms, _, count = self._sessions.pop(customer, (at_ms, at_ms, 0))
        self._sessions[customer] = (first_ms, at_ms, count + 1)

    def _end_session(self, customer: bytes) -> None:
        first_ms, last_ms, count = self._sessions.pop(customer)
        result = (b"%s@%d" % (customer, first_ms), b"%d" % count)
        self._ended_sessions.append((last_ms + GAP_MS + SESSION_GRACE_MS, result))

    def _close_windows(self, portion: Portion, watermark_ms: int) -> None:
        for start_ms in [*self._sales]:
            if start_ms + WINDOW_MS + WINDOW_GRACE_MS < watermark_ms:
                portion.results["sales"] += [
                    (b"%s@%d" % (product, start_ms), b"%d" % cents)
                    for product, cents in self._sales.pop(start_ms).items()
                ]
        while self._sessions:
            customer, (_, last_ms, _) = next(iter(self._sessions.items()))
            if last_ms + GAP_MS >= watermark_ms:
                break
            self._end_session(customer)
        ended = self._ended_sessions
        portion.results["visits"] += [result for due_ms, result in ended if due_ms < watermark_ms]
        self._ended_sessions = [each for each in ended if each[0] >= watermark_ms]


class ResultLedger:
    """Matches the results of one stage with the expected results, whichever arrives first."""

    def __init__(self) -> None:
        self.missing: set[Result] = set()
        self.unexpected: Counter[Result] = Counter()
        """Results that are wrong, duplicated, or not yet expected."""
        self.received = 0

    def expect(self, results: Iterable[Result]) -> None:
        """Add results that are due. No two expected results are equal."""
        self.missing.update(results)
        early = self.missing.intersection(self.unexpected)
        self.missing -= early
        self.unexpected -= Counter(early)

    def receive(self, results: Iterable[Result]) -> None:
        """Add committed results. Those of the closing records are ignored."""
        for key, value in results:
            if key.startswith(CLOSING_KEY):
                continue
            self.received += 1
            result = (key, value.replace(b" ", b""))
            if result in self.missing:
                self.missing.remove(result)
            else:
                self.unexpected[result] += 1

    @property
    def wrong(self) -> int:
        """The number of missing and unexpected results."""
        return len(self.missing) + self.unexpected.total()

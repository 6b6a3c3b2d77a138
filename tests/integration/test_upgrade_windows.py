"""A new version changes window sizes, and shortens the grace period and session gap. Each order is
in one result.

The orders are historical, and none arrives during the cutover. One of them fails before the
cutover.
"""

from __future__ import annotations

import json
import time
from collections import Counter, defaultdict

import pytest

from harness.waiting import until
from harness.workers.app_workers import READ_S, Program

pytestmark = pytest.mark.kafka

SOURCE = """
    import os, onceflow

    is_new, place = os.environ["APP"].endswith("-v2"), os.environ["PLACE"]
    app = onceflow.App(os.environ["APP"], broker=os.environ["BROKER"], topic_partitions=1)
    orders, paid = (
        app.topic(place + name, key_type=str, value_type=int, partitions=1)
        for name in ("-orders", "-paid")
    )
    results = app.topic(place + "-results", value_serializer="json", partitions=1)

    def table(name):
        async def close(key, numbers):
            await results.send(value=[name, *key[1], numbers])

        return app.Table(name, default=list, on_window_close=close)

    tables = (
        table("longer").tumbling(600 if is_new else 300, grace=0),
        table("shorter").tumbling(300 if is_new else 600, grace=0),
        table("less_grace").tumbling(300, grace=10 if is_new else 120),
        table("less_gap").session(gap=30 if is_new else 90, grace=0, merge=lambda a, b: a + b),
    )

    @app.agent(orders, on_error="dead_letter")
    async def count(stream):
        async for number in stream:
            if number == int(os.environ["REFUSED"]):
                raise ValueError("nobody takes this order")
            for each in tables:
                each["all"] += [number]
            await results.send(value=["orders", 0, 0, [number]])

    @app.agent(app.join(orders, paid, within=(0, 20 if is_new else 60), how="left"))
    async def pair(stream):
        async for number, payment in stream:
            await results.send(value=["pairs", 0, 0, [number]])
"""
BEGIN_S = 1_766_232_000
"""When the first order came, a multiple of 600."""

REFUSED = 20
"""An order that nobody takes."""


def time_of(number):
    """When an order comes: in tens of seconds, with pauses of one minute and of more."""
    return BEGIN_S + number * 10 + number // 12 * 60 + number // 36 * 200


SWITCH = next(each for each in range(100, 200) if time_of(each) % 600 < 100) + 3
"""The first order behind the switch. Windows of both sizes have ended just before."""

END = 300


class Versions:
    """The two versions, and what they sent."""

    def __init__(self, directory, bootstrap, place):
        self.place = place
        self.program = Program(directory, SOURCE, bootstrap=bootstrap, app_id=place)

    def start(self, app_id, **environ):
        environ |= {"PLACE": self.place, "REFUSED": str(REFUSED)}
        worker = self.program.start(app_id, APP=app_id, **environ)
        worker.wait_ready()
        return worker

    def send(self, begin, end):
        """Send orders, of which most are paid ten seconds later, and wait until all are taken."""
        for name, after_s, numbers in (
            ("orders", 0, range(begin, end)),
            ("paid", 10, [n for n in range(begin, end) if n % 3]),
        ):
            rows = [(b"%d" % n, b"%d" % n, 0, (time_of(n) + after_s) * 1000) for n in numbers]
            self.program.send(f"{self.place}-{name}", rows)
        until(lambda: len(self.numbers()["orders"]) >= end - 1, self.program.tails)

    def numbers(self):
        """The orders in all results, by kind."""
        found = defaultdict(list)
        for _, _, value in self.program.read(f"{self.place}-results"):
            kind, _, _, numbers = json.loads(value)
            found[kind] += numbers
        return found


@pytest.fixture
def versions(tmp_path, kafka, unique):
    made = Versions(tmp_path, kafka.bootstrap, unique("windows"))
    yield made
    made.program.stop_all()


def test_each_order_is_in_one_result_although_window_size_and_grace_change(versions):
    old = versions.start(versions.place)
    versions.send(0, SWITCH)
    new = versions.start(f"{versions.place}-v2", ONCEFLOW_AFTER=versions.place)
    environ = {"APP": f"{versions.place}-v2", "PLACE": versions.place}
    with pytest.raises(AssertionError, match="session windows of less_gap close earlier"):
        versions.program.command("upgrade", "cutover", "--execute", **environ)
    versions.program.command("upgrade", "cutover", "--execute", "--accept", **environ)
    versions.send(SWITCH, END)
    for name in ("orders", "paid"):  # no pair: it ends all windows, and is in none of them
        last = (name.encode(), b"%d" % END, 0, (time_of(END) + 3_600) * 1000)
        versions.program.send(f"{versions.place}-{name}", [last])
    every = Counter(range(END))
    taken = every - Counter([REFUSED])
    wanted = {"longer": taken, "shorter": taken, "less_grace": taken, "pairs": every}

    def lacking():
        time.sleep(READ_S)  # reading all topics again is expensive
        found = versions.numbers()
        return {name: right - Counter(found[name]) for name, right in wanted.items()}

    until(lambda: not any(lacking().values()), lambda: str(lacking()))
    assert {old.stop(), new.stop()} == {0}
    found = versions.numbers()
    assert not any(Counter(found[name]) - right for name, right in wanted.items())

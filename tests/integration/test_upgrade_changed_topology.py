"""Upgrade and rollback to a version with different names, classes, windows and partition counts.

All orders are historical, and none arrives during a cutover, so the results are deterministic.
"""

from __future__ import annotations

import json
from collections import Counter

import pytest

from harness.waiting import until
from harness.workers.app_workers import Program

pytestmark = pytest.mark.kafka

SOURCE = """
    import os
    import faust, onceflow

    is_new, place = os.environ["APP"].endswith("-v2"), os.environ["PLACE"]
    app = onceflow.App(
        os.environ["APP"], broker=os.environ["BROKER"], topic_partitions=3 if is_new else 2
    )

    class Order(faust.Record):
        number: int
        country: str

    class Purchase(faust.Record):
        number: int
        country: str
        channel: str = "web"

    kind, name = (Purchase, "-purchases") if is_new else (Order, "-regrouped")
    orders = app.topic(place + "-orders", key_type=str, value_type=kind, partitions=1)
    regrouped = app.topic(place + name, key_type=str, value_type=kind)
    told = app.topic(place + "-told", value_serializer="json", partitions=1)

    async def tell(key, count):
        await told.send(value=[key[0], key[1][0], count])

    async def row(key, count):
        yield [key[0], key[1][0], count]

    totals = app.Table("sums" if is_new else "totals", default=int)
    visits = app.Table("stays" if is_new else "visits", default=int, on_window_close=tell)
    visits = visits.session(gap=10, grace=0, merge=lambda one, other: one + other)
    windows = app.Table("windows", default=int, on_window_close=row, sink=told)
    windows = windows.tumbling(40 if is_new else 20, grace=5 if is_new else 0)

    @app.agent(orders)
    async def regroup(stream):
        async for _ in stream.group_by(kind.country, topic=regrouped):
            pass

    @app.agent(regrouped)
    async def count(stream):
        async for country, order in stream.items():
            totals[country] += 1
            visits["visit " + country] += 1
            windows["window " + country] += 1
            await told.send(value=["total " + country, order.number, totals[country]])
"""
BEGIN_S = 1_766_232_000
"""When the first order came."""

ODD, SWITCH, BACK, END = 92, 122, 251, 400
"""After so many seconds with orders the versions change. Windows of both have ended just before.
At first only one of the old version has, which is half of one of the new version."""

BACK_CLOSED_S = BEGIN_S + 360
"""The beginning of the last window that the new version closes."""


def time_of(second):
    """When the orders of a second come: after each half a minute there are none for 20 s."""
    return BEGIN_S + second + second // 30 * 20


def orders(begin, end):
    """Number, country and time of the orders in these seconds, two in each."""
    return [(n, ("AT", "CH", "DE")[n % 3], time_of(n // 2)) for n in range(begin * 2, end * 2)]


def expected():
    """What has to be told, whichever version does it."""
    told, totals, windows, visits = [], Counter(), Counter(), {}
    for number, country, at_s in orders(0, END):
        totals[country] += 1
        told.append((f"total {country}", number, totals[country]))
        size_s = 40 if BEGIN_S + 200 <= at_s < BEGIN_S + 400 else 20
        windows[f"window {country}", at_s // size_s * size_s] += 1
        seen = visits.setdefault(country, [])
        if not seen or at_s - seen[-1][1] > 10:
            seen.append([at_s, at_s, 0])
        seen[-1][1:] = at_s, seen[-1][2] + 1
    told += [(*key, count) for key, count in windows.items()]
    return told + [
        (f"visit {name}", first, n) for name, seen in visits.items() for first, _, n in seen
    ]


class Versions:
    """The two versions, and the orders that they get."""

    def __init__(self, directory, bootstrap, place):
        self.place = place
        self.program = Program(directory, SOURCE, bootstrap=bootstrap, app_id=place)

    def start(self, app_id, **environ):
        """Start the worker of a version."""
        worker = self.program.start(app_id, APP=app_id, PLACE=self.place, **environ)
        worker.wait_ready()
        return worker

    def send(self, begin, end):
        """Send the orders of these seconds, and wait until they are counted."""
        rows = [
            (b"%d" % n, json.dumps({"number": n, "country": country}).encode(), 0, at_s * 1000)
            for n, country, at_s in orders(begin, end)
        ]
        self.program.send(f"{self.place}-orders", rows)
        until(lambda: len(self.told("total")) >= end * 2, self.program.tails)

    def told(self, kind=""):
        """What was told so far."""
        rows = [json.loads(value) for _, _, value in self.program.read(f"{self.place}-told")]
        return [(name, int(at), count) for name, at, count in rows if name.startswith(kind)]

    def has_closed(self, begin_s):
        """Return whether the windows that begin then were told, of each country."""
        return sum(at_s == begin_s for _, at_s, _ in self.told("window")) == 3

    def change(self, step):
        """Let the other version take over."""
        new = {"APP": f"{self.place}-v2", "PLACE": self.place}
        self.program.command("upgrade", step, "--execute", **new)


@pytest.fixture
def versions(tmp_path, kafka, unique):
    made = Versions(tmp_path, kafka.bootstrap, unique("changes"))
    yield made
    made.program.stop_all()


@pytest.mark.long
def test_a_version_with_other_names_and_partitions_takes_over_and_rolls_back(versions):
    old = versions.start(versions.place)
    versions.send(0, ODD)
    renamed = "sums=totals,stays=visits"
    new = versions.start(
        f"{versions.place}-v2", ONCEFLOW_AFTER=versions.place, ONCEFLOW_RENAMED=renamed
    )
    with pytest.raises(AssertionError, match=r"watermark is not advancing.* or with --now"):
        versions.change("cutover")
    versions.send(ODD, SWITCH)
    versions.change("cutover")
    versions.send(SWITCH, BACK)
    # What the new version has not closed by then, the old one closes, in windows of its own.
    until(lambda: versions.has_closed(BACK_CLOSED_S), versions.program.tails)
    versions.change("rollback")
    versions.send(BACK, END)
    last = json.dumps({"number": -1, "country": "end"}).encode()
    ends_ms = (time_of(END) + 100) * 1000
    versions.program.send(f"{versions.place}-orders", [(b"", last, 0, ends_ms)])
    wanted = sorted(expected())
    until(lambda: len(versions.told()) >= len(wanted) + 1, versions.program.tails)
    assert {old.stop(), new.stop()} == {0}
    found, right = Counter(row for row in versions.told() if row[1] >= 0), Counter(wanted)
    assert (right - found, found - right) == (Counter(), Counter())

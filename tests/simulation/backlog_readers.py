"""Agents and callbacks that read what event time deletes or closes, for `test_backlog_readers`."""

from __future__ import annotations

import json
from functools import partial

from simulation import outbox_recovery

HEADER = """
import operator, onceflow
app = onceflow.App("shop", topic_partitions=1)
a, b, c, between, out, late = [
    app.topic(name, key_type=str, value_serializer="json")
    for name in ("a", "b", "c", "between", "out", "late")
]
"""


class ProgramShop(outbox_recovery.Shop):
    def deploy(self, source):
        def make_app():
            exec(HEADER + source, names := {"__name__": "program", "down": self.down})
            return names["app"]

        for topic in ("a", "b", "c", "between", "out", "late"):
            self.kafka.create_topic(topic, 1)
        self.down, self.worker = [], self.simulation.add_worker(make_app)

    @property
    def now_s(self):
        return self.simulation.scheduler.wall_s

    def append(self, topic, at_s, value=0):
        self.kafka.append(topic, b"k", b"%d" % value, timestamp_ms=int(at_s * 1000))

    def expect(self, expected, topic="out"):
        self.simulation.wait_until(lambda: len(self.kafka.records(topic)) >= len(expected), 60)
        found = [json.loads(each.value) for each in self.kafka.records(topic)]
        assert found == expected, (found, self.events)
        assert not self.simulation.problems, self.simulation.problems


RATES = """
rates = app.Table("rates", history=2).follow(a)

async def convert(*_):
    try:
        await out.send(value=rates["k"].value())
    except onceflow.errors.HistoryGone:
        await out.send(value="gone")
{0}
@app.agent({1}, after=[rates], on_error="wait", retry_backoff_ms=3000)
async def read(stream):
    async for value in stream{2}:
        if down:
            raise ConnectionError
        {3}
"""
SECOND = """
@app.agent({}, after=[rates])
async def second(stream):
    async for _ in stream:
        await convert()
"""
SEND = 'await between.send(key="k", value=0)'
WINDOWS = 'table = app.Table("w", default=int, on_window_close=convert).tumbling(1, grace=9)'
RATE_READERS = {
    "agent": ("", "b", "", "await convert()"),
    "group_by": ("", "b", '.group_by(lambda _: "k", name="all")', "await convert()"),
    "send": (SECOND.format("between"), "b", "", SEND),
    "join": ("", "app.join(b, c, within=(0, 1), grace=60)", "", "await convert()"),
    "send_and_join": (
        SECOND.format("app.join(between, c, within=(0, 1), grace=60)"),
        "b",
        "",
        SEND,
    ),
    "callback": (WINDOWS, "b", "", 'table["k"] += 1'),
}


def history(reader, shop):
    """The history outlasts a reader's backlog, but not its silence."""
    shop.deploy(RATES.format(*reader))
    shop.start()
    shop.down.append(True)
    for rate in range(5):
        shop.append("a", shop.now_s - 0.1, rate)
        shop.append("b", shop.now_s)
        shop.append("c", shop.now_s)
        shop.sleep(3)
    shop.down.clear()
    for _ in range(12):
        shop.append("a", shop.now_s, 9)
        shop.sleep(1)
    shop.expect([*range(5)])
    store = shop.worker.runtime.app.tables["rates"].parts[0].store
    shop.wait(lambda: len([*store.scan("rates")]) == 2, 150)  # The last rate and the cutoff.


BILLS = """
bills = app.Table("bills", default=int)

async def bill(key, units):
    bills[key[0]] += units

async def roll_up(key, units):
    totals[key[0]] += units

def table(name, callback=bill):
    return app.Table(name, default=int, on_window_close=callback, late=late)

usage = {0}

@app.agent(a, order={2!r})
async def add(stream):
    async for units in stream{1}:
        usage["k"] += units

@app.agent(b)
async def invoice(stream):
    async for _ in stream:
        await out.send(value=bills.pop("k", 0))
"""
TUMBLING = 'table("usage").tumbling(2, grace=1)'
CHAIN = 'table("usage", roll_up).tumbling(1, grace=1); totals = table("all").tumbling(2, grace=1)'
USAGES = {
    "tumbling": (10, TUMBLING, "", None),
    "hopping": (20, 'table("usage").hopping(4, 2, grace=1)', "", None),
    "session": (10, 'table("usage").session(2, grace=1, merge=operator.add)', "", None),
    "chain": (10, CHAIN, "", None),
    "sorted": (10, TUMBLING, '.group_by(lambda _: "k", name="all")', "time"),
}


def overdue_window(total, usage, shop):
    """Windows close before a much later request, and stay closed after a restart."""
    shop.deploy(BILLS.format(*usage))
    shop.start()
    shop.stop()
    at_s = shop.now_s
    shop.sleep(30)
    for topic, after_s in (("a", 0), ("a", 1), ("b", 1.5), ("b", 29)):
        shop.append(topic, at_s + after_s, 5)
    shop.worker.start()
    shop.expect([0, total])
    shop.stop()
    shop.append("a", at_s + 1, 7)
    shop.start()
    shop.expect([7], "late")


def restart_in_the_backlog(shop):
    """The request is read by a later worker than the usage, as after a rebalance."""
    shop.deploy(BILLS.format(TUMBLING, "", None))
    shop.start()
    shop.stop()
    shop.append("a", shop.now_s, 5)
    shop.sleep(30)
    shop.start()
    shop.sleep(1)
    shop.stop()
    shop.append("b", shop.now_s - 5)
    shop.worker.start()
    shop.expect([5])


def own_bill(shop):
    """A sorted record closes a window at once if its agent reads the callback's table."""
    source = BILLS.format(*USAGES["sorted"][1:])
    shop.deploy(source.replace('usage["k"]', 'await out.send(value=bills["k"]); usage["k"]'))
    for age_s in (100, 96):
        shop.append("a", shop.now_s - age_s, 5)
    shop.worker.start()
    shop.expect([0, 5])


def long_outage(shop):
    """The delay that was measured before the outage shows that the input is not historical."""
    shop.deploy(BILLS.format(TUMBLING, "", None))
    shop.start()
    shop.append("a", shop.now_s, 1)
    shop.sleep(2)
    shop.stop()
    shop.append("a", shop.now_s, 2)
    shop.sleep(30)
    shop.append("b", shop.now_s)
    shop.sleep(7200)
    shop.worker.start()
    shop.expect([3])


def delayed_usage(delay_s, before, shop):
    """Newer requests close no window of a producer that is known to be behind."""
    shop.deploy(BILLS.format(TUMBLING, "", None))
    for step in before:
        step(shop)
    at_s = shop.now_s - delay_s
    shop.append("a", at_s, 1)
    shop.sleep(1)
    shop.append("b", shop.now_s - 10)
    if shop.worker.process is None:  # Nothing shows that delay, so the request is in time order.
        shop.worker.start()
        shop.expect([1])
        shop.append("a", at_s, 2)
        shop.expect([2], "late")
        return
    shop.expect([0])
    shop.append("a", at_s, 2)
    shop.append("a", at_s + 10)
    shop.append("b", shop.now_s)
    shop.expect([0, 3])


STUCK_SENDER = """
async def emit(key, units):
    if units:
        await out.send(value=units)

usage = app.Table("usage", default=int, on_window_close=emit, late=late).tumbling(2, grace=1)

@app.agent(a, on_error="wait", retry_backoff_ms=3000)
async def forward(stream):
    async for units in stream:
        if down:
            raise ConnectionError
        await between.send(key="k", value=units)

@app.agent(app.topic("between", "b", key_type=str, value_serializer="json"))
async def add(stream):
    async for units in stream{}:
        usage["k"] += units
"""


def stuck_sender(route, shop):
    """An empty topic is not idle while its sender has a backlog, whatever other inputs do."""
    shop.deploy(STUCK_SENDER.format(route))
    shop.start()
    shop.down.append(True)
    shop.append("a", shop.now_s, 5)
    for _ in range(15):
        shop.append("b", shop.now_s)
        shop.sleep(1)
    shop.down.clear()
    shop.expect([5])


SCENARIOS = {
    "stuck_sender": partial(stuck_sender, ""),
    "stuck_sender_and_group_by": partial(stuck_sender, '.group_by(lambda _: "k", name="all")'),
    **{f"history_{name}": partial(history, each) for name, each in RATE_READERS.items()},
    **{f"window_{name}": partial(overdue_window, e[0], e[1:]) for name, e in USAGES.items()},
    "window_across_a_restart": restart_in_the_backlog,
    "window_of_its_reader": own_bill,
    "window_after_a_long_outage": long_outage,
    "window_of_a_first_load": partial(delayed_usage, 600, ()),
    "window_of_a_slow_producer": partial(delayed_usage, 600, [ProgramShop.start]),
    "window_of_history": partial(delayed_usage, 86400, [ProgramShop.start, ProgramShop.stop]),
}

play = partial(outbox_recovery.play, scenarios=SCENARIOS, shop=ProgramShop)

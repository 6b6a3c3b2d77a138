"""Two unrelated parts in one task, while the sink of one is down, for `test_sink_outages`."""

from __future__ import annotations

import json
from functools import partial
from itertools import product

import onceflow
from onceflow.simulation.sinks import SimulatedDatabase
from simulation import outbox_recovery

ROUNDS = 6
ROUND_S = 4
DELAY_S_MAX = 3
"""How long after its input the last result of a round may arrive."""


class Shop(outbox_recovery.Shop):
    """The part of ``payments`` has the sink that fails, and that of ``orders`` must not notice."""

    def __init__(self, simulation):
        super().__init__(simulation)
        self.pushed, self.told, self.failed = [], set(), set()
        self.other = SimulatedDatabase(simulation.scheduler, "other")
        self.kafka.create_topic("orders", 2)
        self.begun_s = simulation.scheduler.wall_s // 60 * 60 - 3600
        self.rounds = 0

    def make_app(self):
        # The scenario chooses the partitions.
        ignored = ["table_key_split"]
        app = onceflow.App("shop", topic_partitions=2, on_error="wait", ignore_diagnostics=ignored)
        self.declare_payments(app)
        self.declare_orders(app)
        return app

    def push(self, row):
        if not self.database.is_available:
            raise ConnectionError("the dashboard is down")
        self.pushed.append(row)

    def declare_payments(self, app):
        def report(_, number):
            yield {"id": number}

        sinks = [self.push if self.sink == "function" else self.database.sink(self.sink)]
        source, table = self.source, None
        if source == "window":
            table = app.Table("paid", on_window_close=report, sink=sinks).tumbling(60, grace=0)
        elif source == "expiry":
            table = app.Table("paid", ttl=30, on_expire=report, sink=sinks)
        elif source != "agent":
            table = app.Timers("paid", on_due=report, sink=sinks, clock=source)
        payments = app.topic("payments", key_type=str, value_serializer="json", idle_after=1)
        approved = app.topic("approved", value_serializer="json")

        @app.agent(payments, sink=sinks if table is None else [])
        async def approve(stream):
            async for event in stream.events():
                if source in {"event", "wall"}:
                    table.set(event.key, at=event.timestamp + 30, value=event.value)
                elif table is not None:
                    table[event.key] = event.value
                await approved.send(value=event.value)
                yield {"id": event.value}

    def declare_orders(self, app):
        orders, counts, results = (
            app.topic(name, key_type=str, value_serializer="json")
            for name in ("orders", "counts", "results")
        )

        async def pass_on(key, number):
            await counts.send(key=key[0], value=number)

        async def send(kind, _, number):
            await results.send(value=[kind, number])

        def notify(row):
            self.told.add(row["id"])

        def store(_, number):
            yield {"id": number}

        first = app.Table("first", on_window_close=pass_on).tumbling(60, grace=0)
        second = app.Table("second", on_window_close=partial(send, "chain")).tumbling(60, grace=0)
        silence = app.Timers("silence", on_due=partial(send, "timer"))
        alarms = app.Timers("alarms", on_due=store, clock="wall", sink=self.other.sink("outbox"))

        @app.agent(orders, sink=[notify])
        async def ship(stream):
            async for event in stream.events():
                number = event.value
                first[event.key] = number
                silence.set(event.key, at=event.timestamp + 30, value=number)
                alarms.set(str(number), at=event.timestamp, value=number)
                await results.send(value=["agent", number])
                if number % 16 == 8 and number not in self.failed:
                    self.failed.add(number)
                    raise ValueError("this record succeeds in its retry")
                yield {"id": number}

        @app.agent(counts)
        async def count(stream):
            async for key, number in stream.items():
                second[key] = number

    def play_round(self):
        """Write two minutes of input. An order's timer is due before the next order replaces it."""
        for number in range(self.rounds * 4, self.rounds * 4 + 4):
            at_ms = int(self.begun_s + number // 2 * 60) * 1000
            key, value = b'"k%d"' % (number % 2), b"%d" % number
            self.kafka.append("orders", key, value, partition=number % 2, timestamp_ms=at_ms)
            self.kafka.append(
                "payments", b'"p%d"' % number, value, partition=number % 2, timestamp_ms=at_ms
            )
        self.rounds += 1

    def list_missing_results(self):
        found = {kind: [] for kind in ("agent", "timer", "chain")}
        for each in self.kafka.records("results"):
            kind, number = json.loads(each.value)
            found[kind].append(number)
        found |= {"function": self.told, "outbox": [row["id"] for row in self.other.rows]}
        assert all(len(each) == len({*each}) for each in found.values()), found
        still_open = {"timer": 2, "chain": 4}
        return [
            (kind, number)
            for kind, numbers in found.items()
            for number in range(self.rounds * 4 - still_open.get(kind, 0))
            if number not in numbers
        ]

    def expect_orders(self, timeout_s):
        self.play_round()
        self.simulation.wait_until(lambda: not self.list_missing_results(), timeout_s)
        assert not self.list_missing_results(), (self.rounds, self.list_missing_results())
        self.sleep(ROUND_S)


def survive_outage(source, sink, shop):
    shop.source = source
    shop.sink = sink
    shop.start()
    shop.expect_orders(DELAY_S_MAX)
    shop.database.is_available = False
    if sink == "two_phase":  # The commits that meet the outage first wait for its database.
        shop.expect_orders(15)
        shop.sleep(15)
    for index in range(ROUNDS):
        if sink == "function" and index == ROUNDS // 2:
            shop.stop()
            shop.worker.start()
            shop.sleep(10)
        shop.expect_orders(DELAY_S_MAX)
    if sink == "outbox":
        assert len(shop.kafka.records("approved")) == shop.rounds * 4
    shop.database.is_available = True
    wanted = {*range(shop.rounds * 4 - 2)}
    rows = shop.pushed if sink == "function" else shop.database.rows
    shop.wait(lambda: wanted <= {row["id"] for row in rows})
    assert sink == "function" or len(rows) == len({row["id"] for row in rows})
    assert not shop.simulation.problems, shop.simulation.problems


def make_app_with_failing_rows(on_error, partitions):
    async def push(_):
        raise OSError("the dashboard rejects the row")

    app = onceflow.App("shop", topic_partitions=partitions, on_error=on_error)
    rows = app.Table("clicks", on_window_close=lambda *_: (yield {}), sink=[push])
    windows, approved = rows.tumbling(1, grace=0), app.topic("approved", value_type=int)

    @app.agent(app.topic("clicks", key_type=str, value_type=int))
    async def click(stream):
        async for key, number in stream.items():
            windows[key] = number

    @app.agent(app.topic("cards", value_type=int))
    async def approve(stream):
        async for number in stream:
            await approved.send(value=number)

    return app


def survive_rows_that_keep_failing(on_error, partitions, shop):
    """Windows keep closing in every partition, and each failure of their rows causes an abort."""
    shop.kafka.network.latency_s = (0.02,)
    for topic in "clicks", "cards":
        shop.kafka.create_topic(topic, partitions)
    shop.simulation.add_worker(partial(make_app_with_failing_rows, on_error, partitions)).start()
    shop.sleep(5)
    for second in range(20):
        for number in range(2 * partitions):
            shop.kafka.append("clicks", b"k%d" % number, b"1", partition=number % partitions)
        shop.kafka.append("cards", None, b"%d" % second, partition=second % partitions)
        shop.sleep(1)
        assert len(shop.kafka.records("approved")) > second - DELAY_S_MAX, second
    if on_error == "retry":
        assert len(shop.kafka.records("shop-dead-letter")) > 2, "no row is given up"
    assert not shop.simulation.problems, shop.simulation.problems


SCENARIOS = {
    f"failing_rows-{on_error}-{count}": partial(survive_rows_that_keep_failing, on_error, count)
    for on_error, count in product(("retry", "wait", "dead_letter"), (2, 12))
} | {
    "-".join(each): partial(survive_outage, *each)
    for each in product(
        ("agent", "window", "event", "wall", "expiry"),
        ("function", "two_phase", "outbox"),
    )
}
play = partial(outbox_recovery.play, scenarios=SCENARIOS, shop=Shop)

"""Bad rows meet a table that is altered, and whose columns load slowly; for `test_rejected_rows`.

A row needs the version ``needs`` of the table. The rows of partition 1 always fit.
"""

from __future__ import annotations

import json
from dataclasses import dataclass
from functools import partial

import onceflow
from onceflow.environment import env
from onceflow.errors import ParticipantUnavailable, SerializationError
from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.simulation import Simulation
from onceflow.simulation.sinks import SimulatedDatabase, SimulatedOutboxSink, SimulatedTwoPhaseSink
from onceflow.sinks.sql_table import RefreshNeededError, SqlTableSink

NEVER = 1000
_OPTIONS = {
    "key_order": {"in_order": "key", "concurrency": 4},
    "concurrent": {"concurrency": 4},
    "sorted": {"order": "time"},
}


@dataclass
class _Catalog:
    load_s: float = 0.01
    is_available: bool = True
    version: int = 0
    loads: int = 0
    adds_columns: bool = False
    plans: int = 0


def _create_sink(kind, database, catalog):  # noqa: C901 - a class
    class Sink(SimulatedTwoPhaseSink if kind == "two_phase" else SimulatedOutboxSink, SqlTableSink):
        can_refresh_concurrently, _can_check_at_write, version = kind == "lake", kind != "lake", 0
        plan = 0

        def encode(self, value):
            if catalog.adds_columns and self.version < value["needs"] < NEVER:
                self.plan = value["needs"]
                raise RefreshNeededError("the column is being added")
            if value["needs"] > self.version and not self._is_unchecked:
                raise SerializationError("there is no such column")
            return super().encode(value)

        def refresh_columns(self):
            catalog.loads += 1
            version = catalog.version
            env.sleep(catalog.load_s)
            if not catalog.is_available:
                raise ParticipantUnavailable("the catalog is down")
            self.version = version
            if self.plan:
                self._commit_plan()

        def _commit_plan(self):
            plan, self.plan = self.plan, 0
            catalog.plans += 1
            outcome = ("success", "conflict", "unknown")[catalog.plans % 3]
            if outcome != "conflict":
                catalog.version = max(catalog.version, plan)
            if outcome == "unknown":
                raise ParticipantUnavailable("the response was lost")
            self.version = catalog.version

        def _get_columns_version(self):
            return self.version

    return Sink(database, kind)


def _make_app(kind, shape, database, catalog):
    app = onceflow.App("shop", topic_partitions=2, record_timeout_s=5, session_timeout_ms=6000)
    sinks, orders = (
        [_create_sink(kind, database, catalog)],
        app.topic("orders", value_serializer="json"),
    )

    prepare = partial(_alter_for, catalog)

    def on_due(_, row):
        yield prepare(row)

    async def set_timers(stream):
        async for row in stream:
            timers.set(row["id"], at=env.time(), value=row)

    if shape == "callback":
        timers = app.Timers("timers", on_due=on_due, clock="wall", sink=sinks)
        app.agent(orders)(set_timers)
    else:
        app.agent(orders, sink=sinks, **_OPTIONS.get(shape, {}))(_create_agent(app, shape, prepare))
    return app


def _alter_for(catalog, row):
    if row["alters"]:
        catalog.version = max(catalog.version, row["needs"])
    return row


def _create_agent(app, shape, prepare):
    seen = app.Table("seen") if shape == "stateful" else {}

    async def plain(stream):
        async for row in stream:
            seen[row["id"]] = 1
            yield prepare(row)

    async def take(stream):
        async for rows in stream.take(4, within=0.2):
            for row in rows:
                yield prepare(row)

    async def grouped(stream):
        async for row in stream.group_by(lambda row: (b"a", b"d")[row["id"] % 2], name="parity"):
            yield prepare(row)

    return {"take": take, "sorted": grouped}.get(shape, plain)


class _Play:
    def __init__(self, simulation):
        self.simulation, self.catalog, self.sent = simulation, _Catalog(), []
        self.database = SimulatedDatabase(simulation.scheduler, "db")

    def send(self, *needs, partition=0, alters=False):
        for each in needs:
            row = {"id": 2 * len(self.sent) + partition, "needs": each, "alters": alters}
            self.sent.append(row)
            key, value = b"%d" % row["id"], json.dumps(row).encode()
            self.simulation.kafka.append("orders", key, value, partition=partition)
        return self.sent[-1]

    def expect(self, row, within_s):
        if not self.simulation.wait_until(lambda: row in self.database.rows, within_s):
            self.simulation.report_problem("stall", f"{row} took more than {within_s} s")

    def backlog(self):
        self.send(*[0, NEVER] * 20)

    def late_change(self):
        """The last load is recent, but older than the record."""
        self.expect(self.send(NEVER, 0), 5)
        self.catalog.version = 1
        self.send(1)

    def own_change(self):
        self.send(0, NEVER)  # The first record is fetched alone, and the others together.
        self.send(1, 2, alters=True)

    def own_change_with_long_loads(self):
        self.catalog.load_s = 0.8
        self.own_change()

    def own_changes_with_slow_loads(self):
        self.catalog.load_s = 3
        self.send(0, 1, 2, 3, alters=True)

    def new_columns(self):
        """The sink adds columns beside bad rows, through lost responses, slow loads and a kill."""
        self.catalog.adds_columns = True
        for load_s in (0.01, 3):
            self.catalog.load_s, version = load_s, self.catalog.version
            self.send(0, NEVER, version + 1, NEVER, version + 2, version + 3)
            self.simulation.sleep(4)
            self.expect(self.send(0, partition=1), 4)
        self.worker.kill()
        self.worker.start()

    def unnoticed_change(self):
        """Loads are too slow to follow each rejection, so one misses a change. It must warn."""
        lines, self.catalog.load_s = [], 3
        self.simulation.on_log.append(lambda record: lines.append(record.getMessage()))
        self.send(0, NEVER)
        self.send(NEVER, alters=True)
        if not self.simulation.wait_until(lambda: "sink_table_changed" in "".join(lines), 25):
            self.simulation.report_problem("log", "the change was not reported")

    def slow(self):
        """Loads outlast the record timeout, while bad rows and new columns keep coming."""
        self.catalog.load_s = 6
        first = self.send(NEVER, 0)
        for _ in range(8):
            self.simulation.sleep(3)
            self.catalog.version += 1
            self.send(self.catalog.version, NEVER)
            self.expect(self.send(0, partition=1), 4)
        self.expect(first, 1)

    def outage(self):
        self.catalog.is_available, self.catalog.version = False, 1
        self.send(0, 1, NEVER)
        for _ in range(3):
            self.simulation.sleep(4)
            self.expect(self.send(0, partition=1), 4)
        self.catalog.is_available = True

    def crash(self):
        self.catalog.load_s, self.catalog.version = 3, 1
        self.send(0, NEVER, 1, NEVER)
        self.simulation.sleep(2)
        self.worker.kill()
        self.worker.start()

    def run(self, kind, shape, story):
        self.simulation.kafka.create_topic("orders", 2)
        make_app = partial(_make_app, kind, shape, self.database, self.catalog)
        self.worker = self.simulation.add_worker(make_app)
        self.worker.start()
        self.expect(self.send(0), 100)
        getattr(self, story)()
        self.send(0)
        self.simulation.wait_until(
            lambda: len(self.database.rows) + self.count_dead_letters() >= len(self.sent), 100
        )
        self.simulation.sleep(1)

    def count_dead_letters(self):
        return len(self.simulation.kafka.records("shop-dead-letter"))


def play(case: str) -> dict:
    """Play "<sink> <shape of the agent> <story>"."""
    with temporary_run_directory() as directory:
        simulation = Simulation(1, directory)
        played = _Play(simulation)
        simulation.run(partial(played.run, *case.split()))
    return {
        "sent": played.sent,
        "rows": played.database.rows,
        "dead_letters": played.count_dead_letters(),
        "loads": played.catalog.loads,
        "problems": [detail for _, detail in simulation.problems],
    }

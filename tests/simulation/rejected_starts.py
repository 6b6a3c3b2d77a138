"""Starts that are rejected for their partition counts and then corrected.

The input ``a`` has 2 partitions and ``b`` has 3. A step is either a program, which runs on the same
machines as the one before it, or an operator's action.
"""

from __future__ import annotations

import json
from functools import partial

from confluent_kafka import KafkaError

import onceflow
from harness.driver.intents import CHANGED_STATE
from harness.hidden_references import hide
from onceflow.simulation.kafka.network import BrokerError
from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.simulation import Simulation
from onceflow.sinks import SQLite

KEYS = 6


def _topic(app, name):
    return app.topic(name, key_type=str, value_serializer="json")


def _add_counter(app, source, get_table, **options):
    async def count(stream):
        async for key in stream:
            get_table()[key] += 1
            await app.send("out", value=get_table()[key])

    app.agent(source, name=f"count_{source}", **options)(count)


def shared_table(app, **options):
    counts = app.Table("counts", default=int)
    for name in "ab":
        _add_counter(app, _topic(app, name), lambda: counts, **options)


def hidden_table(app, partitions=None, **options):
    counts = app.Table("counts", default=int, partitions=partitions)
    _add_counter(app, _topic(app, "b"), hide(counts), **options)


def with_outbox(app):
    shared_table(app)
    sink = SQLite(str(app.directory / "rows.db"), table="rows", create_table={"name": "TEXT"})

    @app.agent(_topic(app, "a"), sink=[sink], name="copy")
    async def copy(stream):
        async for key in stream:
            yield {"name": key}


def regrouped(app, partitions=None, between=3):
    get_counts = hide(app.Table("counts", default=int, partitions=partitions))

    @app.agent(_topic(app, "b"), name="count")
    async def count(stream):
        async for key in stream.group_by(str, name="key", partitions=between):
            get_counts()[key] += 1
            await app.send("out", value=get_counts()[key])


def lookup(app, *, between=None, **options):
    prices, source = app.Table("prices").follow(_topic(app, "a")), _topic(app, "b")
    if between:
        source = app.group_by(source, str, name="key", partitions=between)

    @app.agent(source, name="look_up", after=[prices], **options)
    async def look_up(stream):
        async for key in stream:
            await app.send("out", value=int(key in prices))


def _add_reader(app, joined):
    @app.agent(joined, name="read")
    async def read(stream):
        async for _ in stream:
            await app.send("out", value=1)


def table_join(app):
    left, right = (app.Table(name).follow(_topic(app, name)) for name in "ba")
    _add_reader(app, left.join(right, how="left"))


def stream_join(app):
    _add_reader(app, app.join(_topic(app, "b"), _topic(app, "a"), within=(0, 600), grace=600))


def declared_input(app, partitions):
    counts = app.Table("counts", default=int, partitions=3)
    source = app.topic("new", key_type=str, value_serializer="json", partitions=partitions)

    @app.agent(source, name="count")
    async def count(stream):
        async for key in stream:
            counts[key] += 1
            await app.send("out", value=counts[key])


def regrouped_openly(app, between, partitions=3):
    counts = app.Table("counts", default=int, partitions=partitions)

    @app.agent(_topic(app, "b"), name="count")
    async def count(stream):
        async for key in stream.group_by(str, name="key", partitions=between):
            counts[key] += 1
            await app.send("out", value=counts[key])


def with_sets(app):
    members = app.SetTable("counts", partitions=3)

    @app.agent(_topic(app, "b"), name="count")
    async def count(stream):
        async for key in stream:
            members[key].add(key)
            await app.send("out", value=len(members[key]))


def with_invalid_table(app, partitions=4):
    """The start fails while its topics are being created."""
    hidden_table(app, partitions=partitions)
    app.Table("x" * 240, partitions=3)


def regrouped_beside_mismatch(app, count):
    regrouped_openly(app, between=count, partitions=count)
    if count != 3:
        app.Table("prices", partitions=count).follow(_topic(app, "a"))


def with_other_table(app):
    _add_counter(app, _topic(app, "b"), hide(app.Table("other", default=int, partitions=4)))


class Operator:
    def __init__(self, simulation, machines):
        self.simulation, self.kafka, self.exits = simulation, simulation.kafka, []
        self.workers = [simulation.add_worker(self._make_app) for _ in range(machines)]
        self.codes = set()
        self.delete = self.kafka._broker.delete_topic
        simulation.is_expected_exit = lambda ended: not self.codes.add(ended.code)
        for name, count in {"a": 2, "b": 3, "out": 1}.items():
            self.kafka.create_topic(name, count)
        self.send("b")

    def send(self, topic):
        for number in range(KEYS):
            self.kafka.append(topic, b"k%d" % number, b'"k%d"' % number)

    def grow(self, topic, count):
        self.kafka._broker.add_partitions(topic, count)

    def recreate(self, topic, count):
        self.kafka.delete_topic(topic)
        self.kafka.create_topic(topic, count)

    def create_unless_present(self, topic, count):
        if topic not in self.kafka._broker.topics:
            self.kafka.create_topic(topic, count)

    def deny_deletion(self):
        def deny(_name):
            raise BrokerError(KafkaError.TOPIC_AUTHORIZATION_FAILED)

        self.kafka._broker.delete_topic = deny

    def start_idle_worker(self):
        def declare(app):
            _add_counter(app, _topic(app, "a"), hide(app.Table("counts", default=int)))

        self.declare = declare
        accepted = ["records_left_behind", *CHANGED_STATE]
        worker = self.simulation.add_worker(partial(self._make_app, ignore_diagnostics=accepted))
        worker.start()
        self.simulation.sleep(15)
        assert not worker.exits, worker.exits

    def _make_app(self, **settings):
        app = onceflow.App("shop", topic_partitions=self.default, **settings)
        app.directory = self.simulation.directory
        self.declare(app)
        return app

    def run(self, declare, default=2):
        self.declare, self.default, sent = declare, default, len(self.kafka.records("out"))
        self.codes.clear()
        for worker in self.workers:
            worker.start()
            worker.restart_s = None
        self.simulation.wait_until(
            lambda: (
                not any(each.process for each in self.workers)
                or len(self.kafka.records("out")) >= sent + KEYS
            ),
            100,
        )
        self.simulation.sleep(1)
        for worker in self.workers:
            worker.shut_down()
        self.simulation.wait_until(lambda: not any(each.process for each in self.workers), 60)
        self.exits.append(max(self.codes, default=0))


def _around(declare, *actions):
    return [("run", declare), *actions, ("run", declare)]


def _edit(declare, **correction):
    return [("run", declare), ("run", partial(declare, **correction))]


_GROW, _SHRINK = [("grow", "a", 3)], [("recreate", "b", 2), ("send", "b")]
_BY_KEY = {"concurrency": 2, "in_order": "key"}

CORRECTED = {
    "after, grown": _around(lookup, *_GROW, ("send", "a"), ("recreate", "b", 3), ("send", "b")),
    "after, group_by": [("send", "a"), *_edit(partial(lookup, between=4), between=2)],
    "after, pending": _around(partial(lookup, **_BY_KEY), ("send", "a"), *_SHRINK),
    "table join": _around(table_join, *_GROW),
    "stream join": _around(stream_join, *_GROW, ("send", "a")),
    "first write, grown": _around(shared_table, *_GROW),
    "first write, recreated": _around(shared_table, *_SHRINK),
    "first write, pending": _around(partial(shared_table, **_BY_KEY), *_GROW),
    "first write, outbox": _around(with_outbox, ("recreate", "a", 3)),
    "hidden table, two machines": _edit(partial(hidden_table, partitions=4), partitions=3),
    "group_by, table declared": _edit(regrouped, partitions=3),
    "group_by, other default": [("run", regrouped), ("run", regrouped, 3)],
    "input to be created": [
        ("run", partial(declared_input, partitions=4)),
        ("create_unless_present", "new", 3),
        ("send", "new"),
        ("run", partial(declared_input, partitions=3)),
    ],
    "group_by, table named": _edit(partial(regrouped_openly, between=4), between=3),
    "other kind of table": [
        ("run", partial(with_invalid_table, partitions=3)),
        ("run", with_sets),
    ],
    "during the creation": [
        ("run", with_invalid_table),
        ("run", partial(hidden_table, partitions=3)),
    ],
    "before the tables": _edit(partial(regrouped_beside_mismatch, count=4), count=3),
    "group_by added": [("run", hidden_table), ("run", partial(regrouped, between=2))],
}
REJECTED_TWICE = {
    "rejected twice": [
        ("run", partial(hidden_table, partitions=4)),
        ("run", with_other_table),
        ("run", partial(hidden_table, partitions=3)),
    ]
}
_USED = [("run", regrouped), ("run", partial(regrouped, partitions=3))]
STILL_REJECTED = {
    "table has entries": [
        *CORRECTED["group_by added"],
        ("run", partial(hidden_table, partitions=3)),
    ],
    "changelog was lost": [
        *CORRECTED["group_by added"],
        ("recreate", "shop-counts-changelog", 2),
        ("run", partial(hidden_table, partitions=3)),
    ],
    "input was read": [*_USED, *_SHRINK, _USED[1]],
    "keys have moved": _around(shared_table, ("send", "a"), *_GROW),
    "keys of the rejected topic have moved": [
        *_SHRINK,
        ("recreate", "a", 3),
        ("run", shared_table, 3),
        ("grow", "b", 3),
        ("run", shared_table, 3),
        ("run", regrouped, 3),
    ],
    "a worker is running": [_USED[0], ("start_idle_worker",), _USED[1]],
    "no ACL": [
        _USED[0],
        ("deny_deletion",),
        _USED[1],
        ("delete", "shop-counts-changelog"),
        _USED[1],
    ],
}


def play(name: str) -> tuple:
    """Return the exit code of each start, and the output."""

    def operate():
        operator = Operator(simulation, 1 + ("two machines" in name))
        for action, *arguments in (CORRECTED | REJECTED_TWICE | STILL_REJECTED)[name]:
            getattr(operator, action)(*arguments)
        return operator.exits, [json.loads(each.value) for each in simulation.kafka.records("out")]

    with temporary_run_directory() as directory:
        simulation = Simulation(0, directory)
        return simulation.run(operate)

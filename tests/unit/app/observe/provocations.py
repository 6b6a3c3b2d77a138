"""A small program for each diagnostic, and the severity that its users rely on."""

from __future__ import annotations

from textwrap import indent
from typing import Any, NamedTuple
from zlib import crc32

PRELUDE = """\
import asyncio, dataclasses, operator, uuid, faust, onceflow
from contextvars import Context

app = onceflow.App("shop", **settings)

def topic(name, **options):
    return app.topic(name, **{"key_type": str, "value_serializer": "json"} | options)

def count(name="t", **options):
    return app.Table(name, default=int, **options)

async def ignore(*_):
    pass

async def drain(stream):
    async for _ in stream:
        pass

usage, out = topic("usage"), topic("out")
"""

COMMIT = 0
ONE_RECORD = (("usage", "ann", 5, 0),)


class Program(NamedTuple):
    """Declarations, the loop of an agent, and its input.

    Fields:
        steps: (topic, key, value, seconds after noon[, partition]) feeds a record. A number
            advances the clock by so many seconds.
    """

    declarations: str = ""
    body: str = "pass"
    steps: tuple[Any, ...] = ONE_RECORD
    agent: str = "usage"
    loop: str = "k, x in stream.items()"
    settings: tuple[tuple[str, Any], ...] = ()

    @property
    def source(self) -> str:
        head = f"@app.agent({self.agent})\nasync def rate(stream):\n    async for {self.loop}:"
        return f"{PRELUDE}\n{self.declarations}\n\n{head}\n{indent(self.body, ' ' * 8)}\n"


def at(*seconds: float, key: str = "ann") -> tuple[Any, ...]:
    """Return records of one key that are committed one by one."""
    return tuple(step for each in seconds for step in (("usage", key, 5, each), COMMIT))


def place(topic: str, hash_key: Any) -> tuple[Any, ...]:
    """Return records of many keys in four partitions. None stands for Java's partitioner."""
    keys = [f"user{number}" for number in range(100)]
    return (*[(topic, k, 5, 0, hash_key and hash_key(k.encode()) % 4) for k in keys], COMMIT)


SEND_LISTS = """t = count()
@app.agent(topic('refunds'))
async def forward(stream):
    async for values in stream.take(10, within=1):
        await usage.send(key='ann', value=sum(values))"""
TUMBLING = "t = count().tumbling(60, grace=1)"
FORWARD = "async def forward(key, value):\n    t[key[0]] += value\n"
SPLIT = (("topic_partitions", 4),)
PRICES = "prices = topic('prices')\nt = app.Table('t').follow(prices)"

ERRORS = {
    "pattern_topic_rejected": Program(
        "app.agent(app.topic(pattern='^out.*', time=lambda _: 1), name='all')(drain)",
        steps=(("out.de", "ann", 5, 0),),
        agent="app.topic(pattern='.*de$', time=lambda _: 2)",
    ),
    "callback_never_called": Program("count(on_window_close=ignore).tumbling(60)"),
    "expired_window_chained": Program(
        f"{TUMBLING}\n{FORWARD}first = count('first', on_window_close=forward)"
        ".tumbling(60, expires=30).relative_to_now()",
        "first[k] += x",
    ),
    "ambiguous_time": Program(
        "t = count().tumbling('day', grace=0)",
        "t[k] += x",
        agent="topic('usage', time=lambda _: '2026-02-02 00:30')",
    ),
    "order_not_kept": Program(SEND_LISTS, "t[k] += x", agent="usage, order='time'"),
    "record_key_elsewhere": Program(
        "t = count()", "t[k] += x", place("usage", lambda _: 0), settings=SPLIT
    ),
    "partitioners_differ": Program(
        PRICES, "t.get(k)", (*place("prices", None), *place("usage", crc32)), settings=SPLIT
    ),
    "partitioner_changed": Program(
        "t = count()", "t[k] += x", (*place("usage", None), *place("usage", crc32)), settings=SPLIT
    ),
    "table_key_split": Program("t = count()", "t['all'] += x", settings=SPLIT),
    "table_key_elsewhere": Program(PRICES, "t.get('tea')", settings=SPLIT),
    "table_rows_elsewhere": Program("t = count()", "len(t)", settings=SPLIT),
    "global_table_conflict": Program("t = app.GlobalTable('t')", "t['all'] = x", settings=SPLIT),
    "partition_counts_differ": Program(
        "t = app.Table('t').follow(topic('prices', partitions=2))", "t.get(k)", settings=SPLIT
    ),
    "key_format_mismatch": Program(
        "app.join(usage, topic('other', key_serializer='json'), within=(0, 5), name='t')"
    ),
    "group_key_split": Program(
        "t = count()",
        "t[x] += 1",
        tuple(("amounts", "ann", each, 0) for n in range(8) for each in (n, float(n))),
        agent="topic('amounts', key_type=None, key_serializer='json')",
        loop="x in stream.group_by(lambda x: x, name='x')",
        settings=SPLIT,
    ),
    "value_type_missing": Program(
        "import enum\nPlan = enum.Enum('Plan', 'GOLD')\nt = app.Table('t')", "t[k] = Plan.GOLD"
    ),
    "agent_replaced": Program("app.agent(out, name='shop.rate')(drain)"),
    "subscribed_late": Program(
        "app.agent(out)(drain)\nasync def copy():\n    await anext(aiter(out.stream()))",
        "Context().run(app.add_future, copy())",
        (("out", "ann", 5, 0), COMMIT, *at(1), COMMIT),
    ),
    "value_not_assigned": Program(
        "t = app.Table('t', default=list)",
        "v = t[k]\nv.append(x)\nif x > 999:\n    t[k] = [*v, 'large']",
    ),
    "overlapping_windows_assigned": Program(
        "t = count().hopping(120, 60, grace=1)", "t[k] = t[k].value() + x"
    ),
    "closed_window_read": Program(TUMBLING, "t[k].delta(60)", at(30)),
    "window_written_for_batch": Program(
        "t = count().tumbling(60, expires=600)",
        "t['ann'] += len(batch)",
        (("usage", "ann", 5, 0), ("usage", "ann", 5, 70)),
        loop="batch in stream.batches()",
    ),
}

ADVICE = {
    "order_not_guaranteed": Program(SEND_LISTS, "t[k] += x"),
    "table_read_ahead": Program(
        "t = count()\nasync def call(x):\n    return t.get('ann')",
        agent="usage, ahead=call",
        loop="_ in stream",
    ),
    "windows_never_close": Program("count().tumbling(60)"),
    "value_changes_in_transit": Program(
        "@dataclasses.dataclass\nclass Bill:\n    cents: int\n"
        "@dataclasses.dataclass\nclass Taxed(Bill):\n    tax: int\n"
        "bills = topic('bills', value_type=Bill)\napp.agent(bills)(drain)",
        "await bills.send(key=k, value=Taxed(x, 1))",
    ),
    "private_fields_omitted": Program(
        "@dataclasses.dataclass\nclass Bill:\n    cents: int\n    _id: int\n"
        "bills = topic('bills', value_type=Bill)",
        "await bills.send(key=k, value=Bill(x, 1))",
    ),
    "late_after_silence": Program(TUMBLING, "t[k] += x", (*at(0), 600, *at(100, 101))),
    "deduplication_late": Program(
        steps=at(0, 500, 1, key="ann"), loop="x in stream.deduplicate(within=10, grace=1)"
    ),
    "ttl_time_ahead": Program("t = count(ttl=60)", "t[k] += x", at(5000, 0)),
    "implausible_window_time": Program(
        "windows = onceflow.Windows(size=60_000, expires=600_000, timestamp='at')\n"
        "t = app.windowed_aggregate('t', windows, output=onceflow.Output(out))",
        "t.update(batch)",
        (("usage", "ann", {"at": 1_766_232_000_000_000}, 0),),
        loop="batch in stream.batches()",
    ),
    "callback_before_record": Program(
        "t = app.Timers('t', on_due=ignore)",
        "t.set(event.key, event.timestamp + 10)",
        (*at(0), *at(12, key="bob"), *at(9)),
        loop="event in stream.events()",
    ),
    "event_time_cycle": Program(
        "async def send(key, value):\n    await usage.send(key=key[0], value=value)\n"
        "t = count(on_window_close=send).tumbling(60, grace=0)",
        "t[k] += x",
        (),
    ),
    "concurrency_ignored": Program(
        TUMBLING, "t[k] += x", agent="usage, concurrency=2, in_order='key'"
    ),
    "ambiguous_key": Program(
        "t = count()", "t[uuid.UUID(int=1)] += x\nt[str(uuid.UUID(int=1))] += x"
    ),
}

PROGRAMS = {"error": ERRORS, "advice": ADVICE}

ELSEWHERE = {
    "error": {
        "pattern_records_lost": "simulation/topic_patterns.py",
        "field_dropped": "unit/app/serialization/test_unknown_fields.py",
        "sink_key_split": "unit/app/engine/delivery/test_upsert_keys.py",
        "state_abandoned": "simulation/test_redeployments.py",
        "state_reinterpreted": "simulation/test_redeployments.py",
        "field_renamed": "simulation/test_redeployments.py",
        "records_left_behind": "simulation/workers/directed_subscriptions.py",
        "unsafe_deployment": "simulation/test_unsafe_deployments.py",
        "edge_observed_late": "unit/app/engine/runtime/test_refusals.py",
        "repartition_topic_shared": "simulation/stored_edges.py",
    },
    "suspicion": {
        "table_keys_changed": "unit/app/engine/tables/test_changed_programs.py",
    },
    "advice": {
        "table_wait_over": "unit/app/engine/ordering/test_table_catch_up_wait.py",
        "topic_misspelt": "simulation/test_topic_advice.py",
        "too_many_partitions": "unit/app/engine/commit/test_capacity_advice.py",
        "commits_slow": "simulation/test_catching_up.py",
        "window_bounds_conflict": "simulation/calendar_operations.py",
        "idle_timeout_missing": "simulation/test_delayed_producers.py",
        "calls_conflict": "unit/app/engine/calls/test_key_order.py",
        "copy_is_standby": "simulation/suffixed_copies.py",
        "web_loopback_only": "unit/app/engine/adapter/test_web_server.py",
        "send_loop_waits": "unit/app/engine/output/test_commit_wait.py",
        "history_skipped": "simulation/test_topic_advice.py",
    },
}
"""The tests that provoke what needs earlier deployments, several workers, servers or timing."""

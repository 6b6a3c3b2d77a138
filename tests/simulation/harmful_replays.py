"""``dlq replay`` leaves out the records that would do harm, and only those."""

from __future__ import annotations

import json
import traceback
from functools import partial

import pytest

from onceflow.environment import env
from onceflow.kafka import changelog_reader
from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.simulation import Simulation
from simulation.advice.shop import PAYMENTS, Shop, get_record_key, topic

REPLAY = "dlq replay MODULE:APP --all --execute --output json"
SCENARIOS = {}
BROKEN = set()
"""The values on which agents fail."""


def scenario(**variants):
    """Register a scenario once for each of its named arguments."""

    def register(function):
        for name, arguments in (variants or {"": ()}).items():
            SCENARIOS[f"{function.__name__} {name}".strip()] = function, arguments
        return function

    return register


def play(name: str) -> str:
    """Run the scenario with this name, and describe its failure; "" if it passes."""
    function, arguments = SCENARIOS[name]
    BROKEN.clear()
    with temporary_run_directory() as directory, pytest.MonkeyPatch.context() as patch:
        simulation = Simulation(0, directory)
        try:
            simulation.run(lambda: function(Shop(simulation, patch), *arguments))
        except AssertionError:
            return traceback.format_exc(-4)
        return " ".join(map(str, simulation.problems))


def check(value):
    if value in BROKEN:
        raise ValueError(value)
    return value


def send(shop, *records, name="payments", **options):
    """Send each ``key=value``. The agents fail on a value that ends with an exclamation mark."""
    for record in records:
        key, _, value = record.partition("=")
        BROKEN.update([value] if value.endswith("!") else [])
        shop.kafka.append(name, key.encode() or None, json.dumps(value).encode(), **options)
        shop.sleep(0.5)
    shop.sleep(3)


def replay(shop, *flags, line=REPLAY):
    """Replay with the fix in place, and return the status of each record."""
    BROKEN.clear()
    code, messages = shop.try_to_run(" ".join([line, *flags]))
    assert code in (0, 1), messages
    document = json.loads(shop.output)
    statuses = [each["standing"] for each in document["letters"]]
    assert code == bool(document["refusals"]) == any(each != "ready" for each in statuses), messages
    assert all(f"--accept {each}" in messages for each in statuses if each != "ready"), messages
    shop.sleep(3)
    return statuses


def run(shop, declare, **settings):
    shop.deploy(declare, on_error="dead_letter", **settings)
    shop.start()


def addresses(app, source=lambda _app, payments: payments, **options):
    """Keep and report the last value of each key."""
    table, totals = app.Table("address"), topic(app, "totals")

    @app.agent(source(app, topic(app, "payments")), name="store", **options)
    async def store(stream):
        async for key, value in stream.items():
            table[key] = check(value)
            await totals.send(key=key, value=value)

    return table


def grouped_in_agent(app):
    table, totals = app.Table("address"), topic(app, "totals")

    @app.agent(topic(app, "payments"), name="store")
    async def store(stream):
        async for key, value in stream.group_by(get_record_key, name="key").items():
            table[key] = check(value)
            await totals.send(key=key, value=value)


def forwarded(app):
    """The failing agent has no state, but the next one has."""
    table, moves, totals = app.Table("address"), topic(app, "deposits"), topic(app, "totals")

    @app.agent(topic(app, "payments"), name="forward")
    async def forward(stream):
        async for key, value in stream.items():
            await moves.send(key=key, value=check(value))

    @app.agent(moves, name="store")
    async def store(stream):
        async for key, value in stream.items():
            table[key] = value
            await totals.send(key=key, value=value)


grouped = partial(addresses, source=lambda app, of: app.group_by(of, get_record_key, name="key"))
keyed = partial(addresses, concurrency=4, in_order="key")
PROGRAMS = {
    "table": (addresses,),
    "send": (forwarded,),
    "key_order": (keyed,),
    "group_by": (grouped,),
    "group_by_in_agent": (grouped_in_agent,),
}


@scenario(**PROGRAMS)
def a_newer_value_stays(shop, declare):
    run(shop, declare)
    send(shop, "bob=Bonn", "ann=Köln!", "ann=Paris", "bob=Rom!", "bob=Graz!")
    assert replay(shop) == ["superseded", "ready", "ready"]
    assert dict(shop.read("totals")) == {"ann": "Paris", "bob": "Graz!"}
    assert replay(shop) == ["superseded"]
    assert replay(shop, "--accept superseded") == ["ready"]


@scenario(**PROGRAMS)
def internal_topics_are_purged(shop, declare):
    run(shop, declare)
    send(shop, "ann=Köln!", "ann=Paris", "bob=Rom!", "bob=Graz!")
    shop.sleep(120)
    assert replay(shop) == ["superseded", "ready", "ready"]
    assert dict(shop.read("totals")) == {"ann": "Paris", "bob": "Graz!"}


@scenario(table=(addresses,), key_order=(keyed,))
def other_keys_and_equal_values_do_no_harm(shop, declare):
    run(shop, declare)
    send(shop, "ann=Köln!", *(f"other{n}=Bonn" for n in range(4)))
    BROKEN.clear()
    shop.kafka.append("payments", b"ann", json.dumps("Köln!").encode())
    shop.sleep(120)
    assert replay(shop) == ["ready"]


@scenario()
def a_later_dead_letter_was_replayed_first(shop):
    run(shop, addresses)
    send(shop, "ann=Köln!", "ann=Paris!", "ann=Rom!")
    assert replay(shop, line=REPLAY.replace("--all", "0:2")) == ["ready"]
    assert replay(shop) == ["superseded", "ready"]


@scenario()
def a_record_that_failed_again_keeps_its_place(shop):
    run(shop, addresses)
    send(shop, "ann=Köln!", "ann=Paris!")
    shop.run(REPLAY.replace("--all", "0:0"))
    shop.sleep(3)
    assert replay(shop) == ["ready", "ready"]
    assert shop.read("totals") == [("ann", "Köln!"), ("ann", "Paris!")]


def without_keys(app):
    table = app.Table("last", per_partition=True)

    @app.agent(topic(app, "payments"), name="store")
    async def store(stream):
        async for value in stream:
            table["city"] = check(value)


@scenario(no_keys=("", ""), other_keys=("ann", "bob"))
def state_that_ignores_the_key(shop, first, second):
    run(shop, without_keys)
    send(shop, f"{first}=Köln!", f"{second}=Paris", f"{first}=Rom!", partition=0)
    send(shop, "=Bonn", partition=1)
    assert replay(shop) == ["superseded", "ready"]


def grouped_by_value(app):
    table = app.Table("resident")

    @app.agent(topic(app, "payments"), name="store")
    async def store(stream):
        async for value in stream.group_by(lambda value: check(value)[0], name="city"):
            table[value[0]] = value


@scenario()
def a_failure_before_group_by_can_meet_any_key(shop):
    run(shop, grouped_by_value)
    send(shop, "ann=Köln!", partition=0)
    send(shop, "bob=Kiel", "bob=Rom!", partition=1)
    assert replay(shop) == ["superseded", "ready"]


def with_deletions(app):
    table = addresses(app)

    @app.agent(topic(app, "deposits"), name="delete")
    async def delete(stream):
        async for event in stream.events():
            table.pop(event.key, None)


@scenario()
def another_topic_has_written_the_table(shop):
    run(shop, with_deletions)
    send(shop, "bob=gone", name="deposits")
    send(shop, "ann=Köln!", "bob=Rom!")
    send(shop, "ann=gone", name="deposits")
    assert replay(shop) == ["superseded", "ready"]


def with_lookups(app):
    table, totals = app.Table("address"), topic(app, "totals")
    table.follow(topic(app, "deposits"))

    @app.agent(topic(app, "payments"), name="look_up")
    async def look_up(stream):
        async for key, value in stream.items():
            await totals.send(key=key, value=[check(value), table.get(key)])


@scenario()
def an_agent_that_only_reads_is_not_superseded(shop):
    run(shop, with_lookups)
    send(shop, "ann=Köln!", "ann=Paris")
    assert replay(shop) == ["ready"]


@scenario(compacted=("compact", "superseded"), plain=("delete", "ready"))
def an_agent_without_state_writes_a_topic(shop, policy, status):
    shop.recreate("totals", **{"cleanup.policy": policy})
    run(shop, with_lookups)
    send(shop, "ann=Köln!", "ann=Paris", "bob=Rom!")
    assert replay(shop) == [status, "ready"]


@scenario()
def later_records_have_expired(shop):
    run(shop, addresses)
    send(shop, "ann=Köln!", "ann=Paris", "bob=Rom!", partition=1)
    shop.kafka.delete_records(PAYMENTS[1], 3)
    assert replay(shop) == ["superseded", "ready"]


@scenario()
def each_partition_is_read_once(shop):
    run(shop, addresses)
    send(shop, *(f"key{n}=Köln!" for n in range(20)))
    opened, reader = [], changelog_reader.ChangelogReader

    def count(config, positions, **options):
        opened.extend(each for each in positions if each.topic == "payments")
        return reader(config, positions, **options)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(changelog_reader, "ChangelogReader", count)
        assert replay(shop) == ["ready"] * 20
    assert len(opened) == 2, opened


def readers(app, *names):
    for name in names:

        @app.agent(topic(app, "payments"), name=name)
        async def read(stream, name=name):
            async for value in stream:
                if name == "first":
                    check(value)


@scenario()
def the_failed_agent_is_gone(shop):
    run(shop, lambda app: readers(app, "first", "second"))
    send(shop, "ann=Köln!")
    shop.stop()
    shop.deploy(lambda app: readers(app, "renamed", "second"))
    assert replay(shop) == ["repeated_input"]
    shop.deploy(lambda app: readers(app, "first", "second"))
    assert replay(shop) == ["ready"]


@scenario()
def compaction_would_hide_the_key_from_another_agent(shop):
    shop.recreate("payments", **{"cleanup.policy": "compact"})
    run(shop, lambda app: readers(app, "first", "second"))
    send(shop, "ann=Köln!")
    assert replay(shop) == ["lost_input"]


def windows(app, source=lambda _app, payments: payments, **options):
    table = app.Table("minute", default=int).tumbling(60, **(options or {"grace": 10}))

    @app.agent(source(app, topic(app, "payments")), name="count")
    async def count(stream):
        async for key, value in stream.items():
            table[key] += bool(check(value))


def deduplicated(app):
    @app.agent(topic(app, "payments"), name="count")
    async def count(stream):
        async for value in stream.deduplicate(key=lambda value: value, within=60, scope="key"):
            check(value)


def send_at(shop, age_s, *records):
    """Send records of that age. Further keys advance the time in all partitions."""
    at_ms = round((env.time() - age_s) * 1000)
    send(shop, *records, timestamp_ms=at_ms)
    for number in range(12):
        shop.kafka.append("payments", b"time%d" % number, b'"%d"' % age_s, timestamp_ms=at_ms)
    shop.sleep(3)


CLOCKS = {
    "grace": (windows,),
    "expires": (partial(windows, expires=120),),
    "group_by": (partial(windows, source=grouped.keywords["source"]),),
    "deduplicate": (deduplicated,),
}


@scenario(**CLOCKS)
def the_window_has_closed(shop, declare):
    run(shop, declare)
    send_at(shop, 7200, "ann=Köln!")
    send_at(shop, 3600, "bob=Rom!")
    assert replay(shop) == ["late", "ready"]
    assert replay(shop, "--time 2h") == ["late"]
    assert replay(shop, "--time now") == ["ready"]
    assert "shop-late" not in shop.kafka.topics() or not shop.kafka.records("shop-late")


@scenario(**CLOCKS)
def the_backlog_closes_the_window(shop, declare):
    run(shop, declare)
    send_at(shop, 7200, "ann=Köln!")
    shop.stop()
    send_at(shop, 3600)
    if declare is CLOCKS["group_by"][0]:  # The copy enters the repartition topic first.
        assert replay(shop) == ["ready"]
    else:
        assert replay(shop) == ["late"]
    shop.start()
    assert "shop-late" not in shop.kafka.topics() or not shop.kafka.records("shop-late")


@scenario(running=(True,), stopped=(False,))
def idle_time_passes(shop, is_running):
    """No window is open, so the worker has no reason to commit its watermark."""
    run(shop, windows)
    send(shop, "ann=Köln!")
    if not is_running:
        shop.stop()
    shop.sleep(200)
    assert replay(shop) == ["late" if is_running else "ready"]
    if is_running:
        assert replay(shop, "--accept late") == ["ready"]
    else:
        shop.start()
    assert len(shop.kafka.records("shop-late")) == is_running

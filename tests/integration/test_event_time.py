"""Event time on real Kafka: an idle topic's windows and timers, with workers that stop or crash."""

from __future__ import annotations

import json
import random
import time
from bisect import bisect_right
from collections import Counter
from datetime import datetime
from zoneinfo import ZoneInfo

import pytest
from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient, NewTopic

from harness.kafka.topics import UNLIMITED_RETENTION, read_committed_records
from harness.waiting import until
from harness.workers.app_workers import Program
from onceflow.cli import main
from onceflow.decisions.commit.offset_metadata_codec import parse_marker
from onceflow.engine.execution.output_timestamp_policy import EventTimeHeader, parse_time_header
from onceflow.ids import Partition
from onceflow.kafka.committed_offsets import CommittedOffsetReader, OffsetReadConsistency
from onceflow.kafka.configuration import ClientConfig

pytestmark = pytest.mark.kafka

SOURCE = """
    import operator
    import os
    import time
    import onceflow
    from onceflow.engine.context.worker_context import get_context
    from onceflow.engine.context.run_mode import Clock

    now_ms = Clock.wall_ms
    Clock.wall_ms = lambda clock: now_ms(clock) + int(os.environ.get("AHEAD_MS", "0"))

    app = onceflow.App(os.environ["APP"], broker=os.environ["BROKER"], topic_partitions=2)

    def topic(name):
        quiet_s = float(os.environ["QUIET_S"]) if "QUIET_S" in os.environ else None
        name = f"{app.conf.id}-{name}"
        return app.topic(name, key_type=str, value_serializer="json", idle_after=quiet_s)

    orders, totals = topic("orders"), topic("totals")

    async def report(key, cents):
        await totals.send(key=key[0], value=[*key[1], cents])

    second = app.Table("second", default=int, on_window_close=report, late=topic("missed"))
    second = second.tumbling(1, grace=0)

    fired, ended, recent = topic("fired"), topic("ended"), topic("recent")
    spent = app.Table("spent", default=int).sliding(10, merge=operator.add, grace=3600)

    def die_if_told(name):
        told, _, point = os.environ.get("DIE", "").partition(":")
        if told == name and point:  # in what is left of this epoch
            context = get_context(app)
            context.settings = context.settings.model_copy(update={"crash_point": point})
        elif told == name:
            os.kill(os.getpid(), 9)

    async def fire(key, value):
        await fired.send(key=key, value=value)
        die_if_told(value)

    async def end(key, clicks):
        await ended.send(key=key[0], value=[*key[1], clicks])
        die_if_told("session")

    visits = app.Table("visits", default=int, on_window_close=end)
    visits = visits.session(1, merge=operator.add)
    timers = app.Timers("timers", on_due=fire)
    by_wall = app.Timers("by-wall", on_due=fire, clock="wall")

    @app.agent(orders)
    async def count(stream):
        async for event in stream.events():
            second[event.key] += event.value
            visits[event.key] += 1
            spent[event.key] += event.value
            await recent.send(key=event.key, value=spent[event.key].value())
            if event.value == 100:
                timers.set(event.key, at=event.timestamp + 1, value="event")
                by_wall.set(event.key, at=time.time() + 3600, value="wall")
"""
AT_S = 1_700_000_000
KEYS = b"a", b"d"
"""A key of each partition."""


def test_one_record_closes_its_window_and_the_next_worker_knows_it(kafka, unique, tmp_path, capsys):
    app_id = unique("clock")
    orders = f"{app_id}-orders"
    admin = AdminClient({"bootstrap.servers": kafka.bootstrap})
    admin.create_topics([NewTopic(orders, 2, 1, config=UNLIMITED_RETENTION)])[orders].result()
    program = Program(tmp_path, SOURCE, bootstrap=kafka.bootstrap, app_id=app_id)
    try:
        # The transaction leaves a marker behind the record, which no committed offset passes.
        producer = Producer({"bootstrap.servers": kafka.bootstrap, "transactional.id": app_id})
        producer.init_transactions()
        producer.begin_transaction()
        producer.produce(orders, b"7", b"a", 0, timestamp=AT_S * 1000)
        producer.commit_transaction()
        worker = program.start("one", QUIET_S="1")
        [(_, key, value)] = program.wait_values(f"{app_id}-totals", 1, partitions=2)
        assert (key, json.loads(value)) == (b"a", [AT_S, AT_S + 0.9, 7])
        assert worker.stop() == 0, worker.tail()

        with pytest.raises(SystemExit):
            main(["lag", "--app", app_id, "--broker", kafka.bootstrap, "-o", "json"])
        partitions = json.loads(capsys.readouterr().out)["partitions"]
        clocks = [row["last_commit"]["clock_ms"] for row in partitions if row["topic"] == orders]
        [clock_ms] = filter(None, clocks)  # of the other partition there was never a record
        assert clock_ms >= (AT_S + 1) * 1000

        program.send(orders, [(b"a", b"8", 0, AT_S * 1000 + 500)])
        program.start("two", QUIET_S="1")
        program.wait_values(f"{app_id}-missed", 1, partitions=2)
        [late] = read_committed_records(kafka.bootstrap, f"{app_id}-missed", 2)
        assert (late.key, late.value) == (b"a", b"8")
        # The late topic has Kafka's default retention, which would delete a record of that time.
        assert parse_time_header(f"{app_id}-missed", late.headers) == EventTimeHeader(
            AT_S * 1000 + 500
        )
        assert late.timestamp_ms > AT_S * 1000 + 500
        assert len(program.read(f"{app_id}-totals", 2)) == 1
        # It is on time for the sliding window, which has what the first worker counted.
        spent = program.wait_values(f"{app_id}-recent", 2, partitions=2)
        assert [json.loads(value) for *_, value in spent] == [7, 15]
    finally:
        program.stop_all()


def test_live_data_closes_its_last_window_without_a_setting(kafka, unique, tmp_path):
    app_id = unique("live")
    program = Program(tmp_path, SOURCE, bootstrap=kafka.bootstrap, app_id=app_id)
    try:
        program.start("one").wait_log("task_running")
        sent_s = time.monotonic()
        program.send(f"{app_id}-orders", [(b"a", b"7", None, None)])
        [(_, key, value)] = program.wait_values(f"{app_id}-totals", 1, partitions=2)
        assert (key, json.loads(value)[2]) == (b"a", 7)
        print(f"closed {time.monotonic() - sent_s:.1f} s after its record was sent")
    finally:
        program.stop_all()


BY_SHOP = """
    import os
    from pathlib import Path
    import onceflow

    app = onceflow.App(
        os.environ["APP"], broker=os.environ["BROKER"], topic_partitions=2, retries_max=1000
    )

    def topic(name):
        name = f"{app.conf.id}-{name}"
        return app.topic(name, key_type=str, value_serializer="json", idle_after=1)

    totals = topic("totals")

    async def report(key, cents):
        await totals.send(key=key[0], value=[*key[1], cents])

    second = app.Table("second", default=int, on_window_close=report, late=topic("late"))
    second = second.tumbling(1, grace=0)

    def shop_of(order):
        if order["waits"] and not Path(os.environ["GO_ON"]).exists():
            raise ValueError("not yet")
        return order["shop"]

    @app.agent(topic("orders"), order="arrival")
    async def count(stream):
        by_shop = stream.group_by(shop_of, name="shop", topic=topic("by-shop"))
        async for shop, order in by_shop.group_by(shop_of, name="again").items():
            second[shop] += 1
"""


def test_a_delayed_source_partition_causes_no_late_records(kafka, unique, tmp_path):
    """The other partitions continue through two `group_by` steps, in two workers, one of which is
    killed.
    """
    app_id, go_on = unique("clock"), tmp_path / "go-on"
    orders, by_shop = f"{app_id}-orders", f"{app_id}-by-shop"
    admin = AdminClient({"bootstrap.servers": kafka.bootstrap})
    admin.create_topics([NewTopic(orders, 2, 1, config=UNLIMITED_RETENTION)])[orders].result()
    program = Program(tmp_path, BY_SHOP, bootstrap=kafka.bootstrap, app_id=app_id, static=True)
    offsets = CommittedOffsetReader(ClientConfig(kafka.bootstrap))
    sent = Counter()

    def send(number, *seconds, waits=False):
        rows = []
        for second in seconds:
            shop = "abc"[len(sent) % 3]
            sent[shop, AT_S + second] += 1
            value = json.dumps({"shop": shop, "waits": waits}).encode()
            rows.append((b"", value, number, (AT_S + second) * 1000))
        program.send(orders, rows)

    def is_followed():
        """Whether all partitions behind have the clock of the slow one, with news of the other."""
        send(0, 100)
        behind = frozenset(Partition(by_shop, number) for number in (0, 1))
        found = offsets.read_blocking(app_id, behind, OffsetReadConsistency.LATEST)
        markers = [parse_marker(at.metadata) for at in found.values()]
        clocks = {marker.clock and marker.clock.clock_ms for marker in markers if marker}
        return clocks == {(AT_S + 1) * 1000}

    def start(name):
        return program.start(name, GO_ON=str(go_on))

    try:
        send(1, 1)
        send(1, 2, waits=True)
        first = start("one")
        start("two")
        until(is_followed, program.tails)
        first.kill()
        send(1, 3, 3, 50)
        start("one")
        go_on.touch()
        rows = program.wait_values(f"{app_id}-totals", len(sent), partitions=2)
        told = Counter()
        for _, key, value in rows:
            start_s, _, count = json.loads(value)
            assert (key.decode(), start_s) not in told, "told twice"
            told[key.decode(), start_s] = count
        assert told == sent
        assert read_committed_records(kafka.bootstrap, f"{app_id}-late", 2) == []
    finally:
        offsets.close()
        program.stop_all()


def test_results_due_after_downtime_are_emitted_once_despite_worker_crashes(
    kafka, unique, tmp_path
):
    app_id = unique("timers")
    orders = f"{app_id}-orders"
    admin = AdminClient({"bootstrap.servers": kafka.bootstrap})
    admin.create_topics([NewTopic(orders, 2, 1, config=UNLIMITED_RETENTION)])[orders].result()
    program = Program(tmp_path, SOURCE, bootstrap=kafka.bootstrap, app_id=app_id, static=True)
    try:
        program.send(orders, [(key, b"100", None, AT_S * 1000) for key in KEYS])
        program.start("one", QUIET_S="3600")
        program.wait_values(f"{app_id}-recent", 2, partitions=2)
        program.workers[-1].kill()
        # An hour later by both clocks.
        program.send(orders, [(key, b"1", None, (AT_S + 3600) * 1000) for key in KEYS])
        later = {"AHEAD_MS": "3600000", "QUIET_S": "1"}
        for told in ("wall:after_flush", "session", "event:after_commit"):
            program.start("one", DIE=told, **later).wait_killed()
        program.start("one", **later)
        rows = program.wait_values(f"{app_id}-ended", 4, partitions=2)
        assert program.workers[-1].stop() == 0, program.tails()
        expected = [(key, at_s) for key in KEYS for at_s in (AT_S, AT_S + 3600)]
        assert sorted((key, json.loads(value)[0]) for _, key, value in rows) == expected
        rows = program.read(f"{app_id}-fired", 2)
        expected = [(key, value) for key in KEYS for value in (b'"event"', b'"wall"')]
        assert sorted((key, value) for _, key, value in rows) == expected
    finally:
        program.stop_all()


JOINED = """
    matched = topic("matched")

    paid = app.join(
        orders, topic("payments"), within=(0, 1), how="left", late=topic("late-payments")
    )

    @app.agent(paid)
    async def match(stream):
        async for key, (_, payment) in stream.items():
            await matched.send(key=key, value=payment)
            die_if_told("alone" if payment is None else "pair")
"""


def test_matched_and_unmatched_join_results_are_emitted_once_despite_worker_crashes(
    kafka, unique, tmp_path
):
    app_id = unique("join")
    topics = [f"{app_id}-orders", f"{app_id}-payments"]
    admin = AdminClient({"bootstrap.servers": kafka.bootstrap})
    for made in admin.create_topics(
        [NewTopic(name, 2, 1, config=UNLIMITED_RETENTION) for name in topics]
    ).values():
        made.result()
    program = Program(
        tmp_path, SOURCE + JOINED, bootstrap=kafka.bootstrap, app_id=app_id, static=True
    )
    at_ms = AT_S * 1000
    try:
        program.send(topics[1], [(b"a", b"7", 0, at_ms + 1000)])
        program.send(topics[0], [(b"a", b"1", 0, at_ms), (b"b", b"2", 1, at_ms)])
        for told in ("pair", "alone"):
            program.start("one", QUIET_S="1", DIE=told).wait_killed()
        program.start("one", QUIET_S="1")
        rows = program.wait_values(f"{app_id}-matched", 2, partitions=2)
        assert sorted(row[1:] for row in rows) == [(b"a", b"7"), (b"b", None)]
        program.send(topics[1], [(b"b", b"8", 1, at_ms + 500)])
        until(
            lambda: read_committed_records(kafka.bootstrap, f"{app_id}-late-payments", 2),
            program.tails,
        )
        assert len(program.read(f"{app_id}-matched", 2)) == 2
    finally:
        program.stop_all()


VALUED = """
    valued = topic("valued")
    prices = app.Table("prices", history=3600).follow(topic("changes"))

    @app.agent(topic("sales"), after=[prices])
    async def value(stream):
        async for event in stream.events():
            price = prices[event.key].at(event.timestamp)
            await valued.send(key=event.key, value=[event.value, price])
            die_if_told(str(event.value))
"""


def test_a_temporal_join_uses_the_price_at_event_time_despite_a_worker_crash(
    kafka, unique, tmp_path
):
    app_id, chance = unique("asof"), random.Random(7)
    sales, changes = topics = [f"{app_id}-sales", f"{app_id}-changes"]
    admin = AdminClient({"bootstrap.servers": kafka.bootstrap})
    for made in admin.create_topics(
        [NewTopic(name, 2, 1, config=UNLIMITED_RETENTION) for name in topics]
    ).values():
        made.result()
    program = Program(
        tmp_path, SOURCE + VALUED, bootstrap=kafka.bootstrap, app_id=app_id, static=True
    )
    prices = {key: sorted(chance.sample(range(10_000), 2_000)) for key in (*KEYS, b"b")}
    sold = [(chance.choice([*prices]), chance.randrange(11_000)) for _ in range(600)]
    expected = []
    for n, (key, at) in enumerate(sold):
        held = bisect_right(prices[key], at)
        expected.append([n, prices[key][held - 1] if held else None])

    def rows(*given):
        return [(key, b"%d" % n, None, AT_S * 1000 + at) for key, n, at in given]

    def found(count):
        values = program.wait_values(f"{app_id}-valued", count, partitions=2)
        return sorted(json.loads(value) for *_, value in values)

    try:
        program.send(sales, rows(*[(key, n, at) for n, (key, at) in enumerate(sold)]))
        every = [(key, at, at) for key, times in prices.items() for at in times]
        program.send(changes, rows(*chance.sample(every, len(every))))
        program.start("one", DIE="300", QUIET_S="1").wait_killed()
        program.start("one", QUIET_S="1")
        assert found(600) == expected
        for n in range(600, 603):  # the client tells that nothing else came
            program.send(changes, rows((b"a", n, 20_000 + n)))
            program.send(sales, rows((b"a", n, 30_000)))
            assert found(n + 1)[n] == [n, n]
        assert program.workers[-1].stop() == 0, program.tails()
    finally:
        program.stop_all()


PAST_DAY = """
    import os
    import onceflow

    app = onceflow.App(os.environ["APP"], broker=os.environ["BROKER"], topic_partitions=2)

    def topic(name, **options):
        name = f"{app.conf.id}-{name}"
        return app.topic(name, key_type=str, value_serializer="json", **options)

    rides, hours = topic("rides", time="ride.at", time_zone="Europe/Berlin"), topic("hours")

    async def report(key, metres):
        await hours.send(key=key[0], value=[key[1][0], metres])

    def by_hour(name):
        table = app.Table(name, default=int, on_window_close=report, late=topic("late"))
        return table.tumbling(3600, grace=600)

    by_bike, by_town = by_hour("by-bike"), by_hour("by-town")

    @app.agent(rides)
    async def count_bikes(stream):
        async for bike, value in stream.items():
            by_bike[bike] += value["metres"]

    @app.agent(app.group_by(rides, lambda value: value["town"], name="town"))
    async def count_towns(stream):
        async for town, value in stream.items():
            by_town[town] += value["metres"]
"""


def test_historical_records_are_counted_in_their_event_time_windows(kafka, unique, tmp_path):
    """The Kafka timestamps are current and would put all records into one or two hourly windows."""
    app_id, chance = unique("past"), random.Random(7)
    rides, letters = f"{app_id}-rides", f"{app_id}-dead-letter"
    admin = AdminClient({"bootstrap.servers": kafka.bootstrap})
    admin.create_topics([NewTopic(rides, 2, 1, config=UNLIMITED_RETENTION)])[rides].result()
    program = Program(tmp_path, PAST_DAY, bootstrap=kafka.bootstrap, app_id=app_id)
    midnight = datetime(2025, 3, 30, tzinfo=ZoneInfo("Europe/Berlin")).timestamp()
    expected, rows = Counter(), []
    for second in range(0, 23 * 3600, 60):  # that day has 23 hours
        at_s = midnight + max(0, second - chance.randrange(600))
        bike, town, metres = chance.randrange(5), chance.choice("xy"), chance.randrange(9000)
        at = datetime.fromtimestamp(at_s, ZoneInfo("Europe/Berlin"))
        ride = {"at": at.replace(tzinfo=None).isoformat()}
        value = json.dumps({"ride": ride, "town": town, "metres": metres}).encode()
        rows.append((b"%d" % bike, value, None, None))
        for key in (str(bike), town):
            expected[key, at_s // 3600 * 3600] += metres
    untimed = b'{"ride":{"at":"soon"},"town":"x","metres":1}'
    rows.insert(700, (b"1", untimed, 1, None))
    try:
        program.send(rides, rows)
        worker = program.run("one")
        assert worker.wait() == 1, worker.tail()  # The untimed record is dead-lettered.
        assert "run_over" in worker.log()
        assert program.run("one").wait() == 0, program.tails()  # It closes the last windows.
        told = Counter()
        for _, key, value in program.read(f"{app_id}-hours", 2):
            start_s, metres = json.loads(value)
            assert (key.decode(), start_s) not in told, "told twice"
            told[key.decode(), start_s] = metres
        assert told == expected
        refused = read_committed_records(kafka.bootstrap, letters)
        assert {each.value for each in refused} == {untimed}
        assert all(b"no event time: " in dict(each.headers)["onceflow-error"] for each in refused)
    finally:
        program.stop_all()

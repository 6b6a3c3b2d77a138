"""``onceflow worker --until-end`` on a real Kafka: all input is read and all windows close, despite
kills.
"""

from __future__ import annotations

import json
import random
import time
from collections import Counter

import pytest
from confluent_kafka.admin import AdminClient, NewTopic

from harness.kafka.topics import read_committed_records
from harness.workers.app_workers import Program

pytestmark = pytest.mark.kafka

SOURCE = """
    import os
    import onceflow

    app = onceflow.App(os.environ["APP"], broker=os.environ["BROKER"], topic_partitions=2)

    def topic(name):
        return app.topic(f"{app.conf.id}-{name}", key_type=str, value_serializer="json")

    totals, best = topic("totals"), topic("best")

    async def report(key, count):
        await totals.send(key=key[0], value=[int(key[1][0]), count])
        hour[key[0]] = [*hour[key[0]].value(), count]

    async def report_best(key, counts):
        await best.send(key=key[0], value=[int(key[1][0]), sorted(counts)])

    minute = app.Table("minute", default=int, on_window_close=report, late=topic("late"))
    minute = minute.tumbling(60, grace=10)
    hour = app.Table("hour", default=list, on_window_close=report_best, late=topic("lost"))
    hour = hour.tumbling(3600, grace=60)

    @app.agent(topic("orders"))
    async def count(stream):
        async for shop in stream.group_by(lambda shop: shop, name="shop"):
            if shop == "never":
                raise ValueError(shop)
            minute[shop] += 1
"""
AT_S = 1_700_000_000 // 3600 * 3600


class Orders:
    """What is sent, and what is to be told of it."""

    def __init__(self, program):
        self.program = program
        self.random = random.Random(1)
        self.counts = Counter()

    def send(self, first_s, last_s, many):
        """Send orders that are up to ten seconds out of order in their partition."""
        rows = []
        for number in range(many):
            at_s = first_s + (last_s - first_s) * number // many - self.random.randrange(10)
            at_s, shop = max(at_s, first_s), self.random.choice("abc")
            self.counts[shop, (AT_S + at_s) // 60 * 60] += 1
            rows.append((b"", json.dumps(shop).encode(), number % 2, (AT_S + at_s) * 1000))
        self.program.send(f"{self.program.app_id}-orders", rows)

    def told(self, topic):
        """What was told of each window."""
        found = {}
        for record in read_committed_records(
            self.program.bootstrap, f"{self.program.app_id}-{topic}", 2
        ):
            start_s, value = json.loads(record.value)
            assert (record.key.decode(), start_s) not in found, "told twice"
            found[record.key.decode(), start_s] = value
        return found

    def per_hour(self):
        """What the second table is to tell."""
        hours = {}
        for (shop, start_s), count in self.counts.items():
            hours.setdefault((shop, start_s // 3600 * 3600), []).append(count)
        return {window: sorted(counts) for window, counts in hours.items()}


@pytest.fixture
def program(kafka, unique, tmp_path):
    app_id = unique("bounded")
    admin = AdminClient({"bootstrap.servers": kafka.bootstrap})
    name = f"{app_id}-orders"
    admin.create_topics([NewTopic(name, 2, 1)])[name].result()
    made = Program(tmp_path, SOURCE, bootstrap=kafka.bootstrap, app_id=app_id)
    yield made
    made.stop_all()


def test_a_killed_and_restarted_run_emits_every_window_once(program):
    program.static = True
    orders = Orders(program)
    orders.send(0, 5_000, 6_000)
    point = {"ONCEFLOW_CRASH_POINT": "after_commit:9", "ONCEFLOW_COMMIT_RECORDS": "500"}
    program.run("one", **point).wait_killed()
    assert program.run("one").wait() == 0, program.tails()
    assert orders.told("totals") == orders.counts
    assert orders.told("best") == orders.per_hour()

    orders.send(10_800, 11_000, 100)  # later runs go on behind the last window
    assert program.run("one").wait() == 0, program.tails()
    assert orders.told("totals") == orders.counts
    assert orders.told("best") == orders.per_hour()
    assert not orders.told("late")
    assert not orders.told("lost")

    program.send(f"{program.app_id}-orders", [(b"", b'"never"', 0, None)])
    unending = program.run("one", ONCEFLOW_RETRIES_MAX="1000")
    unending.wait_log("record_failed")
    assert unending.stop() == 1


def test_several_workers_read_and_one_closes_the_windows(program):
    orders = Orders(program)
    orders.send(0, 5_000, 2_000)
    assert program.run("all", OPTIONS="--processes 2").wait() == 0, program.tails()
    assert orders.told("totals") == orders.counts
    assert orders.told("best") == orders.per_hour()


def test_the_present_stays_open_until_close_all(program):
    orders = Orders(program)
    now_s = int(time.time()) - AT_S
    orders.send(0, 100, 10)
    past = dict(orders.counts)
    orders.send(now_s + 1800, now_s + 1801, 4)
    run = program.run("all", OPTIONS="--processes 2")
    assert run.wait() == 0, program.tails()
    assert orders.told("totals") == past
    assert "minute (next due " in run.log()
    orders.send(now_s + 1800, now_s + 1801, 4)
    assert program.run("all", OPTIONS="--close-all").wait() == 0, program.tails()
    assert orders.told("totals") == orders.counts
    assert orders.told("best") == orders.per_hour()


def test_dead_letters_fail_the_run_that_wrote_them_unless_they_are_accepted(program):
    def fail_in_both_partitions():
        rows = [(b"", b'"never"', number, AT_S * 1000) for number in (0, 1)]
        program.send(f"{program.app_id}-orders", rows)

    totals = f"{program.app_id}-totals"
    program.send(f"{program.app_id}-orders", [(b"k", b'"berlin"', 0, AT_S * 1000)])
    fail_in_both_partitions()
    run = program.run("all", OPTIONS="--processes 2", ONCEFLOW_RETRIES_MAX="0")
    assert run.wait() == 1, program.tails()
    assert "run_dead_lettered" in run.log()
    assert "restarted" not in run.log()
    assert not program.read(totals, 2), "the window must stay open for a replay"
    assert program.run("all").wait() == 0, program.tails()
    assert len(program.read(totals, 2)) == 1
    fail_in_both_partitions()
    assert program.run("all", ONCEFLOW_ON_ERROR="dead_letter").wait() == 0, program.tails()

"""Point-in-time replay: historical records are reprocessed with the table state of their time."""

from __future__ import annotations

import asyncio
import json
import os
import select
import socket
import time
import uuid
from contextlib import closing

import pytest

from harness.waiting import until
from harness.workers.app_workers import Program
from harness.workers.fork_server import run_script, script
from onceflow.ids import Partition
from onceflow.kafka.admin import KafkaAdmin, set_topic_configs
from onceflow.kafka.configuration import ClientConfig

pytestmark = pytest.mark.kafka

SOURCE = """
    import os, onceflow

    place = os.environ["APP"]
    app = onceflow.App(place, broker=os.environ["BROKER"], topic_partitions=2, state_history="1h")
    orders = app.topic(place + "-orders", key_type=str, value_type=int)
    counted = app.topic(place + "-counted", value_serializer="json")
    closed = app.topic(place + "-closed", value_serializer="json")
    total, by_tens = app.Table("total", default=int), app.Table("by_tens", default=int)

    async def close(key, count):
        await closed.send(key=key[0], value=[*key[1], count])

    window = app.Table("window", default=int, on_window_close=close).tumbling(1.0, grace=0)

    @app.agent(orders, on_error="dead_letter")
    async def count(stream):
        async for key, number in stream.items():
            if number == 7777 and "FAILS" in os.environ:
                raise ValueError(number)
            total[key] += number
            window[key] += 1
            await counted.send(key=key, value=total[key])

    @app.agent(orders)
    async def group(stream):
        async for number in stream.group_by(lambda number: str(number % 10), name="tens"):
            by_tens[str(number % 10)] += 1
"""


def _with_app(arguments):
    """Name the application behind the command."""
    words = 2 if arguments[0] == "state" else 1
    return [*arguments[:words], "program:app", *arguments[words:]]


class Shop:
    """An application with a past."""

    def __init__(self, directory, bootstrap, app_id, source=SOURCE):
        self.program = Program(directory, source, bootstrap=bootstrap, app_id=app_id)
        self.app_id, self.sent = app_id, 0

    def send(self, count):
        """Send orders of five customers, one after the other; wait for their results."""
        for _ in range(count // 20):
            now_ms = int(time.time() * 1000)
            numbers = range(self.sent, self.sent + 20)
            rows = [(b"k%d" % (n % 5), b"%d" % n, None, now_ms) for n in numbers]
            self.program.send(f"{self.app_id}-orders", rows)
            self.sent += len(numbers)
        self.program.wait_values(f"{self.app_id}-counted", self.sent, 2)

    def run(self, *arguments, code=0):
        """Run a command; its output, or its message if it rejects the request."""
        environ = {"BROKER": f"onceflow://{self.program.bootstrap}", "APP": self.app_id}
        done = run_script(
            [script("onceflow"), *_with_app(arguments)],
            env={**os.environ, **environ},
            cwd=self.program.directory,
        )
        assert done.returncode == code, done.stdout + done.stderr
        return done.stderr if code == 2 else done.stdout


@pytest.fixture(scope="module")
def shop(tmp_path_factory, kafka):
    """An application that had 600 orders and one that it gave up, and is stopped."""
    app_id = f"past-{uuid.uuid4().hex[:8]}"
    made = Shop(tmp_path_factory.mktemp("shop"), kafka.bootstrap, app_id)
    worker = made.program.start("one", FAILS="1")
    made.send(20)
    # From here on all partitions are known: those of group_by() come later than the others.
    made.program.wait_values(f"{app_id}-by_tens-changelog", 10, 2)
    made.send(180)
    made.middle_ms = int(time.time() * 1000)
    time.sleep(0.01)
    made.program.send(f"{app_id}-orders", [(b"k0", b"7777", None, None)])
    made.program.wait_values(f"{app_id}-dead-letter", 1)
    made.send(400)
    assert worker.stop() == 0
    yield made
    made.program.stop_all()


def total(count, key=1):
    """What the orders of a customer come to, of the first ``count`` of all."""
    return sum(number for number in range(count) if number % 5 == key)


def test_an_audit_agrees_with_a_sound_application(shop):
    found = json.loads(shop.run("audit", "-o", "json"))
    assert found["differences"] == []
    assert (found["rows"]["by_tens"], found["rows"]["total"]) == (10, 5)


def test_the_cost_of_state_history_is_estimated_from_the_changelogs(shop):
    past = json.loads(shop.run("topology", "--resources", "-o", "json"))["past"]
    changelogs = [f"{shop.app_id}-{table}-changelog" for table in ("total", "by_tens", "window")]
    rows = [row for name in changelogs for row in shop.program.read(name, 2)]
    size_bytes = sum(len(key) + len(value or b"") for _, key, value in rows)
    # Besides rows there is the end of each transaction.
    assert len(rows) <= past["writes"] < 3 * len(rows)
    assert size_bytes / 2 < past["size_bytes"] < 4 * size_bytes


def test_an_entry_can_be_read_as_of_an_earlier_time(shop):
    for moment, count in ((str(shop.middle_ms), 200), ("0s", 600)):
        found = json.loads(shop.run("state", "get", "total", "k1", "--at", moment, "-o", "json"))
        assert [row["value"] for row in found["rows"]] == [total(count)]


def test_a_replay_shows_what_one_customer_got(shop):
    lines = shop.run("replay", "--last", "10m", "--key", "k1", "-o", "json").splitlines()
    found = [json.loads(line) for line in lines]
    results = [row["value"] for row in found if row.get("topic") == f"{shop.app_id}-counted"]
    assert results[-116:] == [total(number + 1) for number in range(21, 600, 5)]
    taken = [row["value"] for row in found if row.get("topic") == f"{shop.app_id}-orders"]
    assert taken[-116:] == [*range(21, 600, 5)]
    closed = [row["value"] for row in found if row.get("topic") == f"{shop.app_id}-closed"]
    assert {row["key"] for row in found} == {"k1"}
    assert closed


def test_a_changed_program_differs_where_it_is_changed(shop):
    shop.run("replay", "--last", "10m", "--save", "before.jsonl")
    assert "equal" in shop.run("replay", "--against", "before.jsonl")
    path = shop.program.directory / "program.py"
    source = path.read_text()
    path.write_text(source.replace("window[key] += 1", "window[key] += number > 300"))
    try:
        lines = shop.run("replay", "--against", "before.jsonl", "-o", "json", code=1)
        shop.run("replay", "--against", "before.jsonl", "--expect", f"{shop.app_id}-closed")
    finally:
        path.write_text(source)
    changed = {json.loads(line)["name"] for line in lines.splitlines()}
    assert changed == {f"{shop.app_id}-closed"}


CALLING = """
    import socket

    @app.task
    async def pay_out():
        open("task-ran", "w").close()

    @app.agent(orders)
    async def notify(stream):
        async for number in stream:
            try:
                if number == 500:
                    socket.create_connection(("127.0.0.1", {port})).close()
            except Exception:
                pass
"""

WAITING = """
    import asyncio

    loaded = asyncio.Event()

    @app.task
    async def load_rates():
        loaded.set()

    @app.agent(orders)
    async def convert(stream):
        {before}
        async for _ in stream:
            await loaded.wait()
"""


def test_an_external_call_stops_a_replay_and_tasks_do_not_run(shop, tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as service:
        source = SOURCE + CALLING.format(port=service.getsockname()[1])
        calling = Shop(tmp_path, shop.program.bootstrap, shop.app_id, source)
        message = " ".join(calling.run("audit", "--last", "1h", code=2).split())
        assert "notify tried to connect to 127.0.0.1" in message
        assert "--with-calls" in message
        assert not select.select([service], [], [], 0)[0]
        calling.run("replay", "--last", "1h", "--with-calls")
        assert select.select([service], [], [], 0)[0]
    assert not (tmp_path / "task-ran").exists()


@pytest.mark.parametrize("before", ["pass", "await loaded.wait()"])
def test_an_agent_that_waits_for_a_task_ends_a_replay(shop, tmp_path, before):
    source = SOURCE.replace('"1h"', '"1h", record_timeout_s=1') + WAITING.format(before=before)
    waiting = Shop(tmp_path, shop.program.bootstrap, shop.app_id, source)
    assert "audit: load_rates" in " ".join(waiting.run("replay", "--last", "1h", code=2).split())


@pytest.mark.long
def test_the_history_ends_where_kafka_did_not_retain_it(tmp_path, kafka, unique):
    shop = Shop(tmp_path, kafka.bootstrap, unique("cut"))
    changelog, lag = f"{shop.app_id}-total-changelog", "min.compaction.lag.ms"
    with closing(KafkaAdmin(ClientConfig(kafka.bootstrap))) as admin:
        worker = shop.program.start("one")
        quick = {"segment.ms": "100", "min.cleanable.dirty.ratio": "0.01"}
        shop.send(20)
        asyncio.run(set_topic_configs(admin, {changelog: quick}))
        shop.program.wait_values(f"{shop.app_id}-by_tens-changelog", 10, 2)
        shop.send(20)
        moment = str(int(time.time() * 1000))
        for _ in range(3):
            time.sleep(0.2)  # Only closed segments are compacted.
            shop.send(20)
        assert worker.stop() == 0
        get = ("state", "get", "total", "k1", "--at", moment)
        assert str(total(40)) in shop.run(*get)

        orders = [Partition(f"{shop.app_id}-orders", number) for number in (0, 1)]
        asyncio.run(admin.delete_records(asyncio.run(admin.fetch_end_offsets(orders))))
        assert "input records" in shop.run("replay", "--at", moment, code=2)

        asyncio.run(set_topic_configs(admin, {changelog: {lag: "0"}}))
        until(lambda: b"%d" % total(40) not in [row[2] for row in shop.program.read(changelog, 2)])
        assert f"its {lag} is 0" in shop.run(*get, code=2)
        asyncio.run(set_topic_configs(admin, {changelog: {lag: "3600000"}}))
        assert "may be missing" in shop.run(*get, code=2)


WIDE = """
    import os, operator, onceflow

    place = os.environ["APP"]
    app = onceflow.App(place, broker=os.environ["BROKER"], topic_partitions=2, state_history="1h")
    orders = app.topic(place + "-orders", key_type=str, value_type=int)
    payments = app.topic(place + "-payments", key_type=str, value_type=int)
    counted = app.topic(place + "-counted", value_serializer="json")
    reminded = app.topic(place + "-reminded", value_serializer="json")
    by_tens, tags = app.Table("by_tens", default=int), app.SetTable("tags")
    hourly = app.Table("hourly", default=int).tumbling(2.0, expires=10.0)

    async def over(key, count):
        await reminded.send(key=key[0], value=count)

    visits = app.Table("visits", default=int, on_window_close=over)
    visits = visits.session(gap=0.5, grace=0, merge=operator.add)

    async def remind(key, number):
        await reminded.send(key=key, value=number)

    unpaid = app.Timers("unpaid", on_due=remind, grace=0)

    @app.agent(orders)
    async def count(stream):
        async for event in stream.events():
            visits[event.key] += 1
            hourly[event.key] += 1
            tags[event.key].add(event.value % 7)
            unpaid.set(f"{event.key}:{event.value}", at=event.timestamp + 1, value=event.value)
            await counted.send(key=event.key, value=event.value)

    @app.agent(orders)
    async def group(stream):
        async for number in stream.group_by(lambda number: str(number % 10), name="tens"):
            by_tens[str(number % 10)] += 1

    paid = app.join(orders, payments, within=(0, 1), grace=0, how="left")
    pairs = app.Table("pairs", default=int)

    @app.agent(paid)
    async def settle(stream):
        async for key, (order, payment) in stream.items():
            pairs[f"{key}:{order}"] += 1 if payment is None else 2
"""


@pytest.mark.long
def test_an_hour_with_kills_is_replayed_to_the_present_rows(tmp_path, kafka, unique):
    """Covers all table types and two workers, each of which is killed; replays from several
    checkpoints.
    """
    shop = Shop(tmp_path, kafka.bootstrap, unique("wide"), WIDE)
    workers = [shop.program.start(name) for name in ("one", "two")]
    moments = []
    for turn in range(6):
        shop.send(400)
        moments.append(int(time.time() * 1000))
        if turn in {2, 4}:
            workers[turn // 2 - 1].kill()
            workers[turn // 2 - 1] = shop.program.start(workers[turn // 2 - 1].name)
        shop.send(200)
    assert {worker.stop() for worker in workers} == {0}
    for moment_ms in moments[1::2]:
        seconds = int(time.time() - moment_ms / 1000)
        found = json.loads(shop.run("audit", "--last", f"{seconds}s", "-o", "json"))
        assert found["differences"] == [], found
        assert found["unsteady"] == []
    shop.run("state", "set", "by_tens", "3", "9999", "--execute")
    worker = shop.program.start("one")
    shop.send(20)
    assert worker.stop() == 0
    found = json.loads(shop.run("audit", "-o", "json", code=1))
    assert [(each["table"], each["key"]) for each in found["differences"]] == [("by_tens", "3")]

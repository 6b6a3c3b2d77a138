"""An application that uses every feature is killed repeatedly, and all its results are exact.

Its worker crashes at three points of its epochs, then repeatedly on a poison pill, and is restarted
with the same name. All input is processed before the first test runs. Each test reads the topics or
the stores and checks one property.
"""

from __future__ import annotations

import json
import uuid
from collections import Counter, defaultdict

import pytest
from confluent_kafka.admin import AdminClient, NewTopic

from harness.kafka.topics import read_committed_records
from harness.workers.app_workers import Program
from onceflow.decisions.commit.crash_points import CrashPoint

pytestmark = pytest.mark.kafka

SOURCE = """
    import os
    import signal

    import faust
    import onceflow

    app = onceflow.App(
        os.environ["APP"], broker=os.environ["BROKER"], topic_partitions=2,
        consumer_auto_offset_reset="earliest",
    )

    def topic(name, **options):
        return app.topic(f"{app.conf.id}-{name}", **{"value_serializer": "json", **options})

    inputs = topic("in", key_type=str)
    seen, grouped, closed, told, sizes = (
        topic(name, partitions=1) for name in ("seen", "grouped", "closed", "told", "sizes")
    )

    totals = app.Table("totals", default=int)
    hops = app.Table("hops", default=int).hopping(20, 10)
    members = app.SetTable(
        "members", start_manager=True, manager_topic_name=f"{app.conf.id}-members-manager"
    )
    known = app.GlobalTable("known")
    groups = app.Table("groups", default=int)
    closings = app.Table("closings", default=int, per_partition=True)

    async def window_closed(key, value):
        closings["all"] += 1
        await closed.send(value=[key[0], key[1][0], value, closings["all"]])

    counts = app.Table("counts", default=int, on_window_close=window_closed).tumbling(
        10, expires=20, key_index=True
    )

    @app.agent(inputs)
    async def counting(stream):
        async for event in stream.events():
            key, n = event.key, event.value["n"]
            totals[key] += 1
            counts[key] += 1
            hops[key] += 1
            if n % 10 == 0:
                known[key] = n
                await members.manager.add(key, n)
            if n % 40 == 30:
                await members.manager.discard(key, n)
            await seen.send(value=[
                key, n, totals[key], counts[key].current(), hops[key].current()
            ])

    @app.agent(inputs)
    async def grouping(stream):
        async for value in stream.group_by(lambda value: value["g"], name="g"):
            groups[value["g"]] += 1
            await grouped.send(value=[value["g"], value["n"], groups[value["g"]]])

    trades = topic("in", key_type=bytes, value_type=bytes, value_serializer="raw")
    sums = topic("sums", key_type=bytes, value_serializer="raw")
    aggregate = onceflow.WindowedAggregate(
        app, "sums-of", onceflow.Windows(20.0, 10.0), value="v",
        aggregates=("count", "sum"), output=sums, partitions=2,
    )

    @app.agent(trades)
    async def adding(stream):
        async for batch in stream.batches():
            aggregate.update(batch)

    class Size(faust.Record):
        symbol: str
        amount: int

    @app.agent(topic("sized", value_type=Size), on_error="skip")
    async def measuring(stream):
        async for batch in stream.batches():
            for row in batch.to_arrow().select(["symbol", "amount"]).to_pylist():
                await sizes.send(value=row)

    handled = app.Table("handled", default=int)

    @app.agent(topic("orders", key_type=str))
    async def handling(stream):
        async for key, value in stream.items():
            handled[key] += 1
            await told.send(value=[value, handled[key]])
            if value == "poison":
                raise ValueError("cannot process poison")
            if value == "deadly":
                os.kill(os.getpid(), signal.SIGKILL)

    @app.agent(topic("questions", key_type=str))
    async def answering(stream):
        async for key, value in stream.items():
            facts = {name: known.get(name) for name in value}
            await told.send(value={"key": key, "members": sorted(members[key]), "known": facts})
"""

POINTS = (CrashPoint.AFTER_PRODUCE, CrashPoint.BEFORE_COMMIT, CrashPoint.AFTER_COMMIT)
SMALL = {
    # Many epochs: those in which it dies are neither the first nor the last.
    "ONCEFLOW_COMMIT_RECORDS": "40",
    "ONCEFLOW_RUN_RECORDS": "10",
    "ONCEFLOW_STATE_MEMORY_BYTES": str(32 << 20),
}
BEGUN_S = 1_700_000_000
KEYS = [f"k{n}" for n in range(6)]
INPUT = [{"n": n, "k": KEYS[n % 6], "g": f"g{n % 7}", "v": n % 11} for n in range(600)]
"""Three of them to a second of event time."""
ORDERS = ["one", "two", "poison", "three"]
LAST_ORDERS = ["deadly", "four", "five"]
OUTLIVED = [[value, n] for n, value in enumerate(["one", "two", "three", "four", "five"], 1)]


class Life:
    """The application's life; it is over when the tests look."""

    def __init__(self, program):
        self.program = program
        self.deaths = 0

    def live(self):
        self.make_topics("in", "sized", "orders", "questions")
        self.send("in", [(each["k"], each, BEGUN_S + each["n"] // 3) for each in INPUT])
        for point in POINTS:
            self.start(ONCEFLOW_CRASH_POINT=f"{point}:3").wait_killed()
        # Only now, since a record that waits while others kill the process is suspected as well.
        hasty = {"ONCEFLOW_RETRIES_MAX": "0", "ONCEFLOW_RETRY_BACKOFF_MS": "10"}
        worker = self.start()
        for topic in ("seen", "grouped"):
            self.values(topic, len(INPUT))
        assert worker.stop() == 0, worker.tail()
        sizes = [{"symbol": "s", "amount": n} for n in range(20)]
        sizes.insert(7, {"symbol": "bad", "amount": "many"})
        self.send("sized", [("k", size, None) for size in sizes])
        self.send("orders", [("k", each, None) for each in ORDERS])
        worker = self.start(**hasty)
        self.values("sizes", 20)
        self.values("told", len(ORDERS) - 1)
        self.send("orders", [("k", each, None) for each in LAST_ORDERS])
        while len(self.values("told")) < len(OUTLIVED):
            if not worker.running:
                worker.wait_killed()
                self.deaths += 1
                worker = self.start(**hasty)
        self.send("questions", [(key, KEYS, None) for key in KEYS])
        self.values("told", len(OUTLIVED) + len(KEYS))
        assert worker.stop() == 0, worker.tail()

    def start(self, **environ):
        return self.program.start("one", **SMALL, **environ)

    def make_topics(self, *names):
        admin = AdminClient({"bootstrap.servers": self.program.bootstrap})
        new = [NewTopic(f"{self.program.app_id}-{name}", 2, 1) for name in names]
        for made in admin.create_topics(new).values():
            made.result()

    def send(self, topic, rows):
        """Produce rows of (key, value, second)."""
        encoded = [
            (key and key.encode(), json.dumps(value).encode(), None, second and second * 1000)
            for key, value, second in rows
        ]
        self.program.send(f"{self.program.app_id}-{topic}", encoded)

    def values(self, topic, wanted=0):
        """Values of a topic of one partition, at least so many."""
        rows = self.program.wait_values(f"{self.program.app_id}-{topic}", wanted)
        return [json.loads(value) for _, _, value in rows]

    def records(self, topic, partitions=1):
        return read_committed_records(
            self.program.bootstrap, f"{self.program.app_id}-{topic}", partitions
        )


@pytest.fixture(scope="module")
def life(kafka, tmp_path_factory):
    app_id = f"all-{uuid.uuid4().hex[:8]}"
    place = tmp_path_factory.mktemp("all")
    program = Program(place, SOURCE, bootstrap=kafka.bootstrap, app_id=app_id, static=True)
    lived = Life(program)
    try:
        lived.live()
        yield lived
    finally:
        program.stop_all()


def by_first(rows):
    found = defaultdict(list)
    for first, *others in rows:
        found[first].append(others)
    return found


def second_of(value):
    return BEGUN_S + value["n"] // 3


def test_each_record_sees_the_state_of_exactly_the_preceding_records(life):
    """Plain, tumbling and hopping tables, in the outputs of the records themselves."""
    totals, windows, expected = Counter(), Counter(), defaultdict(list)
    for value in INPUT:
        key, start = value["k"], second_of(value) // 10 * 10
        totals[key] += 1
        # A record belongs to two hopping windows; the younger one has what came since it began.
        windows[key, start] += 1
        expected[key].append([value["n"], totals[key], windows[key, start], windows[key, start]])
    assert by_first(life.values("seen")) == expected


def test_changelogs_end_with_the_last_state(life):
    rows = {record.key: record.value for record in life.records("totals-changelog", 2)}
    counts = Counter(value["k"] for value in INPUT)
    assert rows == {b'"%s"' % key.encode(): b"%d" % n for key, n in counts.items()}


def test_repartitioned_records_arrive_once_and_count_in_order(life):
    found = by_first(life.values("grouped"))
    for group, rows in found.items():
        due = [value["n"] for value in INPUT if value["g"] == group]
        assert sorted(n for n, _ in rows) == due
        assert [count for _, count in rows] == list(range(1, len(due) + 1))
    assert len(found) == 7


def test_windows_are_closed_once_with_their_count_and_leave_the_table(life):
    number_of = {json.loads(each.value)["k"]: each.number for each in life.records("in", 2)}
    latest_s, counts = {}, Counter()
    for value in INPUT:
        latest_s[number_of[value["k"]]] = second_of(value)
        counts[value["k"], second_of(value) // 10 * 10] += 1
    over = {
        (key, start): count
        for (key, start), count in counts.items()
        if start + 10 <= (latest_s[number_of[key]] - 20) // 10 * 10
    }
    told = life.values("closed")
    assert {(key, int(start)): count for key, start, count, _ in told} == over
    assert len(told) == len(over), "a window was closed twice"
    closings = Counter(number_of[key] for key, *_ in told)
    for number, closed in closings.items():
        of_partition = [n for key, _, _, n in told if number_of[key] == number]
        assert of_partition == list(range(1, closed + 1)), "the table missed a closing"
    rows = {record.key: record.value for record in life.records("counts-changelog", 2)}
    left = {json.loads(key)[1][0] for key, value in rows.items() if value is not None}
    assert left == {start for _, start in counts.keys() - over.keys()}
    index = {record.key for record in life.records("counts-key_index-changelog", 2)}
    assert index == {b'"%s"' % key.encode() for key in KEYS}


def test_aggregated_windows_hold_every_record_of_the_batches_once(life):
    expected = defaultdict(lambda: (0, 0))
    for value in INPUT:
        newest = second_of(value) // 10 * 10
        for start in (newest - 10, newest):
            name = f"{value['k']}@{start * 1000}"
            count, total = expected[name]
            expected[name] = count + 1, total + value["v"]
    found = {}
    for record in life.records("sums", 2):
        row, name = json.loads(record.value), record.key.decode()
        assert row["n"] > found.get(name, (0, 0))[0], "a window went back or was told twice"
        found[name] = row["n"], row["sum"]
    assert found == expected


def test_sets_and_a_global_table_reflect_all_updates(life):
    answers = [row for row in life.values("told") if isinstance(row, dict)]
    members, known = {key: [] for key in KEYS}, dict.fromkeys(KEYS)
    for value in INPUT:
        if value["n"] % 10 == 0:
            known[value["k"]] = value["n"]
            if value["n"] % 40 != 30:
                members[value["k"]].append(value["n"])
    assert {row["key"]: row["members"] for row in answers} == members
    assert [row["known"] for row in answers] == [known] * len(KEYS)
    operations = [(each.key, each.value) for each in life.records("members-changelog", 2)]
    assert len(operations) == len({*operations}), "an operation is twice in the log"


def test_a_record_of_the_wrong_type_is_skipped_by_the_agents_own_policy(life):
    assert sorted(row["amount"] for row in life.values("sizes")) == list(range(20))


def test_records_that_fail_or_kill_leave_no_trace_but_a_dead_letter(life):
    """Attempts are recorded in Kafka before they start, so that no crash loop lasts forever."""
    assert [row for row in life.values("told") if isinstance(row, list)] == OUTLIVED
    assert life.deaths > 0
    poison, deadly = life.records("dead-letter")
    headers = dict(poison.headers)
    assert poison.value == b'"poison"'
    assert headers["onceflow-topic"] == f"{life.program.app_id}-orders".encode()
    assert headers["onceflow-offset"] == b"2"
    assert b"cannot process poison" in headers["onceflow-error"]
    assert b"Traceback" in headers["onceflow-stack"]
    assert deadly.value == b'"deadly"'
    assert dict(deadly.headers)["onceflow-error"] == b"the process died while processing it"


def test_logs_contain_no_invariant_violation_or_store_rebuild(life):
    logs = "".join(worker.log() for worker in life.program.workers)
    assert "INV-" not in logs
    assert "store_rebuilt" not in logs

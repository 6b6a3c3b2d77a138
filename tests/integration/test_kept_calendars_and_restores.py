"""Calendar windows, topic patterns, join times, a restore and the dead letters of 0.6.0 continue.

The archive of 0.6.0 has the files of a broker, of a sink, and of workers that were killed while the
programs in ``kept/0.6.0`` ran. Record n has the value n and the key `to_key`.

- ``timekeep`` has read 1,020 charges, so the last day of March is open only because of its grace
  period of six hours. It has also read 100 clicks, and one side of each result of its joins.
- ``restorekeep`` began with the behaviour of 0.3.0, and was rescaled. Its ``savepoint`` was taken
  after 60 notes, 100 tickets and 100 moves, of which HOLD kept some from finishing. It was restored
  after 90 notes, 150 tickets and 150 moves, and no worker has started since.
- ``letterkeep`` has read 200 sales. Version 1 failed on 7 and 17, and was removed after a cutover.
  Version 2 failed on 107, 117 and 127. Of these, 7 and 107 were replayed, and 17 and 117 discarded.
"""

from __future__ import annotations

import json
import sqlite3
from collections import Counter
from contextlib import closing
from datetime import datetime, timedelta
from zoneinfo import ZoneInfo

import pytest
from confluent_kafka import OFFSET_END, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from harness.kafka.topics import read_committed_records
from harness.releases.archived_programs import counted, open_archive

pytestmark = [pytest.mark.kafka, pytest.mark.long, pytest.mark.timeout(900)]

T0_S = 1_585_094_400
"""2020-03-25T00:00:00Z, four days before the clocks of Berlin went forward."""
BERLIN = ZoneInfo("Europe/Berlin")
KEYS, HOUR_S = 6, 3600


@pytest.fixture(scope="module", params=["stores", "changelogs"])
def archive(request, tmp_path_factory):
    """The archive. Each test continues another of its applications."""
    with open_archive("0.6.0", tmp_path_factory.mktemp("kept"), request.param) as opened:
        yield opened


def to_key(n):
    return f"u{n % KEYS}"


def sum_of_key(n):
    """Return the sum of the numbers up to ``n`` that have its key."""
    return sum(range(n % KEYS, n + 1, KEYS))


def send_numbers(archive, topic, numbers, step_s=1):
    archive.send(topic, [(to_key(n), n, T0_S + n * step_s) for n in numbers])


def sum_windows(numbers, step_s, find_start):
    """Return each window's key, start and sum. ``find_start`` maps a local time to its window."""
    totals = Counter()
    for n in numbers:
        start = find_start(datetime.fromtimestamp(T0_S + n * step_s, BERLIN))
        totals[to_key(n), int(start.timestamp())] += n
    return sorted([*window, total] for window, total in totals.items())


def find_day(at):
    return at.replace(hour=0, minute=0)


def find_week(at):
    """The weeks of ``letterkeep`` begin on Monday at 06:00."""
    day = find_day(at - timedelta(hours=6))
    return day - timedelta(days=day.weekday(), hours=-6)


def test_calendar_windows_sessions_and_join_times_continue(archive):
    admin = AdminClient({"bootstrap.servers": archive.bootstrap})
    admin.create_topics([NewTopic("charges.it", 2, 1)])["charges.it"].result()
    # All rows were delivered, so Kafka may delete the outbox up to its last transaction marker.
    [outbox] = [each for each in admin.list_topics(timeout=60).topics if each.endswith("-outbox")]
    ends = [TopicPartition(outbox, number, OFFSET_END) for number in range(2)]
    assert all(each.result().low_watermark for each in admin.delete_records(ends).values())
    for index, country in enumerate(("de", "fr", "it")):
        numbers = [n for n in range(1020, 1500) if n // KEYS % 3 == index]
        send_numbers(archive, f"charges.{country}", numbers, 600)
    send_numbers(archive, "clicks", range(100, 200), 10)
    archive.send(
        "orders", [(f"o{n}", {"customer": f"c{n}"}, T0_S + 10 * n) for n in range(1, 40, 2)]
    )
    for topic, prefix in (("customers", "c"), ("payments", "o")):
        archive.send(
            topic, [(f"{prefix}{n}", {"n": n}, T0_S + 400 - 10 * n) for n in range(38, -1, -2)]
        )

    archive.run("worker timekeep:app --until-end", data="data/time", GRACE_S="0")
    days = sum_windows(range(1500), 600, find_day)
    assert sorted(archive.values("daily")) == days
    with closing(sqlite3.connect(archive.directory / "bills.db")) as database:
        assert sorted(map(list, database.execute("SELECT user, start, total FROM bills"))) == days
    months = sum_windows(range(1500), 600, lambda at: find_day(at).replace(day=1))
    assert sorted(archive.values("monthly")) == months
    assert counted(archive.values("visited")) == counted(
        [to_key(n), T0_S + 10 * n, [*range(n, 200, KEYS)][:7]]
        for n in range(200)
        if n // KEYS % 7 == 0
    )
    assert counted(archive.values("joined")) == counted(
        [join, f"o{n}", T0_S + max(10 * n, 400 - 10 * n)]
        for join in ("customer", "payment")
        for n in range(40)
    )


def test_a_restore_continues_with_its_idempotency_keys(archive):
    held = range(40, 100, KEYS)
    expected = {
        "noted": [[to_key(n), n // KEYS + 1, "notes"] for n in range(60, 120)],
        "answers": [[n, sum_of_key(n)] for n in (*held, *range(100, 200))],
        "booked": [[n, sum_of_key(n)] for n in range(60, 200)],
    }
    copies = [
        json.loads(each.value)
        for each in read_committed_records(archive.bootstrap, "routed", 2)
        if "onceflow-restored-from" in dict(each.headers)
    ]
    assert sorted(copies) == [*range(60, 100)]
    send_numbers(archive, "notes", range(90, 120))
    send_numbers(archive, "tickets", range(150, 200))
    send_numbers(archive, "moves", range(150, 200))

    def process_input_since_the_cut():
        before = {topic: archive.values(topic) for topic in expected}
        archive.run("worker restorekeep:app --until-end", data="data/restore")
        for topic, rows in expected.items():
            width = len(rows[0])
            found = counted(each[:width] for each in archive.values(topic))
            assert found == counted(each[:width] for each in before[topic] + rows), topic

    process_input_since_the_cut()
    calls = {(n, key) for n, _, key in archive.values("answers")}
    assert sorted(n for n, _ in calls) == [*range(200)]
    assert len({key for _, key in calls}) == 200
    assert all("-answer-pending-" in key for _, key in calls)

    archive.run("savepoint restore restorekeep:app savepoint --at-end routed --execute")
    process_input_since_the_cut()


def test_replayed_and_discarded_dead_letters_count_once_or_never_in_the_next_version(archive):
    versions = [{"VERSION": str(n), "data": f"data/letters-{n}"} for n in (2, 3)]
    workers = [archive.start("worker letterkeep:app", **each) for each in versions]
    archive.run("dlq replay letterkeep:app --all --execute --accept superseded", **versions[0])
    archive.wait_for("sold", 198, workers)
    workers[1].wait_log("task_restored")
    archive.run("upgrade cutover letterkeep:app --execute", **versions[1])
    send_numbers(archive, "sales", range(200, 300), HOUR_S)
    archive.wait_for("sold", 298, workers)
    assert [each.stop() for each in workers] == [0, 0]
    archive.run("worker letterkeep:app --until-end", **versions[1])

    order = [
        *((1, n) for n in range(100) if n not in (7, 17)),
        *((2, n) for n in (7, *range(100, 200)) if n not in (107, 117, 127)),
        *((2, n) for n in (107, 127)),
        *((3, n) for n in range(200, 300)),
    ]
    totals, expected = Counter(), []
    for version, n in order:
        totals[to_key(n)] += n
        expected.append([version, n, totals[to_key(n)]])
    assert counted(archive.values("sold")) == counted(expected)
    weeks = sum_windows((n for _, n in order), HOUR_S, find_week)
    assert sorted(archive.values("weekly")) == weeks

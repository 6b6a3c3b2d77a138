"""An application that began on 0.1.3, and three others, continue from what 0.6.0 stored.

The archive has the files of a broker, of two sinks, and of workers that were killed while the
programs in ``kept/0.6.0-from-0.1.3`` ran. Record n has the value n and the key `to_key`.

- ``oldkeep`` began on 0.1.3. Its state is partitioned by quoted UUIDs, or stored under converted
  keys, and has class values of both releases. Records wait in two repartition topics without the
  application id, and in a callback's rows topic.
- ``timekeep`` has open calendar days, one of 23 hours, and a month that waits for them; sessions
  after ``close()``; unread records in the topics of a pattern; and the entries of two table joins.
- ``sinkkeep`` has an outbox whose records Kafka has deleted, and one with undelivered rows. Its
  dead letters are replayed, discarded and waiting.
- ``restorekeep`` has an agent in key order. It was restored, and no worker has started since.
"""

from __future__ import annotations

import json
import sqlite3
from collections import defaultdict
from contextlib import closing
from datetime import UTC, datetime
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest
from confluent_kafka.admin import AdminClient, NewTopic

from harness.kafka.topics import read_committed_records
from harness.releases.archived_programs import counted, open_archive

pytestmark = [pytest.mark.kafka, pytest.mark.long, pytest.mark.timeout(900)]

T0_S = 1_585_008_000
"""2020-03-24T00:00:00Z, five days before the clocks of Berlin went forward."""
BERLIN = ZoneInfo("Europe/Berlin")
KEYS = 24
CHARGE_STEP_S = 1200
OLD_PARTITIONS = 4


@pytest.fixture(scope="module", params=["stores", "changelogs"])
def archive(request, tmp_path_factory):
    """The archive. Each test continues another of its applications."""
    directory = tmp_path_factory.mktemp("kept")
    with open_archive("0.6.0-from-0.1.3", directory, request.param) as opened:
        yield opened


def to_key(n):
    return f"u{n % KEYS}"


def to_account(n):
    """Records 120 to 239 use half of the accounts, so the others keep their entries of 0.1.3."""
    return str(UUID(int=1000 + n % (KEYS // 2 if 120 <= n < 240 else KEYS)))


def to_shop(n):
    return str(1067 + n % 5)


def send_numbers(archive, topic, numbers, step_s=1):
    archive.send(topic, [(to_key(n), n, T0_S + n * step_s) for n in numbers])


def group(numbers, by):
    groups = defaultdict(list)
    for n in numbers:
        groups[by(n)].append(n)
    return groups


def count_running(groups):
    """Return the running counts of each group, which do not depend on the order of its records."""
    return counted([key, at + 1] for key, numbers in groups.items() for at in range(len(numbers)))


def count_last(results):
    """Return each key's result with the highest count."""
    return counted({each[0]: each for each in sorted(results, key=lambda at: at[1])}.values())


def test_an_application_of_0_1_3_finds_the_state_of_every_key(archive):
    added = range(240, 360)
    payments = [(str(UUID(int=n % 7)), {"n": n, "account": to_account(n)}, T0_S + n) for n in added]
    archive.send("payments", payments)
    archive.send("visits", [(str(n % 7), {"n": n, "shop": to_shop(n)}, T0_S + n) for n in added])
    send_numbers(archive, "ticks", added)

    archive.run("worker oldkeep:app --until-end")

    accounts = group(range(360), to_account)
    balances = archive.values("balances", OLD_PARTITIONS)
    assert counted(each[:2] for each in balances) == count_running(accounts)
    assert count_last(balances) == counted(
        [key, len(ns), sum(ns), datetime.fromtimestamp(1_600_000_000 + ns[-1], UTC).isoformat(), ns]
        for key, ns in accounts.items()
    )
    assert counted(archive.values("audited", OLD_PARTITIONS)) == count_running(accounts)
    shops = group(range(360), to_shop)
    assert counted(archive.values("counted", OLD_PARTITIONS)) == count_running(shops)
    minutes = group(range(360), lambda n: (to_key(n), T0_S + n - n % 60))
    assert counted(archive.values("minutes", OLD_PARTITIONS)) == counted(
        [*window, len(numbers)] for window, numbers in minutes.items()
    )
    outputs = read_committed_records(archive.bootstrap, "balances", OLD_PARTITIONS)
    places = {(json.loads(each.value)[0], each.number) for each in outputs}
    assert sorted(key for key, _ in places) == sorted(accounts)
    assert archive.values("keep-old-dead-letter", 1) == []


def find_order_time(n):
    return T0_S + (100 + 40 * n if n < 20 else 450 + 10 * (n - 20))


def sum_charges(**start_fields):
    """Return each window's key, start and sum. A window starts at a midnight with these fields."""

    def find_window(n):
        at = datetime.fromtimestamp(T0_S + n * CHARGE_STEP_S, BERLIN)
        return to_key(n), int(at.replace(hour=0, minute=0, **start_fields).timestamp())

    return counted([*window, sum(ns)] for window, ns in group(range(900), find_window).items())


def test_calendars_sessions_patterns_and_join_times_continue(archive):
    admin = AdminClient({"bootstrap.servers": archive.bootstrap})
    admin.create_topics([NewTopic("sales.it", 2, 1)])["sales.it"].result()
    send_numbers(archive, "sales.it", range(240, 300))
    send_numbers(archive, "sales.de", range(300, 340))
    send_numbers(archive, "charges", range(540, 900), CHARGE_STEP_S)
    send_numbers(archive, "clicks", range(100, 200))
    archive.send("customers", [("c4", "name 4", T0_S + 400)])
    archive.send("notes", [(f"o{n}", -n, T0_S + 300) for n in range(10)])
    archive.send(
        "orders",
        [(f"o{n}", {"n": n, "customer": f"c{n % 5}"}, find_order_time(n)) for n in range(20, 30)],
    )

    archive.run("worker timekeep:app --until-end")

    assert counted(archive.values("days")) == sum_charges()
    assert counted(archive.values("months")) == sum_charges(day=1)
    visits = group(range(200), lambda n: (to_key(n), n // KEYS // 3))
    assert counted(archive.values("sessions")) == counted(
        [key, T0_S + numbers[0], len(numbers)] for (key, _), numbers in visits.items()
    )
    sales = group(range(340), to_key)
    totals = archive.values("totals")
    assert counted(each[:2] for each in totals) == count_running(sales)
    assert count_last(totals) == counted([key, len(ns), sum(ns)] for key, ns in sales.items())
    customer_times = [T0_S + each for each in (500, 501, 502, 503, 400)]
    assert sorted(archive.values("enriched")) == [
        [n, f"name {n % 5}", max(find_order_time(n), customer_times[n % 5])] for n in range(30)
    ]
    assert sorted(archive.values("noted")) == [
        [n, -n, max(find_order_time(n), T0_S + (300 if n < 10 else 1000 + n))]
        for n in (*range(10), *range(20, 30))
    ]
    assert archive.values("keep-time-dead-letter", 1) == []


def test_waiting_rows_are_delivered_and_no_dead_letter_is_replayed_twice(archive):
    send_numbers(archive, "parcels", range(100, 150))
    send_numbers(archive, "returns", range(200, 250))
    send_numbers(archive, "claims", range(100, 120))

    archive.run("worker sinkkeep:app --until-end")
    archive.run("dlq replay sinkkeep:app --all --execute --accept superseded")
    archive.run("worker sinkkeep:app --until-end")

    for name, count in (("shipped", 150), ("returned", 250)):
        with closing(sqlite3.connect(archive.directory / "sqlite" / f"{name}.db")) as database:
            assert sorted(n for (n,) in database.execute(f"SELECT n FROM {name}")) == [
                *range(count)
            ]
    assert sorted(archive.values("settled")) == [n for n in range(120) if n != 47]


def test_the_records_that_a_restore_repeats_keep_their_idempotency_keys(archive):
    before = {(n, key) for n, _, key in archive.values("answers")}
    send_numbers(archive, "tickets", range(96, 144))

    archive.run("worker restorekeep:app --until-end")

    answers = archive.values("answers")
    assert counted(each[:2] for each in answers) == counted(
        [n, sum(range(n % KEYS, n + 1, KEYS))] for n in (*range(144), *range(48, 96))
    )
    assert {(n, key) for n, _, key in answers if n < 96} == before
    assert len({key for *_, key in answers}) == 144

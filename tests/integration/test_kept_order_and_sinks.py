"""Sorted topics, observed edges, standby replicas and the sink bookkeeping of 0.3.0 continue.

The archive of 0.3.0 has the files of a broker, of sinks, and of workers that were killed while the
programs in ``kept/0.3.0`` ran. Record ``n`` of each input has the event time ``T0_S + n``.

- ``orderkeep`` ran on two workers with standby replicas. It had got the even moves below 800 and
  the odd moves below 400, so 200 moves wait in sorted topics for the idle partition. One refund has
  put the edge from ``refunds`` to ``sales`` into the manifest.
- ``sinkkeep`` ran with the rules of 0.2.0. It had got 800 payments, with a cutover to version 2
  after 300. The last 300 have not reached Iceberg. SQLite rejects one row in 100. ``backups`` has
  the file and SQLite sinks after 200 and after 500 payments.
"""

from __future__ import annotations

import json
import sqlite3
from contextlib import chdir, closing
from datetime import UTC, datetime
from decimal import Decimal

import pytest
from pyiceberg.catalog import load_catalog

from harness.kafka.topics import committed_values, produce
from harness.releases.archived_programs import counted, open_archive
from harness.waiting import until

pytestmark = [pytest.mark.kafka, pytest.mark.long, pytest.mark.timeout(900)]

T0_S = 1_577_836_800
USERS, ACCOUNTS, MOVES, PAYMENTS = 12, 5, 1000, 1000
SINK_WORKER = "worker sinkkeep:app --until-end"
VERSION_2 = {"VERSION": "2", "data": "data/sinks-2", "ONCEFLOW_LOG_FORMAT": "json"}


@pytest.fixture(params=["stores", "changelogs"])
def archive(request, tmp_path):
    with open_archive("0.3.0", tmp_path, request.param) as opened:
        yield opened


def send_alternating(archive, topic, numbers, value_of=int):
    """Send record ``n`` to partition ``n % 2``, where the archive has the state of its key."""
    records = (
        {
            "key": f"u{n % USERS}",
            "value": json.dumps(value_of(n)),
            "partition": n % 2,
            "timestamp": (T0_S + n) * 1000,
        }
        for n in numbers
    )
    produce(archive.bootstrap, topic, records)


def send_numbers(archive, topic, numbers):
    archive.send(topic, [("shop", n, T0_S + n) for n in numbers])


def move(n):
    """Some moves repeat the id of a move in the other partition."""
    return {"n": n, "id": n - 31 if n % 7 == 0 and n >= 31 else n, "account": f"a{n % ACCOUNTS}"}


def test_sorted_topics_and_observed_edges_of_an_earlier_release_continue(archive):
    send_alternating(archive, "moves", [*range(401, MOVES, 2), *range(800, MOVES, 2)], move)
    send_numbers(archive, "sales", range(300, 600, 10))
    send_numbers(archive, "rates", range(100, 600, 100))
    send_numbers(archive, "quotes", range(150, 600, 100))
    # This worker has only replicas of the other worker's stores.
    worker = archive.start("worker orderkeep:app", "data/order-b", ONCEFLOW_FAILURE_DOMAIN="b")
    archive.wait_for("chained", MOVES - 10, [worker])
    archive.wait_for("rated", 6, [worker])

    def has_added_last_sale():
        assert worker.running, worker.tail()
        sums = committed_values(archive.bootstrap, "keep-order-minute-changelog")
        return b"%d" % sum(range(540, 600, 10)) in sums

    until(has_added_last_sale, worker.tail)
    assert not archive.values("closed"), "the windows must wait for the refunds"
    send_numbers(archive, "refunds", range(35, 600, 30))
    assert worker.stop() == 0, worker.tail()
    archive.run(
        "worker orderkeep:app --until-end", data="data/order-a", ONCEFLOW_FAILURE_DOMAIN="a"
    )
    expected = {
        "chained": ([n, n - ACCOUNTS if n >= ACCOUNTS else None] for n in range(MOVES)),
        "unique": {move(n)["id"]: n for n in reversed(range(MOVES))}.values(),
        "rated": ([n, n - 50] for n in range(50, 600, 100)),
        "closed": (
            [T0_S + at, sum(range(at, at + 60, 10)) - sum(range(at + 5, at + 60, 30))]
            for at in range(0, 600, 60)
        ),
    }
    for topic, values in expected.items():
        assert counted(archive.values(topic)) == counted(values), topic
    assert not committed_values(archive.bootstrap, "keep-order-dead-letter")


def swap_with_backup(archive, sink, payments):
    """Exchange a sink's directory with its backup. A second call undoes the first."""
    live, backup = archive.directory / sink, archive.directory / f"backups/{payments}/{sink}"
    aside = live.rename(archive.directory / "aside")
    backup.rename(live)
    aside.rename(backup)


def iceberg_rows(archive):
    # The paths in the table's metadata are relative.
    with chdir(archive.directory), load_catalog("default", uri="sqlite:///catalog.db") as catalog:
        rows = catalog.load_table("keep.payments").scan().to_arrow().to_pylist()
    return sorted((row["n"], row["euros"], row["at"], row["tags"]) for row in rows)


def finish_payments(archive):
    """Process the remaining payments, and assert that each sink has each row once."""
    send_alternating(archive, "payments", range(800, PAYMENTS))
    archive.run(SINK_WORKER, codes=(1,), **VERSION_2)  # The database rejects some of the rows.
    totals = [
        (n, str(Decimal(sum(range(n % USERS, n + 1, USERS))).scaleb(-2))) for n in range(PAYMENTS)
    ]
    files = archive.directory.glob("files/*.jsonl")
    lines = (json.loads(line) for file in files for line in file.read_bytes().splitlines())
    assert sorted((each["n"], each["total"]) for each in lines) == totals
    with closing(sqlite3.connect(archive.directory / "sqlite/keep.db")) as database:
        rows = sorted(database.execute("SELECT n, total FROM payments"))
    assert rows == [(n, total) for n, total in totals if n % 100 != 13]
    for app, rejected in (("keep-sinks", 3), ("keep-sinks-v2", 7)):
        assert len(committed_values(archive.bootstrap, f"{app}-dead-letter")) == rejected, app
    assert iceberg_rows(archive) == [
        (n, Decimal(n).scaleb(-2), datetime.fromtimestamp(n, UTC), [f"t{n % 3}"])
        for n in range(PAYMENTS)
    ]


def test_sinks_of_an_earlier_release_continue_unless_they_have_lost_rows(archive):
    assert [n for n, *_ in iceberg_rows(archive)] == [*range(500)]
    # Files have no outbox, and the outbox of version 2 lacks the rows from before the cutover.
    for sink, payments in (("files", 500), ("sqlite", 200)):
        swap_with_backup(archive, sink, payments)
        archive.run("worker sinkkeep:app", codes=(4,), **VERSION_2)
        swap_with_backup(archive, sink, payments)
    finish_payments(archive)


@pytest.mark.parametrize("archive", ["stores"], indirect=True)
def test_an_outbox_of_an_earlier_release_refills_a_restored_database(archive):
    swap_with_backup(archive, "sqlite", 500)
    finish_payments(archive)

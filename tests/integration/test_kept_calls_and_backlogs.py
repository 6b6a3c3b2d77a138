"""Pending calls, savepoints, backlog topics and the outbox messages of 0.4.0 continue.

The archive of 0.4.0 has the files of a broker, of sinks, and of workers that were killed while the
programs in ``kept/0.4.0`` ran. Each input had got the records below 400 from `send_numbers`.

- ``callkeep`` has finished all keys but ``u3``. Its ``savepoint`` was taken after 200 records.
- ``exportkeep`` has delivered 200 records. Its outboxes hold the others, and the update of a row
  with a JSON document and an unchanged large value.
- ``growkeep`` has read 200 records. Its input was then rescaled from 2 to 3 partitions, so the
  others are in a backlog topic.
"""

from __future__ import annotations

import json
import sqlite3
from collections import Counter
from contextlib import chdir, closing

import pytest
from pyiceberg.catalog import load_catalog

from harness.releases.archived_programs import open_archive

pytestmark = [pytest.mark.kafka, pytest.mark.long, pytest.mark.timeout(900)]

T0_S = 1_577_836_800
USERS, SAVED, ARCHIVED, RECORDS = 12, 200, 400, 600
ANSWERS = [[n, sum(range(n % USERS, n + 1, USERS))] for n in range(RECORDS)]


@pytest.fixture(scope="module", params=["stores", "changelogs"])
def archive(request, tmp_path_factory):
    with open_archive("0.4.0", tmp_path_factory.mktemp("kept"), request.param) as opened:
        yield opened


def send_numbers(archive, topic, numbers=range(ARCHIVED, RECORDS)):
    archive.send(topic, [(f"u{n % USERS}", n, T0_S + n) for n in numbers])


def select(path, query):
    with closing(sqlite3.connect(path)) as database:
        return sorted(database.execute(query))


def test_pending_calls_and_their_savepoint_continue(archive):
    send_numbers(archive, "tickets")
    archive.run("worker callkeep:app --until-end", data="data/calls")
    assert sorted(archive.values("answers")) == ANSWERS

    archive.run("savepoint restore callkeep:app savepoint --into _copy --execute", data="copy")
    archive.run("worker callkeep:app --into _copy --until-end", data="copy")
    unfinished = [[n, total] for n, total in ANSWERS if n >= SAVED or n % USERS == 3]
    assert sorted(archive.values("answers_copy")) == unfinished


def test_undelivered_outbox_messages_arrive_once(archive):
    assert len(archive.values("copies")) == SAVED
    send_numbers(archive, "payments")
    archive.run("worker exportkeep:app --until-end", data="data/exports")
    expected = [(n, f"u{n % USERS}") for n in range(RECORDS)]
    assert sorted(archive.values("copies")) == [*range(RECORDS)]
    assert sorted(archive.record_keys("copies")) == sorted(user for _, user in expected)
    with chdir(archive.directory), load_catalog("default", uri="sqlite:///catalog.db") as catalog:
        rows = catalog.load_table("keep.payments").scan().to_arrow().to_pylist()
    assert sorted((row["n"], row["user"]) for row in rows) == expected
    [(_, profile, notes)] = select(archive.directory / "replica.db", "SELECT * FROM customers")
    assert (json.loads(profile), notes) == ({"tier": 2}, "a long text")


def test_the_backlog_of_a_rescale_continues(archive):
    send_numbers(archive, "sales")
    archive.run("worker growkeep:app --until-end", data="data/grown")
    assert archive.values("chained") == [[n, n - 1 if n else None] for n in range(RECORDS)]
    totals = Counter()
    for n in range(RECORDS):
        totals[f"u{n % USERS}", T0_S + n - n % 60] += n
    rows = select(archive.directory / "report.db", "SELECT * FROM minutes")
    assert rows == sorted((*window, total) for window, total in totals.items())

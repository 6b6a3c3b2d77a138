"""Pending and sorted records, a savepoint, a shuffle and three outboxes of 0.5.0 continue.

The archive of 0.5.0 has the files of a broker, of sinks, and of workers that were killed while the
programs in ``kept/0.5.0`` ran. Record n has the value n, the key `to_key`, and the time T0_S + n.

- ``orderkeep`` has pending records of four keys, records that wait to be sorted behind ``send()``,
  an imported table, and open records of a left join. Its ``savepoint`` has the same state.
- ``growkeep`` was rescaled from 6 to 8 partitions, and has read a third of its backlog topic.
- ``sinkkeep`` has delivered 200 of 400 records. Its outboxes hold the others, with tombstones, rows
  of timers, and records that the target rejects.
"""

from __future__ import annotations

import json
import sqlite3
from collections import defaultdict
from contextlib import chdir, closing

import pytest
from pyiceberg.catalog import load_catalog

from harness.kafka.topics import produce, read_committed_records
from harness.releases.archived_programs import counted, open_archive

pytestmark = [pytest.mark.kafka, pytest.mark.long, pytest.mark.timeout(900)]

T0_S = 1_577_836_800
KEYS, IMPORTED_PAYMENTS = 24, 48


@pytest.fixture(scope="module", params=["stores", "changelogs"])
def archive(request, tmp_path_factory):
    with open_archive("0.5.0", tmp_path_factory.mktemp("kept"), request.param) as opened:
        yield opened


def to_key(n):
    return f"u{n % KEYS}"


def list_of_key(n, first=0):
    """Return the numbers from ``first`` to ``n`` that have the key of ``n``."""
    return [each for each in range(n % KEYS, n + 1, KEYS) if each >= first]


def send_numbers(archive, topic, numbers):
    archive.send(topic, [(to_key(n), n, T0_S + n) for n in numbers])


def send_moves(archive, numbers):
    records = (
        {"key": to_key(n), "value": str(n), "timestamp": (T0_S + n) * 1000, "partition": n % 2}
        for n in numbers
    )
    produce(archive.bootstrap, "moves", records)


def list_bids(n):
    return [-m for m in range(0, 100, 2) if to_key(m) == to_key(n) and 0 <= m + 5 - n <= 30]


ORDER_RESULTS = {
    "answers": [[n, len(list_of_key(n)) - 1, sum(list_of_key(n)) - n] for n in range(400)],
    "chained": [[n, n - 5 if n >= 5 else None] for n in range(500)],
    "booked": [
        [n, 1000 * (n % KEYS) + sum(list_of_key(n, IMPORTED_PAYMENTS))]
        for n in range(IMPORTED_PAYMENTS, 200)
    ],
    "counted": [[f"p{n % 3}", n // 3 + 1] for n in range(90)],
    "matched": [[n, bid] for n in range(100) for bid in list_bids(n) or [None]],
}


def test_pending_and_sorted_records_and_their_savepoint_continue(archive):
    before = {topic: archive.values(topic) for topic in ORDER_RESULTS}
    send_numbers(archive, "tickets", range(300, 400))
    send_numbers(archive, "payments", range(100, 200))
    send_numbers(archive, "web", range(60, 90))
    send_moves(archive, [*range(201, 500, 2), *range(400, 500, 2)])
    archive.send("bids", [(to_key(n), -n, T0_S + n + 5) for n in range(80, 100, 2)])

    archive.run("savepoint show savepoint")
    archive.run("savepoint restore orderkeep:app savepoint --into _copy --execute", data="copy")
    archive.run("worker orderkeep:app --into _copy --until-end", data="copy")
    archive.run("worker orderkeep:app --until-end", data="data/order")
    for topic, expected in ORDER_RESULTS.items():
        assert counted(archive.values(topic)) == counted(expected), topic
        assert counted(before[topic] + archive.values(f"{topic}_copy")) == counted(expected), topic
    assert read_committed_records(archive.bootstrap, "keep-order-dead-letter") == []


def test_the_backlog_of_a_shuffle_continues_with_its_idempotency_keys(archive):
    send_numbers(archive, "orders", range(900, 1080))
    archive.run("worker growkeep:app --until-end", data="data/grow")
    keys = {
        json.loads(each.value): f"orders-{each.number}-{each.offset}-0"
        for each in read_committed_records(archive.bootstrap, "orders", 8)
    }
    totals = [[n, sum(list_of_key(n)), keys[n]] for n in range(1080)]
    assert sorted(archive.values("totals", 6)) == totals
    windows = [
        [to_key(n), T0_S + at_s, 120 // KEYS] for n in range(KEYS) for at_s in range(0, 1080, 120)
    ]
    assert sorted(archive.values("closed", 6)) == sorted(windows)


def read_lake(archive):
    with chdir(archive.directory), load_catalog("default", uri="sqlite:///catalog.db") as catalog:
        rows = catalog.load_table("keep.parcels").scan().to_arrow().to_pylist()
    return sorted((row["n"], row["tags"]) for row in rows)


def test_undelivered_outbox_messages_arrive_once_and_in_order(archive):
    parcels = [(n, [f"t{n % 3}"]) for n in range(500)]
    assert read_lake(archive) == parcels[:200]
    send_numbers(archive, "parcels", range(400, 500))
    # The run dead-letters rows.
    archive.run("worker sinkkeep:app --until-end", codes=(1,), data="data/sinks")

    shipped, expected = defaultdict(list), defaultdict(list)
    for each in read_committed_records(archive.bootstrap, "shipped", 3):
        value = each.value and json.loads(each.value)
        is_sent = value and value[0] == "sent"
        shipped[each.key.decode()] += [
            (value, each.headers, each.timestamp_ms) if is_sent else value
        ]
    for n in range(500):
        sent = ["sent", n], [("n", b"%d" % n)], (T0_S + n) * 1000
        expected[to_key(n)] += [None if n % 50 == 7 else sent, ["due", n]]
    assert shipped == expected
    assert len(read_committed_records(archive.bootstrap, "keep-sinks-dead-letter")) == 5
    assert read_lake(archive) == parcels
    with closing(sqlite3.connect(archive.directory / "sqlite/keep.db")) as database:
        rows = database.execute("SELECT id, n, document, first FROM latest ORDER BY n").fetchall()
    assert rows == [(to_key(n), n, f'{{"n":  {n}}}', n % KEYS) for n in range(500 - KEYS, 500)]

"""``onceflow state`` on a real Kafka returns only committed state."""

from __future__ import annotations

import json

import pytest

from harness.commands.operated_app import OperatedApp
from onceflow.columns.window_state_codec import (
    NumberKind,
    WindowRowCodec,
    encode_window_key_prefix,
)

pytestmark = pytest.mark.kafka

SOURCE = """
    import onceflow

    app = onceflow.App(APP, broker=BROKER, datadir=DATADIR, topic_partitions=2)
    totals = app.Table("totals", default=int, partitions=2)
    counts = app.Table("counts", default=int, partitions=2).tumbling(10, expires=60)
    tags = app.SetTable("tags", partitions=2)
    sums = app.windowed_aggregate(
        "sums", windows=60, value="cents", aggregates=("count", "sum"), partitions=1
    )
"""


@pytest.fixture
def shop(tmp_path, kafka, unique, monkeypatch):
    monkeypatch.syspath_prepend(str(tmp_path))
    monkeypatch.chdir(tmp_path)
    made = OperatedApp(tmp_path, kafka, unique("state"), SOURCE)
    yield made
    made.forget()


def test_entries_reflect_the_committed_state_of_every_partition(shop):
    changelog = shop.topic(f"{shop.app_id}-totals-changelog", 2, **{"cleanup.policy": "compact"})
    rows = [
        (b'"alice"', b"1", 0, None),
        (b'"bob"', b"2", 1, None),
        (b'"albert"', b"9", 1, None),
        (b'"alice"', b"3", 0, None),
        (b'"gone"', b"4", 0, None),
        (b'"gone"', None, 0, None),
    ]
    committed = shop.send(changelog, rows, f"{shop.app_id}.w.0")
    committed.commit_transaction(30)
    aborted = shop.send(changelog, [(b'"alice"', b"77", 0, None)], f"{shop.app_id}.w.1")
    aborted.abort_transaction(30)

    assert shop.build_document("state", "get", "APP", "totals", "alice") == {
        "table": "totals",
        "changelog": changelog,
        "rows": [{"partition": 0, "key": "alice", "window": None, "value": 3}],
        "is_cut": False,
        "as_of": [{"partition": 0, "offset": 7}, {"partition": 1, "offset": 3}],
    }
    found = shop.build_document("state", "scan", "APP", "totals")
    assert [(row["partition"], row["key"], row["value"]) for row in found["rows"]] == [
        (0, "alice", 3),
        (1, "albert", 9),
        (1, "bob", 2),
    ]
    found = shop.build_document("state", "scan", "APP", "totals", "--prefix", "al", "--limit", "1")
    assert ([row["key"] for row in found["rows"]], found["is_cut"]) == (["alice"], True)
    found = shop.build_document("state", "scan", "APP", "totals", "--partition", "1")
    assert [row["key"] for row in found["rows"]] == ["albert", "bob"]

    code, out, err = shop.run("state", "get", "APP", "totals", "gone")
    assert (code, "no entry with the key 'gone'" in err) == (1, True)
    code, out, err = shop.run("state", "scan", "APP", "totals", "--limit", "2")
    assert code == 0
    assert "alice" in out
    assert "bob" not in out
    assert "more entries" in err


def test_windows_show_their_bounds_sets_their_members_and_other_cases_are_explained(shop):
    counts = shop.topic(f"{shop.app_id}-counts-changelog", 2)
    windows = [(b'["a",[%d.0,%d.9]]' % (n, n + 9), b"%d" % n, 0, None) for n in (10, 20)]
    shop.send(counts, windows)
    found = shop.build_document("state", "get", "APP", "counts", "a")
    assert [(row["window"], row["value"]) for row in found["rows"]] == [
        ({"start_ms": 10_000, "end_ms": 19_900}, 10),
        ({"start_ms": 20_000, "end_ms": 29_900}, 20),
    ]
    found = shop.build_document("state", "get", "APP", "counts", "a", "--window", "25000")
    assert [row["value"] for row in found["rows"]] == [20]
    code, out, _ = shop.run("state", "get", "APP", "counts", "a")
    assert code == 0
    assert "1970-01-01T00:00:19.900Z" in out

    tags = shop.topic(f"{shop.app_id}-tags-changelog", 2)
    operations = [(b'[1,"a"]', b'"x"'), (b'[1,"a"]', b'"y"'), (b'[2,"a"]', b'"x"')]
    shop.send(tags, [(key, value, 1, None) for key, value in operations])
    found = shop.build_document("state", "get", "APP", "tags", "a")
    assert [(row["key"], row["value"]) for row in found["rows"]] == [("a", "y")]

    code, _, err = shop.run("state", "get", "APP", "nothing", "a")
    assert (code, "counts, sums, tags, totals" in err) == (2, True)
    code, _, err = shop.run("state", "get", "APP", "totals", "a")
    assert (code, "Start a worker" in err) == (2, True)
    code, _, err = shop.run("state", "scan", "APP", "tags", "--partition", "2")
    assert (code, "no partition 2" in err) == (2, True)
    code, _, err = shop.run("state", "get", "APP", "tags", "a", "--window", "yesterday")
    assert (code, "is not a valid time" in err) == (2, True)


def test_aggregates_are_read_too_and_too_much_is_rejected(shop, monkeypatch):
    sums = shop.topic(f"{shop.app_id}-sums-changelog")
    (row,) = WindowRowCodec(("sum",)).pack(NumberKind.INTEGER, [2], {"sum": [90]})
    shop.send(sums, [(encode_window_key_prefix(60_000) + b"JFK", row, 0, None)])
    (found,) = shop.build_document("state", "get", "APP", "sums", "JFK")["rows"]
    assert found == {
        "partition": 0,
        "key": "JFK",
        "window": {"start_ms": 60_000, "end_ms": 120_000},
        "value": {"count": 2, "sum": 90},
    }
    monkeypatch.setattr("onceflow.operate.state.changelog_entries.STATE_ROWS_HELD_MAX", 0)
    code, _, err = shop.run("state", "scan", "APP", "sums")
    assert (code, "more than 0 matching entries" in err) == (1, True)


def test_an_application_that_never_ran_has_nothing_and_another_broker_can_be_named(shop):
    broker = shop.bootstrap
    code, out, err = shop.run("dlq", "list", "APP", "--broker", broker, "-o", "json")
    assert (code, json.loads(out)["letters"], "ever started" in err) == (0, [], True)
    for words in (["dlq", "replay", "APP", "--all", "--execute"], ["reset", "APP", "--execute"]):
        assert shop.build_document(*words, "--broker", broker)["is_executed"] is True
    code, _, err = shop.run("dlq", "show", "APP", "0:1", "--broker", broker)
    assert (code, "no dead-letter record 0:1" in err) == (1, True)
    code, _, err = shop.run("state", "get", "APP", "totals", "a", "--broker", "a/b")
    assert (code, "is not host:port" in err) == (2, True)


def test_waiting_for_a_hanging_transaction_has_a_timeout(shop, monkeypatch):
    monkeypatch.setattr("onceflow.limits.LOG_IDLE_TIMEOUT_S", 0.5)
    changelog = shop.topic(f"{shop.app_id}-totals-changelog", 2)
    hanging = shop.send(changelog, [(b'"a"', b"1", 0, None)], f"{shop.app_id}.w.0")
    code, _, err = shop.run("state", "get", "APP", "totals", "a")
    assert (code, "a hanging transaction blocks this partition" in err) == (3, True)
    hanging.abort_transaction(30)

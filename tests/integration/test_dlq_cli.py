"""``onceflow dlq`` on a real Kafka: its output, and that each dead letter is replayed once."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections import Counter
from unittest.mock import ANY

import pytest

from harness.commands.operated_app import OperatedApp
from harness.kafka.topics import UNLIMITED_RETENTION, committed_values
from onceflow import limits
from onceflow.cli import dlq
from onceflow.decisions.commit.offset_metadata_codec import (
    CommitMarker,
    MarkerWatermark,
    PartitionReleaseState,
)
from onceflow.ids import CommitEpoch, Incarnation, Partition
from onceflow.kafka.changelog_reader import read_to_end
from onceflow.kafka.committed_offsets import commit_as_non_member
from onceflow.kafka.configuration import ClientConfig
from onceflow.limits import REPLAY_DEAD_LETTERS_MAX
from onceflow.operate.dlq import redrive

pytestmark = pytest.mark.kafka

SOURCE = """
    import onceflow

    app = onceflow.App(APP, broker=BROKER, datadir=DATADIR)

    minute = app.Table("minute", default=int, partitions=2).tumbling(60, grace=10)

    @app.agent(app.topic(app.conf.id + "-in"))
    async def work(stream):
        async for _ in stream:
            minute["k"] += 1
"""


@pytest.fixture
def shop(tmp_path, kafka, unique, monkeypatch):
    monkeypatch.syspath_prepend(str(tmp_path))
    monkeypatch.chdir(tmp_path)
    made = OperatedApp(tmp_path, kafka, unique("dlq"), SOURCE)
    made.topic(f"{made.app_id}-in", 2, **UNLIMITED_RETENTION)
    made.topic(f"{made.app_id}-dead-letter")
    yield made
    made.forget()


def letter(shop, n, number=1, error="ValueError: no", topic=None, stack=b"Traceback", at_ms=None):
    """What a worker sends for the record n."""
    headers = [
        ("trace", b"t%d" % n),
        ("onceflow-topic", (topic or f"{shop.app_id}-in").encode()),
        ("onceflow-partition", b"%d" % number),
        ("onceflow-offset", b"%d" % n),
        ("onceflow-timestamp", b"%d" % (at_ms or 1_700_000_000_000 + n)),
        ("onceflow-agent", b"work"),
        ("onceflow-error", error.encode()),
    ]
    if stack is not None:
        headers.append(("onceflow-stack", stack))
    return b"k%d" % n, b"v%d" % n, 0, headers


def records(shop, number):
    """(key, value, timestamp, headers) of what is in a partition of the input."""
    partition = Partition(f"{shop.app_id}-in", number)
    return [
        row
        for runs, _ in read_to_end(ClientConfig(shop.bootstrap), partition)
        for run in runs
        for row in zip(
            run.keys,
            run.values,
            run.kafka_timestamps,
            run.headers or [None] * len(run),
            strict=True,
        )
    ]


def test_dead_letters_are_listed_inspected_and_replayed_once(shop):
    dead = f"{shop.app_id}-dead-letter"
    shop.send(dead, [letter(shop, 1), letter(shop, 2, 0, "KeyError: 'x'"), letter(shop, 3)])
    found = shop.build_document("dlq", "list", "APP")
    assert (found["topic"], found["total"]) == (dead, 3)
    first = found["letters"][0]
    assert first | {"timestamp_ms": 0} == {
        "id": "0:0",
        "partition": 0,
        "offset": 0,
        "timestamp_ms": 0,
        "source": {
            "topic": f"{shop.app_id}-in",
            "partition": 1,
            "offset": 1,
            "timestamp_ms": 1_700_000_000_001,
        },
        "agent": "work",
        "sink": None,
        "error": "ValueError: no",
        "size_bytes": 4,
        "is_whole": True,
        "replayed": None,
    }
    found = shop.build_document("dlq", "list", "APP", "--error", "KeyError", "--since", "1h")
    assert [each["id"] for each in found["letters"]] == ["0:1"]
    code, out, err = shop.run("dlq", "list", "APP", "--limit", "1")
    # A time of day may look like the place of a letter.
    shown = {word for word in out.split() if word in {"0:0", "0:1", "0:2"}}
    assert (code, shown, "newest 1 of 3" in err) == (0, {"0:2"}, True)

    shown = shop.build_document("dlq", "show", "APP", "0:1")
    assert shown["key"] == {"text": "k2"}
    assert shown["headers"] == [{"name": "trace", "value": {"text": "t2"}}]
    assert shown["stack"] == "Traceback"
    code, _, err = shop.run("dlq", "show", "APP", "0:99")
    assert (code, "no dead-letter record 0:99" in err) == (1, True)

    planned = shop.build_document("dlq", "replay", "APP", "0:1")
    assert (planned["is_executed"], planned["ready"], planned["sent"]) == (False, 1, 0)
    assert records(shop, 0) == []
    done = shop.build_document("dlq", "replay", "APP", "0:1", "--execute", "--by", "me")
    assert (done["is_executed"], done["sent"], done["refused"]) == (True, 1, 0)
    tag = f"{dead}/0/1".encode()
    readers = json.dumps([f"{shop.app_id}-in", {"app": shop.app_id}], separators=(",", ":"))
    headers = [
        ("trace", b"t2"),
        ("onceflow-key-origin", ANY),
        ("onceflow-replay-of", tag),
        ("onceflow-readers", readers.encode()),
    ]
    assert records(shop, 0) == [(b"k2", b"v2", 1_700_000_000_002, headers)]

    done = shop.build_document("dlq", "replay", "APP", "--all", "--execute", "--by", "me")
    assert (done["sent"], [each["id"] for each in done["letters"]]) == (2, ["0:0", "0:2"])
    again = shop.build_document("dlq", "replay", "APP", "0:1", "--execute")
    assert (again["sent"], again["already_replayed"]) == (0, 1)
    assert [row[1] for row in records(shop, 0)] == [b"v2"]
    assert [row[1] for row in records(shop, 1)] == [b"v1", b"v3"]
    found = shop.build_document("dlq", "list", "APP")
    assert {each["replayed"]["by"].partition("@")[0] for each in found["letters"]} == {"me"}


def test_late_dead_letters_are_flagged_before_replay_and_count_with_a_new_timestamp(shop):
    shop.topic(f"{shop.app_id}-minute-changelog", 2)
    shop.send(f"{shop.app_id}-dead-letter", [letter(shop, 1), letter(shop, 2, 0)])
    clocks_ms = {0: 1_700_000_010_000, 1: 1_700_000_090_000}
    at = {
        Partition(f"{shop.app_id}-in", number): (
            0,
            CommitMarker(
                Incarnation("w"),
                CommitEpoch(1),
                released=PartitionReleaseState.RELEASED,
                clock=MarkerWatermark(ms),
            ).encode(),
        )
        for number, ms in clocks_ms.items()
    }
    commit_as_non_member(ClientConfig(shop.bootstrap), shop.app_id, at)
    planned = shop.build_document("dlq", "replay", "APP", "--all", code=1)
    assert [each["standing"] for each in planned["letters"]] == ["late", "ready"]
    assert [each["late_for"] for each in planned["letters"]] == [["minute"], []]
    code, _, err = shop.run("dlq", "replay", "APP", "--all")
    is_late = "1 record (0:0) would be late for minute" in err
    assert (code, is_late, "--time now" in err) == (1, True, True)
    words = ("--all", "--execute", "--time", "1700000090000")
    done = shop.build_document("dlq", "replay", "APP", *words)
    assert (done["sent"], done["late"]) == (2, [])
    assert [row[2] for number in (0, 1) for row in records(shop, number)] == [clocks_ms[1]] * 2


def test_an_unreplayable_dead_letter_is_reported_and_stays_in_the_queue(shop):
    kept = shop.topic(f"{shop.app_id}-kept")
    shop.send(kept, [(b"big", b"whole record", 0, [("h", b"1")])])
    polls = read_to_end(ClientConfig(shop.bootstrap), Partition(kept, 0))
    (at_ms,) = [each for runs, _ in polls for run in runs for each in run.kafka_timestamps]
    shop.send(
        f"{shop.app_id}-dead-letter",
        [
            (b"k", b"somebody's", 0, None),
            letter(shop, 1, 7),
            letter(shop, 0, 0, topic=kept, stack=None, at_ms=at_ms),
            letter(shop, 5, 0, topic=kept, stack=None),
            letter(shop, 0, 0, topic=kept, stack=None),  # of an earlier topic with this name
        ],
    )
    done = shop.build_document("dlq", "replay", "APP", "--all", "--execute", code=1)
    standings = {each["id"]: each["standing"] for each in done["letters"]}
    assert standings == {
        "0:0": "no_origin",
        "0:1": "no_partition",
        "0:2": "ready",
        "0:3": "record_gone",
        "0:4": "record_gone",
    }
    assert (done["sent"], done["refused"]) == (1, 4)
    assert committed_values(shop.bootstrap, kept) == [b"whole record"] * 2

    code, _, err = shop.run("dlq", "replay", "APP")
    assert (code, "No dead-letter records were selected" in err) == (2, True)
    code, _, err = shop.run("dlq", "replay", "APP", "12")
    assert (code, "PARTITION:OFFSET" in err) == (2, True)
    code, _, err = shop.run("dlq", "replay", "APP", "0:77")
    assert (code, "no dead-letter record 0:77" in err) == (1, True)


def test_a_killed_and_restarted_replay_neither_duplicates_nor_loses_records(shop, tmp_path):
    total = REPLAY_DEAD_LETTERS_MAX * 3 + 1
    shop.send(f"{shop.app_id}-dead-letter", [letter(shop, n) for n in range(total)])
    # What a replay leaves that is killed between sending and committing.
    name = f"{shop.app_id}.dead-letter-replay"
    shop.send(f"{shop.app_id}-in", [(b"k0", b"v0", 1, None)], name)
    code = "from onceflow.cli import main; main()"
    words = ["dlq", "replay", f"{shop.module}:app", "--all", "--execute"]
    process = subprocess.Popen(
        [sys.executable, "-c", code, *words],
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": str(tmp_path)},
        stdout=subprocess.DEVNULL,
        stderr=subprocess.PIPE,
        text=True,
    )
    said = ""
    for said in process.stderr:
        if " replayed, " in said:
            break
    process.send_signal(signal.SIGKILL)
    process.communicate()
    assert " replayed, " in said

    done = shop.build_document("dlq", "replay", "APP", "--all", "--execute")
    assert done["sent"] < total
    values = Counter(row[1] for row in records(shop, 1))
    assert values == Counter({b"v%d" % n: 1 for n in range(total)})
    assert json.loads(shop.run("dlq", "list", "APP", "-o", "json")[1])["total"] == total


def test_concurrent_replays_send_no_duplicates(shop, monkeypatch):
    # Each commit spends the producer, as one does that takes long, so that the id is taken anew.
    monkeypatch.setattr(limits, "SLOW_END_TXN_S", 0.0)
    monkeypatch.setattr(redrive, "REPLAY_DEAD_LETTERS_MAX", 2)
    shop.send(f"{shop.app_id}-dead-letter", [letter(shop, n) for n in range(5)])
    others = []

    def overtake(said):
        if not others:
            others.append(said)
            others.append(shop.build_document("dlq", "replay", "APP", "--all", "--execute")["sent"])

    monkeypatch.setattr(dlq, "print_message", overtake)
    assert shop.build_document("dlq", "replay", "APP", "--all", "--execute")["sent"] == 2
    assert others[1] == 3
    assert sorted(row[1] for row in records(shop, 1)) == [b"v%d" % n for n in range(5)]

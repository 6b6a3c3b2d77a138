"""``onceflow state``, ``dlq`` and ``reset`` without servers: help, argument parsing, and output."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from rich.console import Console

from onceflow.cli import console_output, shared_options
from onceflow.cli.console_output import format_utc_time, print_table
from onceflow.cli.dead_letter_formatting import (
    print_dead_letters,
    print_redrive_result,
    summarize_dead_letter,
)
from onceflow.cli.dlq import parse_dead_letter_id as read_letter
from onceflow.cli.record_formatting import format_json_value
from onceflow.cli.redrive_formatting import build_redrive_document, format_replay_notes
from onceflow.cli.reset import (
    build_reset_document,
    parse_partition_offset,
    print_reset_plan,
)
from onceflow.cli.shared_options import parse_time_argument
from onceflow.errors import ConfigError
from onceflow.ids import Partition
from onceflow.kafka.configuration import ClientConfig
from onceflow.operate.dlq.dead_letters import (
    DeadLetter,
    DeadLetterId,
    DeadLetterQueue,
    FailedRecordOrigin,
    RedriveReceipt,
)
from onceflow.operate.dlq.late_records import (
    LateDeadLetterSummary,
    LateRecordOutcome,
    LateRedriveReport,
)
from onceflow.operate.dlq.redrive import PlannedRedrive, RedriveStatus
from onceflow.operate.dlq.replay_harms import ReplayReview
from onceflow.operate.progress_reporting import create_progress_reporter
from onceflow.operate.records.json_records import encode_bytes_for_json
from onceflow.operate.reset.planning import DuplicatedOutputs, ResetPlan
from onceflow.operate.stopped_app.lockout_plan import CommittedOffsetChange, TableResetMode
from onceflow.operate.stopped_app.state import ChangelogInfo


@pytest.mark.parametrize(
    ("text", "wanted_ms"),
    [
        ("15m", 100_000),
        ("2s", 998_000),
        ("123", 123),
        ("1970-01-01T00:00:01Z", 1_000),
        ("1970-01-01T01:00:00.5+01:00", 500),
    ],
)
def test_times_are_accepted_in_several_formats(text, wanted_ms, monkeypatch):
    monkeypatch.setattr(shared_options, "now_ms", lambda: 1_000_000)
    assert parse_time_argument(text) == wanted_ms


@pytest.mark.parametrize("text", ["", "yesterday", "1970-01-01T00:00:01", "-5", "15x"])
def test_an_invalid_time_is_rejected(text):
    with pytest.raises(ConfigError, match="is not a valid time"):
        parse_time_argument(text)


def test_times_are_printed_in_utc():
    assert format_utc_time(1_000) == "1970-01-01T00:00:01Z"
    assert format_utc_time(19_900) == "1970-01-01T00:00:19.900Z"


def test_offsets_are_parsed_in_the_format_in_which_they_are_printed():
    assert read_letter("0:12") == DeadLetterId(0, 12)
    assert parse_partition_offset("a:b:3=7") == (Partition("a:b", 3), 7)
    for wrong in ("", "12", ":", "1:", "a:1", "-1:2", "1:2:3"):
        with pytest.raises(ConfigError, match="PARTITION:OFFSET"):
            read_letter(wrong)
    for wrong in ("", "t:0", "t=0", ":0=1", "t:x=1", "t:0="):
        with pytest.raises(ConfigError, match="TOPIC:PARTITION=OFFSET"):
            parse_partition_offset(wrong)


def letter(**fields):
    given = {
        "place": DeadLetterId(0, 5),
        "timestamp_ms": 1_000,
        "origin": FailedRecordOrigin("orders", 3, 17, None),
        "agent": "add",
        "sink": "",
        "error": "KeyError",
        "stack": "",
        "key": b"k",
        "value": b"\xff",
        "headers": [],
        "size_bytes": 2,
        "is_whole": True,
    }
    return DeadLetter(**(given | fields))


def test_dead_letters_are_printed_as_tables_with_readable_bytes(capsys):
    rows = [
        summarize_dead_letter(letter(), RedriveReceipt(2_000, "me@here")),
        summarize_dead_letter(letter(origin=None, is_whole=False, agent="", sink="pg"), None),
    ]
    print_dead_letters({"letters": rows})
    table = capsys.readouterr().out
    for word in ("0:5", "orders[3] 17", "KeyError", "me@here", "too large", "pg"):
        assert word in table
    assert encode_bytes_for_json(b"\xff") == {"base64": "/w=="}
    assert encode_bytes_for_json(b"a") == {"text": "a"}
    assert encode_bytes_for_json(None) is None


def test_a_dlq_replay_is_printed_readably_and_its_json_has_counts(capsys):
    box = DeadLetterQueue("shop", ClientConfig("b:1"), "d", "id", 1, "d-replayed", has_notes=True)
    plan = [
        PlannedRedrive(letter(), RedriveStatus.READY),
        PlannedRedrive(letter(), RedriveStatus.NO_ORIGIN),
    ]
    tables = [
        LateDeadLetterSummary("minute", 1, LateRecordOutcome.LATE_TOPIC, "too-late"),
        LateDeadLetterSummary("hour", 1, LateRecordOutcome.ONLY_COUNTED, None),
        LateDeadLetterSummary("alarms", 1, LateRecordOutcome.FIRES_AT_ONCE, None),
    ]
    late = LateRedriveReport({letter().place: ("alarms", "hour", "minute")}, tables)
    document = build_redrive_document(box, plan, ReplayReview(late=late), [], False, 0, False)
    assert document["letters"][0]["late_for"] == ["alarms", "hour", "minute"]
    assert document["late"][0] == {
        "table": "minute",
        "letters": 1,
        "fate": "late_topic",
        "late_topic": "too-late",
    }
    (note,) = format_replay_notes(ReplayReview(late=late))
    assert "fires immediately" in note
    assert [*format_replay_notes(ReplayReview())] == []
    assert (document["ready"], document["refused"], document["already_replayed"]) == (1, 1, 0)
    print_redrive_result(document)
    shown = capsys.readouterr().out
    assert "1 dead-letter record would be replayed" in shown
    assert "no_origin" in shown
    print_redrive_result(document | {"is_executed": True, "sent": 1})
    assert "1 dead-letter record replayed" in capsys.readouterr().out


def test_many_dead_letters_are_grouped_by_kind(capsys):
    box = DeadLetterQueue("shop", ClientConfig("b:1"), "d", "id", 1, "d-replayed", has_notes=True)
    errors = [f"KeyError: {n}" for n in range(1000)] + ["ValueError: no number"] * 32
    plan = [
        PlannedRedrive(letter(place=DeadLetterId(0, n), error=error), RedriveStatus.READY)
        for n, error in enumerate(errors)
    ]
    print_redrive_result(build_redrive_document(box, plan, ReplayReview(), [], False, 0, False))
    shown = capsys.readouterr().out.splitlines()
    assert shown == [
        "1,032 dead-letter records would be replayed",
        "  1,000  ready: add, from orders",
        "         KeyError: 0 and others",
        "     32  ready: add, from orders",
        "         ValueError: no number",
    ]


def test_a_narrow_terminal_cuts_off_nothing(capsys, monkeypatch):
    monkeypatch.setattr(console_output, "create_console", lambda: Console(width=80))
    rows = [
        {"topic": "shop-orders-by_customer-repartition", "lag": 7, "until": "2026-01-31T15:00:00Z"},
        {"topic": "orders", "lag": None, "until": "2026-01-31T15:00:00Z"},
    ]
    print_table(rows)
    assert "│ shop-orders-by_customer-repartition │ 7   │ 2026-01" in capsys.readouterr().out
    print_table([{**row, "owner": "worker-3d403560 10.0.0.17"} for row in rows], title="parts")
    assert capsys.readouterr().out.splitlines() == [
        "parts",
        "shop-orders-by_customer-repartition  lag: 7  until: 2026-01-31T15:00:00Z",
        "    owner: worker-3d403560 10.0.0.17",
        "orders  until: 2026-01-31T15:00:00Z  owner: worker-3d403560 10.0.0.17",
    ]


def test_an_error_is_printed_in_full(capsys):
    error = "ValueError: " + "x" * 300 + " the end"
    print_dead_letters({"letters": [summarize_dead_letter(letter(error=error), None)]})
    assert (
        capsys.readouterr().out == f"0:5       1970-01-01T00:00:01Z  orders[3] 17  add  {error}\n"
    )


def test_a_reset_of_many_partitions_is_summarized_by_topic(capsys):
    moves = [
        {"topic": topic, "partition": n, "from": begun, "to": after}
        for topic, begun, after in [("orders", 40, 0), ("clicks", 10, 15), ("new", None, 0)]
        for n in range(56)
    ]
    document = {"offsets": moves, "tables": [], "directories": [], "untouched": []}
    print_reset_plan(document)
    shown = [line.split() for line in capsys.readouterr().out.splitlines()]
    rows = [[each for each in line if each != "│"] for line in shown]
    assert ["orders", "56", "2240", "0"] in rows
    assert ["clicks", "56", "0", "280"] in rows
    assert ["new", "56", "0", "0"] in rows
    print_reset_plan(document, is_each=True)
    assert "orders[55]" in capsys.readouterr().out


def test_a_reset_is_printed_readably_and_its_json_is_complete(capsys):
    orders = Partition("orders", 0)
    plan = ResetPlan(
        app_id="shop",
        moves=[CommittedOffsetChange(orders, None, 4)],
        changelogs=[ChangelogInfo("totals", "c", [Partition("c", 0)], 9)],
        directories=[Path("data/v1/onceflow")],
        to_fence=["w"],
        refusals=[],
        is_unfinished=True,
        stays={},
        tables=TableResetMode.EMPTIED,
        topic_ids={},
        again=DuplicatedOutputs(("totals",), ("pg",), ("totals",), ("rows (PostgreSQL shop)",)),
    )
    document = build_reset_document(plan, None)
    assert json.loads(json.dumps(document)) | {"untouched": 0} == {
        "app": "shop",
        "is_executed": False,
        "is_unfinished": True,
        "refusals": [],
        "offsets": [{"topic": "orders", "partition": 0, "from": None, "to": 4}],
        "tables": [{"table": "totals", "changelog": "c", "offsets": 9, "rows": None}],
        "directories": ["data/v1/onceflow"],
        "fenced": ["w"],
        "lost_input": [],
        "warnings": [],
        "untouched": 0,
        "again": {
            "topics": ["totals"],
            "sinks": ["pg"],
            "read_twice": ["totals"],
            "sink_labels": ["rows (PostgreSQL shop)"],
        },
    }
    print_reset_plan(build_reset_document(plan, {"totals": 7}))
    shown = capsys.readouterr().out
    for word in ("orders[0]", "totals", "7", "data/v1/onceflow", "rows in sinks"):
        assert word in shown


def test_progress_is_printed_only_for_long_reads(monkeypatch):
    clock, told = iter([0.0, 1.0, 2.5, 3.0]), []
    monkeypatch.setattr("onceflow.operate.progress_reporting.env.monotonic", lambda: next(clock))
    seen = create_progress_reporter("reading orders", told.append)
    for left in (30, 20, 10):
        seen(1_000, left)
    assert told == ["reading orders: 1,000 records, 20 offsets left"]


def test_values_are_one_line():
    assert [format_json_value(each) for each in ("a", 1, {"b": [2]})] == ["a", "1", '{"b":[2]}']

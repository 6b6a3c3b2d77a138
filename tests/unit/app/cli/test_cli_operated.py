"""``onceflow state``, ``dlq`` and ``reset`` without servers: help, times, places, what is shown."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from rich.console import Console

from onceflow.cli import option_groups, printing
from onceflow.cli.dlq import read_place as read_letter
from onceflow.cli.option_groups import read_moment_ms
from onceflow.cli.printing import print_table, shown_moment
from onceflow.cli.record_output import (
    document_of_replay,
    print_letters,
    print_replay,
    said_of_late,
    shown_bytes,
    summary_of,
    text_of,
)
from onceflow.cli.reset import document_of, print_plan, read_place, said_of_again
from onceflow.errors import ConfigError
from onceflow.ids import Partition
from onceflow.kafka.configuration import ClientConfig
from onceflow.operate.dlq.dead_letters import (
    Fate,
    Late,
    LateFor,
    Letter,
    LetterBox,
    LetterId,
    Origin,
    Replayed,
)
from onceflow.operate.dlq.redrive import Planned, Readiness
from onceflow.operate.progress import progress
from onceflow.operate.reset.planning import Again, Changelog, Move, ResetPlan, Tables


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
def test_times_are_said_in_several_ways(text, wanted_ms, monkeypatch):
    monkeypatch.setattr(option_groups, "now_ms", lambda: 1_000_000)
    assert read_moment_ms(text) == wanted_ms


@pytest.mark.parametrize("text", ["", "yesterday", "1970-01-01T00:00:01", "-5", "15x"])
def test_what_is_no_time_is_refused(text):
    with pytest.raises(ConfigError, match="is not a valid time"):
        read_moment_ms(text)


def test_times_are_shown_in_utc():
    assert shown_moment(1_000) == "1970-01-01T00:00:01Z"
    assert shown_moment(19_900) == "1970-01-01T00:00:19.900Z"


def test_places_are_read_as_they_are_shown():
    assert read_letter("0:12") == LetterId(0, 12)
    assert read_place("a:b:3=7") == (Partition("a:b", 3), 7)
    for wrong in ("", "12", ":", "1:", "a:1", "-1:2", "1:2:3"):
        with pytest.raises(ConfigError, match="PARTITION:OFFSET"):
            read_letter(wrong)
    for wrong in ("", "t:0", "t=0", ":0=1", "t:x=1", "t:0="):
        with pytest.raises(ConfigError, match="TOPIC:PARTITION=OFFSET"):
            read_place(wrong)


def letter(**fields):
    given = {
        "place": LetterId(0, 5),
        "timestamp_ms": 1_000,
        "origin": Origin("orders", 3, 17, None),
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
    return Letter(**(given | fields))


def test_letters_are_readable_as_tables_and_bytes_as_what_they_are(capsys):
    rows = [
        summary_of(letter(), Replayed(2_000, "me@here")),
        summary_of(letter(origin=None, is_whole=False, agent="", sink="pg"), None),
    ]
    print_letters({"letters": rows})
    table = capsys.readouterr().out
    for word in ("0:5", "orders[3] 17", "KeyError", "me@here", "too large", "pg"):
        assert word in table
    assert shown_bytes(b"\xff") == {"base64": "/w=="}
    assert shown_bytes(b"a") == {"text": "a"}
    assert shown_bytes(None) is None


def test_a_replay_is_readable_and_its_document_counts(capsys):
    box = LetterBox("shop", ClientConfig("b:1"), "d", "id", 1, "d-replayed", has_notes=True)
    plan = [Planned(letter(), Readiness.READY), Planned(letter(), Readiness.NO_ORIGIN)]
    tables = [
        LateFor("minute", 1, Fate.LATE_TOPIC, "too-late"),
        LateFor("hour", 1, Fate.ONLY_COUNTED, None),
        LateFor("alarms", 1, Fate.FIRES_AT_ONCE, None),
    ]
    late = Late({letter().place: ("alarms", "hour", "minute")}, tables)
    document = document_of_replay(box, plan, late, False, 0, False)
    assert document["letters"][0]["late_for"] == ["alarms", "hour", "minute"]
    assert document["late"][0] == {
        "table": "minute",
        "letters": 1,
        "fate": "late_topic",
        "late_topic": "too-late",
    }
    said = " ".join(said_of_late(late))
    for part in ("too-late", "only counted", "fires immediately", "--time now"):
        assert part in said
    assert [*said_of_late(Late({}, []))] == []
    assert (document["ready"], document["refused"], document["already_replayed"]) == (1, 1, 0)
    print_replay(document)
    shown = capsys.readouterr().out
    assert "1 dead-letter record would be replayed" in shown
    assert "no_origin" in shown
    print_replay(document | {"is_executed": True, "sent": 1})
    assert "1 dead-letter record replayed" in capsys.readouterr().out


def test_many_letters_are_shown_by_kind(capsys):
    box = LetterBox("shop", ClientConfig("b:1"), "d", "id", 1, "d-replayed", has_notes=True)
    errors = [f"KeyError: {n}" for n in range(1000)] + ["ValueError: no number"] * 32
    plan = [
        Planned(letter(place=LetterId(0, n), error=error), Readiness.READY)
        for n, error in enumerate(errors)
    ]
    print_replay(document_of_replay(box, plan, Late({}, []), False, 0, False))
    shown = capsys.readouterr().out.splitlines()
    assert shown == [
        "1,032 dead-letter records would be replayed",
        "  1,000  ready: add, from orders",
        "         KeyError: 0 and others",
        "     32  ready: add, from orders",
        "         ValueError: no number",
    ]


def test_a_narrow_terminal_cuts_off_nothing(capsys, monkeypatch):
    monkeypatch.setattr(printing, "wide_console", lambda: Console(width=80))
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


def test_an_error_is_shown_whole(capsys):
    error = "ValueError: " + "x" * 300 + " the end"
    print_letters({"letters": [summary_of(letter(error=error), None)]})
    assert (
        capsys.readouterr().out == f"0:5       1970-01-01T00:00:01Z  orders[3] 17  add  {error}\n"
    )


def test_a_reset_of_many_partitions_is_shown_by_topic(capsys):
    moves = [
        {"topic": topic, "partition": n, "from": begun, "to": after}
        for topic, begun, after in [("orders", 40, 0), ("clicks", 10, 15), ("new", None, 0)]
        for n in range(56)
    ]
    document = {"offsets": moves, "tables": [], "directories": [], "untouched": []}
    print_plan(document)
    shown = [line.split() for line in capsys.readouterr().out.splitlines()]
    rows = [[each for each in line if each != "│"] for line in shown]
    assert ["orders", "56", "2240", "0"] in rows
    assert ["clicks", "56", "0", "280"] in rows
    assert ["new", "56", "0", "0"] in rows
    print_plan(document, is_each=True)
    assert "orders[55]" in capsys.readouterr().out


def test_a_reset_is_readable_and_its_document_has_all_of_it(capsys):
    orders = Partition("orders", 0)
    plan = ResetPlan(
        "shop",
        [Move(orders, None, 4)],
        [Changelog("totals", "c", [Partition("c", 0)], 9)],
        [Path("data/v1/onceflow")],
        ["w"],
        [],
        is_unfinished=True,
        stays={},
        tables=Tables.EMPTIED,
        topic_ids={},
        again=Again(("totals",), ("pg",), ("totals",), ("rows (PostgreSQL shop)",)),
    )
    document = document_of(plan, None)
    assert json.loads(json.dumps(document)) | {"untouched": 0} == {
        "app": "shop",
        "is_executed": False,
        "is_unfinished": True,
        "refusals": [],
        "offsets": [{"topic": "orders", "partition": 0, "from": None, "to": 4}],
        "tables": [{"table": "totals", "changelog": "c", "offsets": 9, "rows": None}],
        "directories": ["data/v1/onceflow"],
        "fenced": ["w"],
        "untouched": 0,
        "again": {
            "topics": ["totals"],
            "sinks": ["pg"],
            "read_twice": ["totals"],
            "sink_labels": ["rows (PostgreSQL shop)"],
        },
    }
    said = " ".join(said_of_again(plan.again))
    for part in ("sent again", "rows in rows (PostgreSQL shop)", "--at-end totals"):
        assert part in said
    print_plan(document_of(plan, {"totals": 7}))
    shown = capsys.readouterr().out
    for word in ("orders[0]", "totals", "7", "data/v1/onceflow", "rows in sinks"):
        assert word in shown


def test_quick_readings_say_nothing_and_long_ones_how_far_they_are(monkeypatch):
    clock, told = iter([0.0, 1.0, 2.5, 3.0]), []
    monkeypatch.setattr("onceflow.operate.progress.time.monotonic", lambda: next(clock))
    seen = progress("reading orders", told.append)
    for left in (30, 20, 10):
        seen(1_000, left)
    assert told == ["reading orders: 1,000 records, 20 offsets left"]


def test_values_are_one_line():
    assert [text_of(each) for each in ("a", 1, {"b": [2]})] == ["a", "1", '{"b":[2]}']

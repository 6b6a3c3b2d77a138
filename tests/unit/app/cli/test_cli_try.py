"""``onceflow try`` runs a user's program on lines of text and prints the results."""

from __future__ import annotations

import json
import os
import sys

import pytest

from onceflow import cli

SHOP = """
import faust
import onceflow
from onceflow.sinks import SQLite


class Order(faust.Record):
    customer: str
    cents: int


app = onceflow.App("shop", broker="onceflow://localhost:1")
orders = app.topic("orders", key_type=str, value_type=Order)
payments = app.topic("payments", key_type=str, value_serializer="json")
totals = app.topic("totals", key_type=str, value_type=int)
per_minute = app.topic("per-minute", key_type=str, value_serializer="json")
unpaid = app.topic("unpaid", key_type=str, value_type=Order)
spent = app.Table("spent", default=int)


async def report(key, count):
    await per_minute.send(key=key[0], value=[key[1][0], count])


minutes = app.Table("minutes", default=int, on_window_close=report).tumbling(60, grace=5)


@app.agent(orders, sink=[SQLite("/nowhere/shop.db", table="sales", name="sales")])
async def add(stream):
    async for order in stream:
        if order.cents < 0:
            raise ValueError(f"a refund for {order.customer}")
        spent[order.customer] += order.cents
        minutes[order.customer] += 1
        await totals.send(key=order.customer, value=spent[order.customer])
        yield {"cents": order.cents}
"""

JOINED = """

@app.agent(app.join(orders, payments, within=(0, 900), how="left"))
async def remind(stream):
    async for order, payment in stream:
        if payment is None:
            await unpaid.send(key=order.customer, value=order)
"""


def order(customer, cents, at="2026-01-01T10:00:00"):
    return json.dumps({"customer": customer, "cents": cents, "at": at}) + "\n"


@pytest.fixture
def run(capfd, monkeypatch, tmp_path):
    """Run the command in a directory with the program; return (exit code, output, talk)."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)

    def call(program, *arguments, typed=""):
        name = f"shop_{abs(hash((program, arguments, typed)))}"
        (tmp_path / f"{name}.py").write_text(program)
        (tmp_path / "typed").write_text(typed)
        before = os.dup(0)
        with (tmp_path / "typed").open() as source:
            os.dup2(source.fileno(), 0)
        try:
            with pytest.raises(SystemExit) as caught:
                cli.main(["try", f"{name}:app", *arguments])
        finally:
            os.dup2(before, 0)
            os.close(before)
            sys.modules.pop(name, None)
        printed = capfd.readouterr()
        return caught.value.code, printed.out, printed.err

    return call


def test_a_bad_line_keeps_all_files_from_being_processed(run, tmp_path):
    (tmp_path / "good.jsonl").write_text(order("ann", 3))
    code, out, err = run(SHOP, "good.jsonl", "-", typed=order("bob", 4) + "nix\n")
    assert (code, out) == (2, "")
    assert "no records were processed. Line 2 is not valid JSON" in err


def test_streamed_records_show_what_is_sent_stored_and_failed(run):
    typed = order("ann", 3) + order("bob", -1) + "nix\n" + order("ann", 4)
    code, out, err = run(SHOP, "--time", "at", "--stream", typed=typed)
    assert code == 2
    assert "Line 3 is not valid JSON" in err
    assert "a refund for bob" in err
    assert out.splitlines() == ["totals  ann  3", 'sink-sales       {"cents":3}']


def test_windows_close_at_the_end_and_sink_rows_are_printed(run, tmp_path):
    (tmp_path / "a.jsonl").write_text(order("ann", 3) + order("ann", 4, "2026-01-01 10:00:59Z"))
    code, out, err = run(SHOP, "a.jsonl", "--key", "customer", "--time", "at", "-o", "json")
    assert (code, err) == (0, "")
    shown = [json.loads(line) for line in out.splitlines()]
    assert [(each["topic"], each["value"]) for each in shown if "topic" in each] == [
        ("totals", 3),
        ("sink-sales", {"cents": 3}),
        ("totals", 7),
        ("sink-sales", {"cents": 4}),
        ("per-minute", [1767261600.0, 2]),
    ]
    assert shown[-1] == {"table": "spent", "key": "ann", "window": None, "value": 7}


def test_each_file_is_for_a_topic(run, tmp_path):
    (tmp_path / "a=b.jsonl").write_text(order("ann", 3) + order("bob", 4))
    (tmp_path / "p.jsonl").write_text(order("bob", 4))
    code, _, err = run(SHOP + JOINED, "a=b.jsonl")
    assert code == 2
    assert "the application reads orders, payments" in err
    words = ("orders=a=b.jsonl", "payments=p.jsonl", "--key", "customer", "--time", "at")
    code, _, err = run(SHOP + JOINED, *words)
    assert (code, "--time-zone" in err) == (2, True)
    code, out, _ = run(SHOP + JOINED, *words, "--time-zone", "Europe/Paris")
    assert code == 0
    assert [line.split()[1] for line in out.splitlines() if line.startswith("unpaid")] == ["ann"]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["nix.jsonl"], "There is no file nix.jsonl. No records were processed."),
        (["--key", "shop"], "Line 1 has no field 'shop'."),
        (["--time", "customer"], "Line 1 has no valid timestamp in 'customer'"),
    ],
)
def test_invalid_arguments_are_rejected(run, arguments, message):
    code, _, err = run(SHOP, *arguments, typed=order("ann", 3))
    assert code == 2
    assert message in err


JOINED_TABLES = """
import onceflow

app = onceflow.App("shop", broker="onceflow://localhost:1")
orders, customers = (
    app.Table(name).follow(app.topic(f"{name}-changes", key_type=str, value_serializer="json"))
    for name in ("orders", "customers")
)
found = app.topic("found", key_type=str, value_serializer="json")


@app.agent(orders.join(customers, by="customer", how="left"))
async def enrich(stream):
    async for key, pair in stream.items():
        await found.send(key=key, value=pair)
"""


def test_only_the_tables_of_the_program_are_printed(run, tmp_path):
    (tmp_path / "orders.jsonl").write_text('{"id": "o", "customer": "ann"}\n')
    code, out, _ = run(JOINED_TABLES, "orders-changes=orders.jsonl", "--key", "id")
    assert [line.split()[:2] for line in out.splitlines()] == [["found", "o"], ["table", "orders"]]
    assert code == 0


VISITS = """
import onceflow

app = onceflow.App("site", broker="onceflow://localhost:1")
hits = app.topic("hits", key_type=str, value_serializer="json")
seen = app.topic("seen", value_serializer="json")
hourly = app.Table("hourly", default=int, per_partition=True).tumbling(3600, grace=0)


@app.agent(hits)
async def copy(stream):
    async for event in stream.events():
        hourly[event.key] += 1
        await seen.send(value=[event.key, event.timestamp])
"""


def test_keys_and_times_are_those_of_the_file(run):
    lines = [
        {"user": 7, "at": 1782907200123456},
        {"user": None, "at": "2026-07-01 12:00:01"},
        {"at": "2026-07-01T14:00:02+02:00"},
    ]
    typed = "".join(json.dumps(line) + "\n" for line in lines)
    code, out, err = run(VISITS, "--key", "user", "--time", "at", "-o", "json", typed=typed)
    assert (code, err) == (0, "")
    shown = [json.loads(line) for line in out.splitlines()]
    noon = 1782907200
    assert [each["value"] for each in shown if "topic" in each] == [
        ["7", noon + 0.123],
        [None, noon + 1],
        [None, noon + 2],
    ]
    assert [each["key"] for each in shown if "table" in each] == ["7", None]


@pytest.mark.parametrize("source", ['"pay-eu"', 'pattern="pay-"'])
def test_a_topic_that_nothing_reads_is_reported(run, source):
    program = (
        'import onceflow\napp = onceflow.App("shop", broker="onceflow://localhost:1")\n'
        f"@app.agent(app.topic({source}))\n"
        "async def read(stream):\n    async for _ in stream:\n        pass\n"
    )
    code, _, talk = run(program, "pay-eu=typed", "pai-eu=typed", typed="1\n")
    assert code == 0
    assert "Nothing reads pai-eu" in talk
    assert "Nothing reads pay-eu" not in talk

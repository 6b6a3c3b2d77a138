"""Cells: one per stored key, and values as the changelog gives them back."""

from __future__ import annotations

import math
import sys

import faust
import orjson
import pytest

from harness.driver.table_driver import SOURCE, TableDriver, make_app
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.errors import (
    ConfigError,
    OutsideRecord,
    StaleAttempt,
    TopologyError,
)
from onceflow.ids import AttemptId
from onceflow.serialization.topics.json_codec import write_table_json


@pytest.fixture
def app():
    return make_app()


async def test_keys_with_the_same_bytes_share_a_cell(app, tmp_path, caplog):
    table = app.Table("t")
    driver = TableDriver(app, tmp_path).open()
    with driver.record():
        table["k"] = 1
        assert table[b'"k"'] == 1
        table[b'"k"'] = 2
        assert table["k"] == 2
    [(key, value)] = (await driver.commit())[("t", 0)]
    assert (key, orjson.loads(value)) == (b'"k"', 2)
    assert "ambiguous_key" in caplog.text


async def test_a_float_that_json_cannot_represent_is_kept_in_every_epoch(app, tmp_path):
    table = app.Table("t")
    driver = TableDriver(app, tmp_path).open()
    with driver.record():
        table["nan"] = math.nan
        table["inf"] = math.inf
        assert math.isnan(table["nan"])
    produced = await driver.commit()
    with driver.record():
        assert math.isnan(table["nan"])
        assert table["inf"] == math.inf
    # Stock Faust writes null, and so it reads the changelog.
    assert [value.strip() for _, value in produced[("t", 0)]] == [b"null", b"null"]


async def test_get_returns_the_given_default_or_else_the_tables_default(app, tmp_path):
    with_default, without = app.Table("with", default=list), app.Table("without")
    TableDriver(app, tmp_path).open()
    assert with_default.get("k") == []
    assert with_default.get("k", None) is None
    assert with_default.get("k", default=5) == 5
    assert without.get("k") is None
    assert app.SetTable("sets").get("k") == set()


async def test_a_value_reads_as_its_type_in_the_epoch_and_after_it(app, tmp_path):
    table = app.Table("t", value_type=int)
    driver = TableDriver(app, tmp_path).open()
    with driver.record():
        table["k"] = "5"
        assert table["k"] == 5
    await driver.commit()
    with driver.record():
        assert table["k"] == 5


async def test_a_tuple_is_read_once_unless_something_in_it_can_change(app, tmp_path):
    table = app.Table("t")
    driver = TableDriver(app, tmp_path).open()
    plain, other = (3, None, "a", 1.5), ([1], "a")
    with driver.record():
        table["plain"], table["other"] = plain, other
    await driver.commit()
    with driver.record():
        assert table["plain"] == plain
        assert table["plain"] is table["plain"]
        table["other"][0].append(2)
    await driver.commit()
    assert (table["other"], other) == (([1, 2], "a"), ([1], "a"))


async def test_a_record_has_one_object_for_an_entry(app, tmp_path):
    class Account(faust.Record):
        total: int = 0

    table = app.Table("t", default=Account, value_type=Account)
    driver = TableDriver(app, tmp_path).open()
    with driver.record():
        account = table["k"]
        account.total = 5
        table["k"] = account
        account.total = 7
        assert table["k"] is account
        table["k"].total += 2
    await driver.commit()
    assert table["k"] == Account(9)


async def test_many_writes_of_a_key_are_one_changelog_record(app, tmp_path):
    table = app.Table("t", default=int)
    driver = TableDriver(app, tmp_path).open()
    with driver.record():
        for _ in range(100):
            table["k"] += 1
        table["gone"] = 1
        del table["gone"]
    produced = await driver.commit()
    assert produced[("t", 0)] == [(b'"k"', b"100"), (b'"gone"', None)]


def test_writing_outside_of_a_record_is_rejected_with_advice(app, tmp_path):
    table = app.Table("t")
    driver = TableDriver(app, tmp_path).open()
    with pytest.raises(OutsideRecord, match="send a record to a topic"):
        table["k"] = 1
    with driver.record() as event:
        event.live = False
        with pytest.raises(OutsideRecord, match="finished"):
            table["k"] = 1


def test_a_write_of_an_aborted_attempt_is_dropped(app, tmp_path):
    table = app.Table("t")
    driver = TableDriver(app, tmp_path).open()
    with driver.record():
        get_runtime(app).gate.attempt_id = AttemptId(0, 99)
        with pytest.raises(StaleAttempt):
            table["k"] = 1


@pytest.mark.parametrize(("is_aborted", "stored"), [(False, [1]), (True, [])])
def test_a_change_in_place_is_stored_unless_its_attempt_was_aborted(
    app, tmp_path, is_aborted, stored
):
    table = app.Table("t", default=list)
    driver = TableDriver(app, tmp_path).open()
    with driver.record():
        if is_aborted:
            driver.abort()
        table["k"].append(1)
    driver.commit_now()
    assert table["k"] == stored


def test_a_source_with_another_partition_count_is_rejected(app, tmp_path):
    table = app.Table("t")
    driver = TableDriver(app, tmp_path).open()
    get_runtime(app).context.topology.set_partition_count(SOURCE, 7)
    with driver.record(), pytest.raises(TopologyError, match="7 partitions"):
        table["k"] = 1


def test_the_partitioner_and_changelog_callbacks_are_rejected(app):
    with pytest.raises(ConfigError, match="use_partitioner"):
        app.Table("t", use_partitioner=True)
    with pytest.raises(ConfigError, match="on_changelog_event"):
        app.Table("u", on_changelog_event=print)


def test_keys_of_text_have_the_bytes_that_orjson_gives_them(app, tmp_path):
    table = app.Table("t")
    TableDriver(app, tmp_path).open()
    codec = table.create_codec()
    text = "".join(map(chr, [*range(0xD800), *range(0xE000, sys.maxunicode + 1)]))
    assert codec.store_key(text) == orjson.dumps(text)
    assert codec.store_key("half \ud83d") == b'"half \\ud83d"'


@pytest.mark.parametrize(
    "value",
    [
        [],
        {},
        [1, -(2**63), 2**64 - 1, 2**70, True, None, 'é\n\x7f"'],
        ["half \ud83d"],
        ["__faust"],
        {"a": 1, "b": None, "é": "\u2028"},
        {"__faust": 1},
        {1: "one"},
    ],
    ids=ascii,
)
async def test_a_flat_list_or_mapping_is_a_copy_with_the_bytes_of_any_other(app, tmp_path, value):
    table = app.Table("t")
    driver = TableDriver(app, tmp_path).open()
    with driver.record():
        given = table["k"] = value.copy()
    with driver.record():
        assert table["k"] == value
        assert table["k"] is not given
    [(_, row)] = (await driver.commit())[("t", 0)]
    assert row.strip() == write_table_json(value)
    assert table["k"] == value

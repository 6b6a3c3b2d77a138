"""Typed keys of topics, their two forms, and the keys behind ``group_by``."""

import asyncio
import dataclasses
import enum
from datetime import date
from decimal import Decimal
from typing import NewType
from uuid import UUID

import attrs
import pytest

import onceflow
from onceflow.engine.metadata.stored_facts import StoredFacts
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.errors import ConfigError, Unreachable
from onceflow.testing import TopologyDriver

ID = UUID(int=7)
UserId, Number = NewType("UserId", str), NewType("Number", int)
Shop = enum.Enum("Shop", {"FIRST": "first", "SECOND": "2"})
Level = enum.IntEnum("Level", {"LOW": 1})


@attrs.frozen
class Device:
    _serial: str


@dataclasses.dataclass(frozen=True)
class Price:
    amount: Decimal


@dataclasses.dataclass(frozen=True)
class Digest:
    value: bytes


@dataclasses.dataclass(frozen=True)
class Account:
    bank: str
    number: int


@pytest.mark.parametrize(
    ("kind", "key", "written"),
    [
        (UUID, ID, str(ID).encode()),
        (str | None, "ann", b"ann"),
        (str | None, "17", b"17"),
        (str | None, "null", b"null"),
        (str | None, "", b""),
        (str | None, '{"a', b'{"a'),
        (str | None, "[1]", b"[1]"),
        (str | None, '"ann"', b'"\\"ann\\""'),
        (UserId, "zoë\n", "zoë\n".encode()),
        (Number, 17, b"17"),
        (int, 17, b"17"),
        (Decimal, Decimal("1.50"), b"1.50"),
        (Decimal | None, Decimal("1.50"), b"1.50"),
        (int | str, 17, b"17"),
        (int | str, "17", b'"17"'),
        (Shop, Shop.FIRST, b"first"),
        (Shop, Shop.SECOND, b"2"),
        (Level, Level.LOW, b"1"),
        (date, date(2026, 1, 2), b"2026-01-02"),
        (tuple[str, int], ("a", 1), b'["a",1]'),
        (Account, Account("b", 1), b'{"bank":"b","number":1}'),
        (Digest, Digest(b"\xff"), b"""{"value":"b'\\\\xff'"}"""),
    ],
    ids=repr,
)
def test_typed_key_is_written_as_text_and_read_back(kind, key, written):
    codecs = onceflow.App("shop").topic("orders", key_type=kind).codecs
    assert codecs.encode_key(key) == written
    assert repr(codecs.decode_key(written)) == repr(key)


def test_stored_fact_selects_quotes_and_both_forms_are_read():
    app = onceflow.App("shop")
    codecs = app.topic("orders", key_type=UUID).codecs
    get_runtime(app).context.facts = StoredFacts(has_quoted_keys=True)
    assert codecs.encode_key(ID) == b'"%b"' % str(ID).encode()
    assert codecs.decode_key(codecs.encode_key(ID)) == codecs.decode_key(str(ID).encode()) == ID


async def test_concurrent_first_sends_share_one_lookup_and_keep_their_order(tmp_path, monkeypatch):
    app = onceflow.App("shop", topic_partitions=1)
    asked = []

    async def is_quoted_in(topic):
        asked.append(topic)
        await asyncio.sleep(0.01 / len(asked))
        return False

    @app.agent(app.topic("orders"))
    async def send(stream):
        async for _ in stream:
            await asyncio.gather(*(totals.send(key=ID, value=each) for each in range(3)))

    monkeypatch.setattr(get_runtime(app).key_quoting, "_has_quoted_samples", is_quoted_in)
    async with TopologyDriver(app, tmp_path) as driver:
        get_runtime(app).context.facts = StoredFacts(may_have_quoted_topics=True)
        totals = app.topic("totals", key_type=UUID)
        await driver.feed("orders", 0)
        await driver.settle()
        assert [record.value for record in driver.outputs("totals")] == [b"0", b"1", b"2"]
    assert asked == ["totals"]


async def test_an_outage_at_the_first_send_is_not_blamed_on_the_record(tmp_path, monkeypatch):
    app = onceflow.App("shop", topic_partitions=1, on_error="dead_letter")
    calls = []
    waits = []

    async def is_quoted_in(_topic):
        waits.append(get_runtime(app).waits_for_kafka())
        if len(waits) == 1:
            raise Unreachable("list offsets: no response")
        return False

    @app.agent(app.topic("orders"))
    async def send(stream):
        async for order in stream:
            calls.append(order)
            await totals.send(key=ID, value=order)

    monkeypatch.setattr(get_runtime(app).key_quoting, "_has_quoted_samples", is_quoted_in)
    async with TopologyDriver(app, tmp_path) as driver:
        get_runtime(app).context.facts = StoredFacts(may_have_quoted_topics=True)
        totals = app.topic("totals", key_type=UUID)
        await driver.feed("orders", 7)
        await driver.settle()
        assert [record.value for record in driver.outputs("totals")] == [b"7"]
    assert (calls, waits) == ([7], [True, True])


async def keys_behind(keys, directory, partitions=1, **options):
    """Return the keys behind ``group_by`` of a topic, or the errors of dead letters."""
    app = onceflow.App("shop", topic_partitions=partitions, on_error="dead_letter")
    seen = []

    @app.agent(app.topic("orders", **options))
    async def read(stream):
        async for key, _ in stream.group_by(keys.__getitem__, name="key").items():  # noqa: PERF102
            seen.append(key)

    async with TopologyDriver(app, directory) as driver:
        for index in range(len(keys)):
            await driver.feed("orders", index)
            await driver.settle()
    return seen


@pytest.mark.parametrize("serializer", [None, "json"])
@pytest.mark.parametrize("kind", [int, str, UUID, Account])
async def test_key_after_group_by_is_what_the_function_returned(kind, serializer, tmp_path):
    keys = ["01067", "1067", "SW1A", 1067, ID, str(ID), Decimal("1.50"), ("a", 1)]
    keys += [Shop.FIRST, Account("b", 1), date(2026, 1, 2)]
    keys += [(1, Price(Decimal(each))) for each in ("1.5", "1.50")]
    keys += [Device("a"), Device("b"), (None, (Device("c"), ID)), frozenset([Account("b", 1)])]
    seen = await keys_behind(keys, tmp_path, key_type=kind, key_serializer=serializer)
    assert repr(seen) == repr(keys)


async def test_text_in_a_typed_field_passes_group_by(tmp_path, caplog):
    assert await keys_behind([Price("1.5")], tmp_path, key_type=Price) == [Price(Decimal("1.5"))]
    assert "is read back as" in caplog.text


async def test_group_by_warns_of_an_equal_key_in_another_partition(tmp_path, caplog):
    keys = [Decimal("1.5"), Decimal("1.50")]
    options = {"key_type": str, "partitions": 16}
    assert len(await keys_behind(keys, tmp_path / "a", **options)) == 2
    assert "ambiguous_key" not in caplog.text
    assert len(await keys_behind(keys, tmp_path / "b", key_serializer="json", **options)) == 2
    assert "went to another partition" in caplog.text


async def test_app_groups_by_the_name_of_a_field(tmp_path):
    app = onceflow.App("shop", topic_partitions=1)
    orders, seen = app.topic("orders", key_type=str), []
    with pytest.raises(ConfigError, match="got 7 as its key"):
        app.group_by(orders, 7, name="seven")

    @app.agent(app.group_by(orders, "address.city", name="city"))
    async def read(stream):
        async for key, _ in stream.items():  # noqa: PERF102
            seen.append(key)

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("orders", {"address": {"city": "Oslo"}})
        await driver.settle()
    assert seen == ["Oslo"]

"""A table entry is read back as it was assigned, whatever its class presents to others."""

import dataclasses
import enum
import json
import logging
import math
import re
import sys
import threading
import zoneinfo
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Mapping, Sequence
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from fractions import Fraction
from functools import cached_property
from importlib.metadata import requires
from importlib.resources import files
from ipaddress import IPv4Address, IPv6Network
from pathlib import Path
from typing import Annotated, Any, Generic, Literal, NamedTuple, NewType, TypedDict, TypeVar
from uuid import UUID
from zoneinfo import ZoneInfo

import attrs
import faust
import msgspec
import pydantic
import pytest
from faust.models.fields import IntegerField
from pydantic import BaseModel, Field, PrivateAttr, SecretStr

import onceflow
from onceflow.engine.serde.value_codec import ValueCodec
from onceflow.engine.tables.row_decoders import decode_for_display as shown
from onceflow.errors import ConfigError
from onceflow.serialization.models.model_decoding import (
    ModelDataOrigin,
    ModelReader,
    to_table_storage_form,
)
from onceflow.serialization.stored_value import read_trailing_hint
from onceflow.serialization.tables.type_preserving_json import write_with_type_hint
from onceflow.serialization.topics.json_codec import write_json
from onceflow.testing import TopologyDriver

T = TypeVar("T")
AUTUMN = datetime(2026, 10, 25, 2, 30, tzinfo=ZoneInfo("Europe/Berlin"), fold=1)


def codec_of(kind: Any) -> ValueCodec:
    return ValueCodec(onceflow.App("shop").Table("table", value_type=kind))


def moved(value: Any, written_as: Any, read_as: Any) -> Any:
    return codec_of(read_as).decode_value(codec_of(written_as).encode_value(value))


class Status(enum.Enum):
    PAID = "paid"
    UNKNOWN = None
    PAIR = (1, Decimal("2.5"))


class Rights(enum.IntFlag):
    READ = 1
    WRITE = 2


class Label(str):
    __slots__ = ()


@dataclasses.dataclass(frozen=True)
class Order:
    euros: Decimal
    status: Status = Status.PAID


@dataclasses.dataclass(frozen=True)
class Refund(Order):
    reason: str = ""


@dataclasses.dataclass(slots=True)
class Doubling:
    cents: int
    twice: int = dataclasses.field(init=False)

    def __post_init__(self):
        self.cents *= 100
        self.twice = 2 * self.cents


@dataclasses.dataclass
class Box(Generic[T]):
    item: T
    inner: "Box[T] | None" = None  # noqa: UP037 - users also quote it


@attrs.frozen(cache_hash=True)
class Converted:
    cents: int = attrs.field(converter=lambda euros: euros * 100)
    _token: str = "t"


class Renamed(msgspec.Struct, rename="camel", frozen=True, omit_defaults=True, tag=True):
    total_cents: int = 0
    parts: list[Order] = msgspec.field(default_factory=list)


class Packed(msgspec.Struct, array_like=True, tag=True):
    day: date


class Grown(msgspec.Struct, frozen=True, cache_hash=True):
    cents: int
    part: Any = None

    def __post_init__(self):
        msgspec.structs.force_setattr(self, "cents", self.cents * 100)


class Coerced(faust.Record, coerce=True):
    rate: float


class Point(NamedTuple):
    x: Decimal
    status: Status = Status.PAID


class Basket(TypedDict):
    order: Order
    day: date


class Account(BaseModel, extra="allow"):
    cents: int = Field(0, serialization_alias="totalCents")
    hidden: int = Field(0, exclude=True)
    token: SecretStr = SecretStr("")
    _seen: set[int] = PrivateAttr(default_factory=set)

    @pydantic.field_validator("cents")
    @classmethod
    def of_euros(cls, euros):
        return euros * 100

    @pydantic.computed_field
    @cached_property
    def euros(self) -> float:
        return self.cents / 100


class Page(BaseModel, Generic[T]):
    items: list[T]


class Amounts(pydantic.RootModel[list[Decimal]]):
    pass


class Hundredfold(pydantic.RootModel[int]):
    @pydantic.field_validator("root")
    @classmethod
    def grown(cls, root):
        return root * 100


@pydantic.dataclasses.dataclass
class Aliased:
    cents: Annotated[int, pydantic.AfterValidator(lambda n: n + 1)] = Field(0, alias="Cents")


class Money:
    def __init__(self, cents):
        self.cents = cents

    def __repr__(self):
        return f"Money({self.cents})"


class Growing(faust.Record):
    cents: int
    hidden: int = IntegerField(exclude=True, required=False, default=0)

    def __post_init__(self):
        self.cents *= 100


class Payment(faust.Record):
    status: Status
    growing: Growing = None
    count: int = 7


def account() -> Account:
    made = Account(cents=5, hidden=3, token="s3cret", note=(1, Status.PAID))
    made._seen.add(4)
    return made


ORDER = Order(Decimal("1.50"))
VALUES = [
    (Status, Status.PAID),
    (Status, Status.UNKNOWN),
    (Status, Status.PAIR),
    (Status | str, "paid"),
    (Status | str, Status.PAID),
    (Literal[Status.PAID, "x"], Status.PAID),
    (Rights, Rights.READ | Rights.WRITE),
    (Label, Label("a")),
    (Order, ORDER),
    (Order, Refund(Decimal(1), reason="é\ud800")),
    (Order, Order(1.5, "paid")),
    (Order | Refund | None, Refund(Decimal(1))),
    (list[Order], [ORDER, Refund(Decimal(2)), None]),
    (Sequence[Order], (ORDER,)),
    (frozenset[Order], frozenset({ORDER})),
    (tuple[int, Order], (10**30, ORDER)),
    (deque[Order], deque([ORDER], 3)),
    (Mapping[str, Order], OrderedDict(a=ORDER)),
    (dict[Status, Order], {Status.PAID: ORDER}),
    (dict[int, Order], {1: ORDER, "1": ORDER}),
    (dict[Order, date], {ORDER: date(2026, 1, 2)}),
    (defaultdict[date, Decimal], defaultdict(Decimal, {date(2026, 1, 2): Decimal(1)})),
    (Annotated[Order, "note"], ORDER),
    (NewType("Special", Order), ORDER),
    (Basket, {"order": ORDER, "day": date(2026, 1, 2)}),
    (Doubling, Doubling(5)),
    (Box[Order], Box(ORDER, Box(ORDER))),
    (Converted, Converted(5, "secret")),
    (Renamed, Renamed()),
    (Renamed, Renamed(5, [ORDER])),
    (Packed, Packed(date(2026, 1, 2))),
    (Point, Point(Decimal("0.10"))),
    (Grown, Grown(5, (Decimal(1), Renamed(1)))),
    (Coerced, Coerced(math.inf)),
    (Account, account()),
    (list[Account], [account(), Account()]),
    (Page[Order], Page[Order](items=[ORDER])),
    (Page, Page[int](items=[1])),
    (Amounts, Amounts([Decimal("1.10")])),
    (Hundredfold, Hundredfold(5)),
    (Aliased, Aliased(Cents=5)),
    (Box[Money], Box(Money(5))),
    (datetime, AUTUMN),
    (bytes | None, b"\xff"),
    (SecretStr, SecretStr("s3cret")),
    (Growing, Growing(5, 3)),
    (Payment, Payment(Status.PAID, Growing(5))),
    (list[Growing], [Growing(5)]),
    (None, Growing(5, 3)),
    (None, {"payments": [Payment(Status.PAID, Growing(5))]}),
    (None, AUTUMN),
    (None, {"due": (AUTUMN, 1.5), 3: time(9, tzinfo=AUTUMN.tzinfo)}),
    (None, {AUTUMN: 1}),
    (int, 1.5),
    (int, None),
]
PARTS = [
    *(math.nan, -math.inf, -0.0, 1.0, True, b"\xff", bytearray(b"a"), Fraction(1, 3), 1j),
    *(AUTUMN, datetime(2026, 1, 2, tzinfo=UTC), datetime(2026, 1, 2), time(1, 2, 3, 10_000)),  # noqa: DTZ001
    *(datetime(2026, 1, 2, tzinfo=timezone(timedelta(seconds=1))), timedelta.max, timedelta(0, 1)),
    *(UUID(int=1), Path("/a"), IPv4Address("10.0.0.1"), IPv6Network("::/64"), AUTUMN.tzinfo),
    *(pydantic.HttpUrl("https://example.com"), SecretStr("s"), pydantic.SecretBytes(b"s")),
    *({13: 5}, {(1, 2): {None: 1.5}}, Counter(a=1), {"__faust": 1}, [(), set(), {}], Point(1)),
    *(Status.PAID, ORDER, account(), Growing(5)),
]


def described(value: Any) -> str:
    """Return a text that differs wherever two values do, also in what ``==`` ignores."""
    if isinstance(value, list):
        return str([*map(described, value)])
    if isinstance(value, BaseModel):
        return f"{value!r} {sorted(value.model_fields_set)} {value.__pydantic_private__}"
    return repr(value)


@pytest.mark.parametrize(("kind", "value"), VALUES, ids=lambda each: type(each).__name__)
def test_value_is_read_back_as_assigned(kind, value):
    row = codec_of(kind).encode_value(value)
    json.loads(row)
    for stored in (row, b" \t \t" + row):  # Whitespace before a row describes its key.
        found = codec_of(kind).decode_value(stored)
        assert described(found) == described(value)
        assert found == value or kind == Box[Money]


@pytest.mark.parametrize("part", PARTS, ids=lambda each: type(each).__name__)
def test_nested_value_is_read_back_whatever_its_field_declares(part):
    for kind in (Any, type(part), Decimal, list[Order], Order | int):
        found = moved(Box(part), Box[kind], Box[kind]).item
        assert described(found) == described(part)
        assert found == part or repr(part) == "nan"
    assert described(moved(Page(items=[part]), Page, Page).items) == described([part])


def test_record_keeps_none_in_a_field_with_a_default():
    class Counted(faust.Record):
        count: int = 7

    value = Counted()
    value.count = None
    assert moved(value, Counted, Counted).count is None


def test_secret_is_stored_but_not_shown():
    for kind, value in ((Account, account()), (Box[SecretStr], Box(SecretStr("s3cret")))):
        row = codec_of(kind).encode_value(value)
        assert "s3cret" not in str(shown(row, is_json=True))


def test_ordinary_entry_grows_by_two_bytes():
    assert codec_of(Order).encode_value(ORDER) == b'{\r\t"euros":"1.50","status":"paid"}'
    assert codec_of(Status).encode_value(Status.PAID) == b'"paid"'


def test_untyped_table_returns_plain_data_for_other_classes_if_that_is_meant():
    app = onceflow.App("shop", ignore_diagnostics=["value_type_missing"])
    codec = ValueCodec(app.Table("table"))
    found = codec.decode_value(codec.encode_value([ORDER, Status.PAID, AUTUMN]))
    assert repr(found) == repr([{"euros": "1.50", "status": "paid"}, "paid", AUTUMN])


@pytest.mark.parametrize("part", [threading.Lock(), lambda: 1, Money(5), defaultdict(lambda: 1)])
def test_value_that_cannot_be_restored_is_rejected(part):
    with pytest.raises(TypeError, match=r"Table table: .* would not be read back"):
        codec_of(Box).encode_value(Box([part, Status.PAID]))


@pytest.fixture
def no_system_zones():
    before = zoneinfo.TZPATH
    zoneinfo.reset_tzpath([])
    yield
    zoneinfo.reset_tzpath(before)


def name_zone(key):
    with files("tzdata").joinpath("zoneinfo", "Asia", "Kolkata").open("rb") as file:
        return ZoneInfo.from_file(file, key)


@pytest.mark.usefixtures("no_system_zones")
def test_stored_zone_needs_no_database_of_the_system():
    assert any(re.fullmatch(r"tzdata>=[\d.]+", each) for each in requires("onceflow"))
    value = AUTUMN.astimezone(name_zone("Asia/Calcutta"))
    found = codec_of(None).decode_value(codec_of(None).encode_value(value))
    assert (found.isoformat(), found.tzinfo.key) == (value.isoformat(), "Asia/Calcutta")


@pytest.mark.parametrize("kind", [None, Box])
async def test_unknown_stored_zone_stops_the_worker_and_fails_no_record(kind, tmp_path):
    app = onceflow.App("shop")
    table = app.Table("seen", value_type=kind)
    at = AUTUMN.astimezone(name_zone("Asia/Future"))

    @app.agent(app.topic("visits", key_type=str), on_error="dead_letter")
    async def visit(stream):
        async for _ in stream:
            table["ann"] = table.get("ann") or (at if kind is None else Box(at))

    with pytest.raises(ConfigError, match=r"'Asia/Future'.*Upgrade tzdata"):  # noqa: PT012
        async with TopologyDriver(app, tmp_path) as driver:
            for _ in range(2):
                await driver.feed("visits", 1, key="ann")
                await driver.settle()


def test_value_that_contains_itself_is_rejected():
    value = Box([])
    value.item.append(value)
    with pytest.raises(TypeError, match="contains itself"):
        codec_of(Box).encode_value(value)


def test_attribute_that_the_class_recomputes_is_accepted():
    @dataclasses.dataclass
    class Logged:
        cents: int

        def __post_init__(self):
            self.log = logging.getLogger("shop")

    assert moved(Logged(5), Logged, Logged).log is logging.getLogger("shop")


# -- other releases --


@pytest.mark.parametrize("value", [ORDER, Renamed(5, [ORDER]), Aliased(Cents=5), account()])
def test_earlier_release_finds_the_json_that_it_wrote(value):
    row = codec_of(type(value)).encode_value(value)
    assert json.loads(row) == json.loads(write_json(to_table_storage_form(value)))
    assert row == row.strip()
    ModelReader(type(value), ModelDataOrigin.STORED).read(row)


@pytest.mark.parametrize("value", [AUTUMN, (AUTUMN,), Growing(5)])
def test_earlier_release_finds_the_type_metadata_that_it_wrote(value):
    assert read_trailing_hint(codec_of(None).encode_value(value)) == read_trailing_hint(
        write_with_type_hint(value)
    )


class InEuros(BaseModel):
    cents: Annotated[
        int,
        pydantic.BeforeValidator(lambda euros: round(euros * 100)),
        pydantic.PlainSerializer(lambda cents: cents / 100),
    ] = Field(alias="euros")


@pytest.mark.parametrize(
    ("kind", "row", "expected"),
    [
        (InEuros, b'{"euros":1.5}', lambda found: found.cents == 150),
        (Account, b'{"totalCents":5,"token":"x"}', lambda found: found.cents == 5),
        (Doubling, b'{"cents":500,"twice":1000}', lambda found: found.cents == 500),
        (Order, b'{"euros":1.5}', lambda found: found == Order(Decimal("1.5"))),
        (Order, b'{"euros":"1","note":"x"}', lambda found: found["note"] == "x"),
        (Order, b'{"euros":[],"status":"gone"}', lambda found: found == Order([], "gone")),
        (Order, b'{"other":1}', lambda found: found == {"other": 1} and found.other == 1),
        (list[Order], b'[{"euros":"1","reason":"x"}]', lambda found: found[0]["reason"] == "x"),
        (deque[Order], write_with_type_hint(deque([ORDER], 3)), lambda found: found.maxlen == 3),
        (Order, b"null", lambda found: found is None),
        (Order, b"[1]", lambda found: found == [1]),
        (Order, b"no JSON", lambda found: found == b"no JSON"),
        (Status, b'"paid"', lambda found: found is Status.PAID),
        (
            Point,
            write_with_type_hint(Point(Decimal(1))),
            lambda found: repr(found) == repr(Point(Decimal(1))),
        ),
        (tuple[Order, ...], write_with_type_hint((ORDER,)), lambda found: found == (ORDER,)),
        (dict[int, Order], write_with_type_hint({1: ORDER}), lambda found: found == {1: ORDER}),
        (Order | Refund, b'{"euros":"1","reason":"x"}', lambda found: found.reason == "x"),
    ],
)
def test_entry_of_an_earlier_release_opens(kind, row, expected):
    assert expected(codec_of(kind).decode_value(row))


@pytest.mark.parametrize("kind", [Box, Page])
def test_entry_can_be_used_as_a_dict(kind):
    name = "item" if kind is Box else "items"
    row = moved({name: [3]}, kind, kind)
    assert type(row) is kind
    assert (row[name], row.get(name), row.get("other", 1), name in row) == ([3], [3], 1, True)
    assert kind(**row) == row
    row[name] = [4]
    assert getattr(row, name) == [4]


def test_subscripts_do_not_become_fields_of_subclasses():
    codec_of(Order)

    @dataclasses.dataclass(frozen=True, kw_only=True)
    class Keyed(Order):
        keys: list

    with pytest.raises(TypeError, match="keys"):
        Keyed(Decimal(1))
    assert moved(Account(items=3), Account, Account).items == 3


# -- classes change --


def test_fields_are_added_and_removed():
    @dataclasses.dataclass
    class Later:
        euros: Decimal
        tags: list = dataclasses.field(default_factory=list)

    class LaterModel(BaseModel):
        cents: int = Field(alias="other")
        added: list[int] = [1]

    assert vars(moved(ORDER, Order, Later)) == {"euros": Decimal("1.50"), "tags": []}
    found = moved(Account(cents=5), Account, LaterModel)
    assert (found.cents, found.added, found.model_fields_set) == (500, [1], {"cents"})


def test_class_is_renamed_or_missing(monkeypatch):
    old = dataclasses.make_dataclass("Old", [("reason", str, "")], bases=(Order,), frozen=True)
    old.__module__ = "removed"
    row = codec_of(Order).encode_value(old(Decimal(1), reason="x"))
    inside = codec_of(Box).encode_value(Box(old(Decimal(1))))
    old.__name__ = old.__qualname__ = "Gone"
    monkeypatch.setattr("onceflow.serialization.tables.stored_class_names._classes_by_name", {})
    assert codec_of(Refund).decode_value(row) == Refund(Decimal(1), reason="x")
    with pytest.raises(ConfigError, match=r"removed\.Old"):
        codec_of(Box).decode_value(inside)
    assert "removed" not in sys.modules


def test_annotation_that_cannot_be_evaluated_loses_nothing():
    unresolved = dataclasses.make_dataclass("Unresolved", [("euros", "Undefined")])
    for part in (Decimal(1), "1", [1.5], ORDER):
        assert moved(unresolved(part), unresolved, unresolved) == unresolved(part)
    with pytest.raises(ConfigError, match="Undefined"):
        moved(ORDER, Order, unresolved)


def test_typed_json_is_parsed_in_its_displayed_form():
    declared = codec_of(Account).declared
    assert declared.parse_user_entered_json(b'{"totalCents": 7}').cents == 7
    for text in (b'{"Cents": 7}', b'{"cents": 7}'):
        assert codec_of(Aliased).declared.parse_user_entered_json(text).cents in (7, 8)
    for text in (b'{"cents": []}', b'{"token": "**********"}'):
        with pytest.raises(ValueError, match=r"cents|masked"):
            declared.parse_user_entered_json(text)


# -- kinds of tables --


async def test_every_kind_of_table_keeps_its_values(tmp_path):
    app = onceflow.App("shop", topic_partitions=1)
    value, kind, found = [account(), Account()], list[Account], {}

    def first(left, _):
        return left

    def due(_, payload):
        found["timer"] = payload

    def table(name, **options):
        return app.Table(name, value_type=kind, **options)

    windows = {
        "tumbling": table("tumbling").tumbling(60, grace=1),
        "hopping": table("hopping").hopping(60, 30, grace=1),
        "sliding": table("sliding").sliding(60, merge=first, grace=1),
        "session": table("session").session(60, merge=first, grace=1),
    }
    others = {"plain": table("plain"), "global": app.GlobalTable("global", value_type=kind)}
    timers = app.Timers("timers", on_due=due, value_type=kind)
    changes = app.topic("changes", key_type=str, value_type=Hundredfold)
    latest = app.Table("latest").follow(changes)
    versions = app.Table("versions", history=60).follow(changes)
    statuses = app.Table("statuses", value_type=Status).follow(app.topic("paid", key_type=str))

    @app.agent(app.topic("steps"))
    async def step(stream):
        async for is_write in stream:
            if is_write:
                for each in (windows | others).values():
                    each["ann"] = value
                timers.set("ann", 0, value)
            else:
                found.update({name: each["ann"].value() for name, each in windows.items()})
                found.update({name: each["ann"] for name, each in others.items()})
                followed.extend([latest["ann"], versions["ann"].value(), statuses["ann"]])

    followed = []
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("changes", b"5", key="ann", timestamp=1000)
        await driver.feed("paid", b'"paid"', key="ann", timestamp=1000)
        for is_write in (True, False):
            await driver.settle()
            for part in windows["sliding"].table.parts.values():
                part.evict_cache()
            await driver.feed("steps", is_write, timestamp=1001)
        await driver.finish()
    assert found == dict.fromkeys([*windows, *others, "timer"], value)
    assert followed == [Hundredfold(5), Hundredfold(5), Status.PAID]


@dataclasses.dataclass
class Tree:
    children: list[Tree]


class Link(faust.Record):
    item: Any


NESTINGS = {
    "dict": (None, lambda inner: {"at": AUTUMN, "next": inner}, None, 1),
    "tuple": (None, lambda inner: (inner,), Decimal(1), 1),
    "dataclass": (Tree, lambda inner: Tree([inner]), Tree([]), 2),
    "record": (Link, Link, AUTUMN, 1),
}


@pytest.mark.parametrize(("kind", "wrap", "value", "levels"), NESTINGS.values(), ids=NESTINGS)
def test_deep_value_is_stored_or_rejected_with_the_limit(kind, wrap, value, levels):
    codec = codec_of(kind)
    for _ in range(100 // levels):
        value = wrap(value)
    assert codec.decode_value(codec.encode_value(value)) == value
    for _ in range(400):
        value = wrap(value)
    for encode in (codec.encode_value, codec.encode_json):
        with pytest.raises(TypeError, match=r"Table table: .* nested too deeply.* 100 levels"):
            encode(value)


@pytest.mark.parametrize("kind", [None, dict, Link])
def test_colliding_dict_keys_are_named(kind):
    items = {**dict.fromkeys(range(100, 200)), 7: 1, "7": 2}
    with pytest.raises(ValueError, match=r"Table table: the keys 7 and '7' .* to one type"):
        codec_of(kind).encode_value(Link(items) if kind is Link else {"seen": items})

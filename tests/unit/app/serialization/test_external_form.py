"""Each class is decoded by its own library, and an object has one form in topics and sinks."""

import asyncio
import dataclasses
import enum
import json
import math
import pickle
import typing
import warnings
from collections import deque
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from typing import Annotated, Any, Literal, NewType, TypeVar

import attrs
import faust
import msgspec
import pydantic
import pytest
from faust.serializers.codecs import Codec
from pydantic import AliasPath, BaseModel, Field, RootModel, SecretStr

import onceflow
from onceflow.engine.serde.schema_codec import describe_model_fields, to_plain_data
from onceflow.engine.serde.value_codec import ValueCodec
from onceflow.errors import ConfigError, SerializationError
from onceflow.observe.diagnostic_kinds import DiagnosticKind
from onceflow.serialization.json_parsing import read_json
from onceflow.serialization.models.model_decoding import (
    ModelDataOrigin,
    ModelReader,
    to_table_storage_form,
)
from onceflow.serialization.topics.json_codec import install_json_codec, write_json
from onceflow.sinks import sqlite
from onceflow.sinks.files.formats import JsonFormat
from onceflow.sinks.mysql import row_encoding
from onceflow.sinks.postgresql.type_encoding import ColumnTypeCategory, format_column_value
from onceflow.sinks.row_conversion import to_rows_or_deletions
from onceflow.testing import TopologyDriver

with warnings.catch_warnings(action="ignore"):
    from pydantic import v1

T = TypeVar("T")
LONG = "1.000000000000000001"
AT = datetime(2026, 7, 2, tzinfo=UTC)


class Amount(BaseModel):
    euros: Decimal


class Rate(BaseModel):
    euros: float
    rate: float


class Strict(BaseModel, strict=True):
    euros: Decimal
    at: datetime
    pair: tuple[int, Decimal]


class Prepared(BaseModel):
    euros: Decimal
    rate: float = 0

    @pydantic.model_validator(mode="before")
    @classmethod
    def renamed(cls, members):
        return {"euros": members["eur"], "rate": members["rate"] * 2}


class Pathed(BaseModel):
    euros: Decimal = Field(validation_alias=AliasPath("sums", 1))
    other: Any = None


class Tree(BaseModel):
    euros: Decimal | None = None
    below: dict[str, Tree] = {}


class Page[T](BaseModel):
    items: list[T]


class Old(v1.BaseModel):
    euros: Decimal = v1.Field(alias="eur")


@pydantic.dataclasses.dataclass
class Checked:
    cents: int = Field(gt=0, alias="amountCents")


@dataclasses.dataclass
class Box[T]:
    item: T
    raw: bytes = b""


@dataclasses.dataclass
class Limited:
    cents: int = Field(5, gt=0)


@dataclasses.dataclass
class Placed:
    id: int
    cents: int


@dataclasses.dataclass
class Cancelled:
    id: int


@dataclasses.dataclass
class Refunded:
    id: int


@attrs.define
class Converted:
    name: str = attrs.field(converter=str.lower, validator=attrs.validators.min_len(2))
    day: date = attrs.field(converter=date.fromisoformat, default="2026-01-01")
    _id: int = 0


class Tagged(msgspec.Struct, tag=True, rename="camel", forbid_unknown_fields=True):
    the_item: Checked


class Listed(msgspec.Struct, tag=True, array_like=True):
    amount: Amount


class Fee(faust.Record, coerce=True):
    euros: Decimal


class Typed(typing.TypedDict):
    amount: Amount
    note: typing.NotRequired[str]


class Pair(typing.NamedTuple):
    amount: Amount
    count: int = 1


class Status(enum.Enum):
    PAID = "paid"


class Vat(enum.Enum):
    FULL = Decimal("0.19")


AMOUNT, AMOUNT_TEXT = Amount(euros=LONG), f'{{"euros":{LONG}}}'
CHECKED, CHECKED_TEXT = Checked(amountCents=5), '{"amountCents":5}'

READ = [
    (list[Amount], f"[{AMOUNT_TEXT}]", [AMOUNT]),
    (Amount, '{"euros":1.50}', Amount(euros="1.50")),
    (Amount, '{"euros":19.0}', Amount(euros="19.0")),
    (Amount, '{"euros":12345678901234567.89}', Amount(euros="12345678901234567.89")),
    (Amount | None, "null", None),
    (NewType("Paid", Amount), AMOUNT_TEXT, AMOUNT),
    (Annotated[Decimal, Field(gt=1)], LONG, Decimal(LONG)),
    (RootModel[dict[str, Decimal]], AMOUNT_TEXT, RootModel[dict[str, Decimal]]({"euros": LONG})),
    (Page[Amount], f'{{"items":[{AMOUNT_TEXT}]}}', Page[Amount](items=[AMOUNT])),
    (Amount | Rate, AMOUNT_TEXT, AMOUNT),
    (Amount | Rate, '{"euros":1.50,"rate":2}', Rate(euros=1.5, rate=2)),
    (Tree, f'{{"below":{{"a":{AMOUNT_TEXT}}}}}', Tree(below={"a": Tree(euros=LONG)})),
    (Pathed, f'{{"sums":[0,{LONG}],"other":1.50}}', Pathed(sums=[0, LONG], other=1.5)),
    (Prepared, f'{{"eur":{LONG},"rate":1.50}}', Prepared(eur=LONG, rate=1.5)),
    (
        Strict,
        f'{{"euros":{LONG},"at":"2026-07-02T00:00:00Z","pair":[1,{LONG}]}}',
        Strict.model_validate_json(f'{{"euros":"{LONG}","at":"{AT}","pair":[1,"{LONG}"]}}'),
    ),
    (Rate, '{"euros":Infinity,"rate":1}', Rate(euros=math.inf, rate=1)),
    (list[Old], f'[{{"eur":{LONG}}}]', [Old(eur=LONG)]),
    (dict[int, Checked], f'{{"1":{CHECKED_TEXT}}}', {1: CHECKED}),
    (Box[Amount], f'{{"item":{AMOUNT_TEXT},"raw":"YWI="}}', Box(AMOUNT, b"ab")),
    (Box[Checked | Amount], f'{{"item":{CHECKED_TEXT}}}', Box(CHECKED)),
    (Page[Cancelled], '{"items":[{"id":1}]}', Page[Cancelled](items=[Cancelled(1)])),
    (Limited, "{}", Limited(5)),
    (Cancelled | Placed, '{"id":1,"cents":2}', Placed(1, 2)),
    (Placed | Cancelled | Amount, '{"id":1}', Cancelled(1)),
    (Converted, '{"name":"AB","day":"2026-07-02","id":3}', Converted("ab", "2026-07-02", 3)),
    (Tagged | Listed, f'{{"type":"Tagged","theItem":{CHECKED_TEXT}}}', Tagged(CHECKED)),
    (Tagged | Listed, f'["Listed",{AMOUNT_TEXT}]', Listed(AMOUNT)),
    (list[Fee], f"[{AMOUNT_TEXT}]", [Fee(Decimal(LONG))]),
    (Typed, f'{{"amount":{AMOUNT_TEXT}}}', {"amount": AMOUNT}),
    (deque[Pair], f"[[{AMOUNT_TEXT}]]", deque([Pair(AMOUNT)])),
    (tuple[Decimal, float], f"[{LONG},Infinity]", (Decimal(LONG), math.inf)),
    (Status, '"paid"', Status.PAID),
    (Vat, '"0.19"', Vat.FULL),
    (Literal["a", 1], "1", 1),
]


@pytest.mark.parametrize(("kind", "text", "value"), READ)
def test_a_value_is_decoded_as_its_library_would_with_all_digits(kind, text, value):
    install_json_codec()  # as an application does
    assert repr(ModelReader(kind).read(text.encode())) == repr(value)


@pytest.mark.parametrize(
    ("kind", "text", "cause"),
    [
        (list[Checked], '[{"amountCents":0}]', "greater than 0"),
        (Box[Checked], '{"item":{"cents":5}}', "(?s)field 'item'.*amountCents"),
        (Annotated[int, Field(gt=0)], "0", "greater than 0"),
        (Limited, '{"cents":0}', "greater than 0"),
        (Strict, f'{{"euros":{LONG},"at":"2026-07-02T00:00:00Z","pair":["1",1]}}', "integer"),
        (Converted, '{"name":"A"}', "must be >= 2"),
        (Converted, "{}", "lacks the required field 'name'"),
        (Tagged, f'{{"theItem":{CHECKED_TEXT},"more":1}}', "does not accept 'more'"),
        (Cancelled | Refunded, '{"id":1}', "fits both Cancelled and Refunded"),
        (Annotated[list[Amount], msgspec.Meta(min_length=1)], "[]", "length >= 1"),
        (Status, '"open"', "Status"),
    ],
)
def test_a_value_that_its_library_rejects_is_rejected(kind, text, cause):
    with pytest.raises(ValueError, match=cause):
        ModelReader(kind).read(text.encode())


def test_a_strict_model_is_made_from_the_values_of_other_formats():
    right = Strict(euros=Decimal(1), at=AT, pair=(1, Decimal(2)))
    reader = ModelReader(Strict)
    assert reader.build({"euros": Decimal(1), "at": AT, "pair": [1, Decimal(2)]}) == right
    assert reader.build({"euros": "1", "at": "2026-07-02T00:00:00Z", "pair": [1, "2"]}) == right
    with pytest.raises(ValueError, match="integer"):
        reader.build({"euros": Decimal(1), "at": AT, "pair": ["1", Decimal(2)]})


def test_a_stored_value_is_read_without_aliases():
    assert (
        ModelReader(Checked, ModelDataOrigin.STORED).read(
            write_json(to_table_storage_form(CHECKED))
        )
        == CHECKED
    )


class Invoice(BaseModel, extra="allow"):
    net: Decimal = Field(serialization_alias="netEuros")
    card: str = Field("", exclude=True)
    lines: list[Checked] = []

    @pydantic.computed_field
    @property
    def gross(self) -> Decimal:
        return self.net * 2


class Money:
    def __json__(self):
        return {"cents": 3}


class Sparse(msgspec.Struct, tag="s", omit_defaults=True, rename="camel"):
    the_item: Any
    tags: list[str] = []
    left: int | msgspec.UnsetType = msgspec.UNSET


@dataclasses.dataclass
class Reading:
    lowest: float | None
    _id: str | None = None


INVOICE = Invoice(net="1.50", card="4242", lines=[CHECKED], coupon="x")
FORMS = [
    (INVOICE, {"netEuros": "1.50", "lines": [{"amountCents": 5}], "coupon": "x", "gross": "3.00"}),
    (CHECKED, {"amountCents": 5}),
    (Box(CHECKED, b"ab"), {"item": {"amountCents": 5}, "raw": "YWI="}),
    (Sparse(CHECKED), {"type": "s", "theItem": {"amountCents": 5}}),
    (Old(eur=LONG), {"eur": LONG}),
    (Money(), {"cents": 3}),
]


@pytest.mark.parametrize(("value", "form"), FORMS)
def test_an_object_has_the_same_json_in_topics_and_in_sinks(value, form):
    app = onceflow.App("shop")
    row = {"inside": [value]}
    [part] = JsonFormat(None).encode_by_directory(row).values()
    texts = [
        app.topic("untyped").codecs.encode_value(row),
        app.topic("typed", value_type=dict[str, list[type(value)]]).codecs.encode_value(row),
        format_column_value(ColumnTypeCategory.JSON, row),
        f'{{"inside":[{sqlite.to_sqlite_value(value)}]}}',
        '{{"inside":[{}]}}'.format(row_encoding._format_json(None, value).strip("'")),
        *part.pieces,
    ]
    assert [*map(json.loads, texts)] == [{"inside": [form]}] * len(texts)


def test_columns_have_the_names_of_fields_and_native_values():
    assert to_rows_or_deletions(INVOICE) == [
        {"net": Decimal("1.50"), "lines": [{"amountCents": 5}], "coupon": "x", "gross": 3}
    ]
    assert to_rows_or_deletions(CHECKED) == [{"cents": 5}]
    shop = pydantic.create_model("Shop", url=(pydantic.AnyUrl, ...), key=(SecretStr, ...))
    assert to_rows_or_deletions(shop(url="a://b", key="k")) == [
        {"url": "a://b", "key": SecretStr("k")}
    ]


def test_a_schema_has_the_members_that_are_written():
    invoice = Invoice(net=1, lines=[CHECKED])
    assert (
        [*describe_model_fields(Invoice).fields]
        == [*to_plain_data(invoice)]
        == ["netEuros", "lines", "gross"]
    )
    assert [*describe_model_fields(Checked).fields] == [*to_plain_data(CHECKED)]


@pytest.mark.parametrize(
    "value", [Reading(math.inf), Sparse(math.inf), Pathed(sums=[0, 1], other=[math.inf])]
)
def test_infinity_never_becomes_null(value):
    assert b"Infinity" in write_json({"inside": value})
    with pytest.raises(SerializationError, match="infinite"):
        format_column_value(ColumnTypeCategory.JSON, {"inside": value})


def test_a_dataclass_is_written_as_by_faust():
    reading = Reading(1.5, "secret")
    reading.took = timedelta(seconds=2)
    assert write_json(reading) == b'{"lowest":1.5,"took":2.0}'


class Packed(Codec):
    def _dumps(self, s):
        if not isinstance(s, dict):
            raise TypeError(s)
        return pickle.dumps(s)

    def _loads(self, s):
        return pickle.loads(s)


def received(tmp_path, kind, send, serializer=None):
    """Return what an application reads of its own send, or the error of that send."""
    app = onceflow.App("shop", topic_partitions=1)
    own, got = app.topic("own", value_type=kind, value_serializer=serializer), []

    @app.agent(app.topic("in"))
    async def write(stream):
        async for _ in stream:
            try:
                await send(app, own)
            except SerializationError as error:
                got.append(error)

    @app.agent(own)
    async def read(stream):
        async for value in stream.group_by(lambda _: "all", name="all"):
            got.append(value)  # noqa: PERF401 - a stream has no end

    async def main():
        async with TopologyDriver(app, tmp_path) as driver:
            await driver.feed("in", 1)
            await driver.settle()

    asyncio.run(main())
    return got


@pytest.mark.parametrize("serializer", [None, "json|binary", Packed()])
def test_private_fields_reach_the_application_itself_by_every_send(serializer, tmp_path):
    reading = Reading(math.inf, "65f0")

    async def send(app, own):
        await own.send(value=reading)
        await own.send(value=reading, key="a", key_serializer="json")
        await own.send_batch([reading])
        await app.send("own", value=reading)

    assert received(tmp_path, Reading, send, serializer) == [reading] * 4


def test_private_fields_are_not_published_and_that_is_logged_once(monkeypatch):
    lines = []
    monkeypatch.setattr(
        "onceflow.observe.logs.EventLogger.warning",
        lambda _, event, **keys: lines.append((event, keys["fields"])),
    )
    encode = onceflow.App("shop").topic("out", value_type=list[Reading]).codecs.encode_value
    assert [read_json(encode([Reading(1, "a")])) for _ in range(2)] == [[{"lowest": 1}]] * 2
    assert lines == [(DiagnosticKind.PRIVATE_FIELDS_OMITTED, ["Reading._id"])]


class Login(BaseModel):
    password: SecretStr


class Doubled(BaseModel):
    cents: Annotated[int, pydantic.AfterValidator(lambda cents: cents * 2)]


class Hidden(BaseModel):
    card: str = Field("", exclude=True)


class Taxed(Amount):
    tax: int


@pytest.mark.parametrize(
    ("kind", "value", "cause"),
    [
        (Login, Login(password="hunter2"), "Login.password"),
        (list[Doubled], [Doubled(cents=1)], "list.0.cents"),
        (Hidden, Hidden(card="hunter2"), "Hidden.card"),
        (Box[str | date], Box(AT.date()), "Box.item"),
        (Amount, Taxed(euros=1, tax=1), "Taxed arrives"),
    ],
)
def test_a_send_to_itself_that_arrives_changed_is_logged_once(
    kind, value, cause, tmp_path, changes_in_transit
):
    async def send(app, own):
        await own.send(value=value)
        await app.send("own", value=value)

    assert received(tmp_path, kind, send) == [ModelReader(kind).read(write_json(value))] * 2
    [problem] = changes_in_transit
    assert cause in problem
    assert "hunter2" not in problem


def test_group_by_does_not_serialize_a_value_again(tmp_path):
    got = received(tmp_path, Doubled, lambda _, own: own.send(value={"cents": 1}))
    assert got == [Doubled(cents=1)]


def test_conversions_required_by_the_declared_type_do_not_count_as_changes(
    tmp_path, changes_in_transit
):
    sent = Box((AT, math.nan, "5", {1: Decimal(2)}))
    kind = Box[tuple[Any, float, int, Any]]
    [got] = received(tmp_path, kind, lambda _, own: own.send(value=sent))
    assert repr(got) == repr(Box(("2026-07-02T00:00:00Z", math.nan, 5, {"1": "2"})))
    assert changes_in_transit == []


def test_a_field_of_a_json_type_converts_what_a_dataclass_was_given(tmp_path, changes_in_transit):
    @dataclasses.dataclass
    class Texts:
        day: str | None
        days: list[str]
        amount: float

    sent = Texts(AT.date(), {AT.date()}, Decimal("0.1"))
    got = received(tmp_path, Texts, lambda _, own: own.send(value=sent))
    assert got == [Texts("2026-07-02", ["2026-07-02"], 0.1)]
    assert changes_in_transit == []


def test_a_type_that_cannot_be_decoded_is_an_error_only_for_a_reader():
    topic = onceflow.App("shop").topic("prices", value_type=list[Money])
    assert topic.codecs.encode_value([Money()]) == b'[{"cents":3}]'
    with pytest.raises(ConfigError, match="no supported library can make objects of Money"):
        topic.reading()


@attrs.define
class Scaled:
    cents: int = attrs.field(converter=lambda euros: euros * 100)


@pytest.mark.parametrize("value", [CHECKED, Scaled(1), Reading(math.inf, "65f0")])
def test_a_table_with_a_chain_of_codecs_does_not_store_the_external_form(value):
    app = onceflow.App("shop")
    table = app.Table("last", value_type=type(value))
    table.value_serializer = "json|binary"
    codec = ValueCodec(table)
    assert codec.decode_value(codec.encode_value(value)) == value

"""The shortcuts of a table's codec give the same bytes, objects and errors as its general code."""

from __future__ import annotations

import dataclasses
import enum
import warnings
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from random import Random
from typing import Annotated, Any, Optional
from uuid import UUID
from zoneinfo import ZoneInfo

import faust
import msgspec
import pydantic
import pytest
from faust.models import fields
from pydantic_core import TzInfo

import onceflow
from harness.driver.table_driver import TableDriver, make_app
from harness.sampling import seeds
from onceflow.engine.serde.value_codec import ValueCodec
from onceflow.serialization.stored_value import encode_hint, encode_write_time
from onceflow.serialization.tables import value_templates


class Record(faust.Record):
    amount: Decimal
    at: datetime
    note: str = "none"


class Anonymous(Record, include_metadata=False):
    pass


class Coerced(faust.Record, coerce=True):
    amount: Decimal
    at: datetime
    note: str


class CoercedTwin(Coerced):
    pass


class Parsed(faust.Record, isodates=True, decimals=True):
    amount: Decimal
    at: datetime
    note: str


class Nullable(faust.Record):
    amount: Optional[Decimal] = None  # noqa: UP045 - Faust treats the two spellings differently
    at: datetime | None = None
    note: Any = None


class Trimmed(Coerced):
    note: str = fields.StringField(trim_whitespace=True)


class Initialized(Coerced):
    def __post_init__(self):
        self.note = self.note.strip()


class Compared(Record):  # noqa: PLW1641 - Faust adds the hash
    def __eq__(self, other):
        return self.note == "a"


class Plain(faust.Record):
    amount: int
    at: float
    note: str


class PlainWithDefault(Plain, include_metadata=False):
    note: str = "none"


@dataclasses.dataclass
class Data:
    amount: Decimal
    at: datetime
    note: str


@dataclasses.dataclass(frozen=True, slots=True)
class Loose:
    amount: Decimal | str | float
    at: datetime | date | None
    note: Any


class Struct(msgspec.Struct):
    amount: Decimal
    at: datetime
    note: str = "none"


class Omitting(Struct, omit_defaults=True):
    pass


class TaggedStruct(Struct, tag=True):
    pass


class Model(pydantic.BaseModel):
    amount: Decimal
    at: datetime | None = None
    note: str = "none"


class Scalars(pydantic.BaseModel):
    amount: float
    at: date
    note: UUID


class Validated(Model):
    @pydantic.field_validator("amount")
    @classmethod
    def double(cls, amount):
        return 2 * amount


class Open(Model, extra="allow"):
    _private: Any = pydantic.PrivateAttr()


class Serialized(Model):
    note: Annotated[str, pydantic.PlainSerializer(lambda note: str(note).strip())]


class Aliased(Model):
    note: str = pydantic.Field(alias="remark")


class Dumped(Model):
    def model_dump(self, **options):
        return super().model_dump(**options, exclude_defaults=True)


class Money(Decimal):
    __slots__ = ()


class Name(enum.StrEnum):
    NOTE = "note"


USUAL = [Record, Anonymous, Coerced, Data, Loose, Model, Validated, Open, dict, Struct]
CLASSES = [*USUAL, CoercedTwin, Parsed, Nullable, Trimmed, Initialized, Compared, Plain]
CLASSES += [PlainWithDefault, Scalars, Serialized, Aliased, Dumped, Omitting, TaggedStruct]
TABLES = [(cls, cls) for cls in CLASSES] + [(dict[str, Decimal], dict), (Record | None, Record)]
TABLES += [(None, cls) for cls in (Record, Anonymous, Coerced, Parsed, PlainWithDefault)]
TABLES += [(int, dict)]

ZONES = [
    *(None, UTC, ZoneInfo("Europe/Berlin"), ZoneInfo("Europe/London"), ZoneInfo("UTC")),
    *(ZoneInfo.no_cache("Europe/Berlin"), TzInfo(0), TzInfo(3600)),
    *(timezone(timedelta(seconds=each), "name") for each in (0, 3600, -1800, 3208, 0.5)),
]
TIMES = ["2026-10-25T02:30", "2026-03-29T02:30", "2026-07-01", "2026-01-01", "0900-01-02"]
UNUSUAL = [
    *(None, True, 0, -7, 2**63, 2**64, -(10**30), 0.0, -0.0, 1e16, float("nan"), float("inf")),
    *("1.5", "2026-01-01", "null", "__faust", '"} ', "\ud83d", "\U0001f600\x7f", Name.NOTE),
    *map(Decimal, ("NaN", "sNaN", "-Infinity", "-0", "0E-9", "1" * 40)),
    *(Money(1), date.min, time(1, 2, 3, 10_000), timedelta(1), UUID(int=7)),
    *(b"007", b"7", (1, 2), [1], {"a": None}, {}, Plain(1, 2.0, "a")),
]


def draw_members(random, cls):
    digits = f"{random.randrange(-999, 999)}E{random.randrange(-20, 20)}"
    at = datetime.fromisoformat(random.choice(TIMES)).replace(
        microsecond=random.choice([0, 1, 10_000, random.randrange(10**6)]),
        tzinfo=random.choice(ZONES[: random.choice([2, 3, None])]),
        fold=int(random.random() < 0.1),
    )
    values = [Decimal(digits), at, random.choice(["a", " b ", "none", "__faust"])]
    if issubclass(cls, Plain):
        values[:2] = random.randrange(99), float(digits)
    elif cls is Scalars:
        values = [float(digits), at.date(), UUID(int=random.getrandbits(128))]
    values = [random.choice(UNUSUAL) if random.random() < 0.12 else each for each in values]
    pairs = [*zip(("amount", "at", "note"), values, strict=True)]
    more = random.choice(["extra", "_private"]), random.choice([1, 2])
    return dict(random.choice([pairs] * 20 + [pairs[::-1], pairs[:2], [*pairs, more]]))


def create(cls, members):
    """Return an object with any contents, as assignments can leave them."""
    if cls is dict:
        return {**members}
    if issubclass(cls, pydantic.BaseModel):
        value = cls.model_construct(**members)
        if cls is Open and "_private" in members:
            value._private = value.__pydantic_extra__.pop("_private")
        return value
    if cls is Loose or issubclass(cls, Struct):
        return cls(members["amount"], members["at"], members.get("note"))
    value = object.__new__(cls)
    if issubclass(cls, faust.Record):
        value.__evaluated_fields__ = set()
    vars(value).update(members)
    return value


def describe(value):
    """Return all state of a value in a form that tells equal values of other classes apart."""
    if isinstance(value, pydantic.BaseModel):
        return type(value), repr([*value]), value.model_fields_set, value.__pydantic_private__
    if isinstance(value, faust.Record):
        return type(value), repr([each for each in vars(value).items() if each[0][:2] != "__"])
    return type(value), repr(vars(value) if isinstance(value, Data) else value)


def outcome(function, argument):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        try:
            result = function(argument)
        except Exception as error:  # noqa: BLE001 - the errors are compared
            result = type(error), str(error)
    return result, sum(each.category is UserWarning for each in caught)


def codec_of(kind):
    return ValueCodec(onceflow.App("shop").Table("table", value_type=kind))


def list_similar_rows(row):
    """Return a row with its other annotations, and as other programs might have written it."""
    changes = (b'"note"', b'"old"'), (b'":"', b'":"x'), (b".Coerced", b".CoercedTwin")
    annotated = encode_hint("uuid") + row + encode_write_time(5)
    return [row, annotated, b"".join(row.split()), *(row.replace(*each) for each in changes)]


@pytest.mark.parametrize("seed", seeds(5, regular=1))
@pytest.mark.parametrize(("kind", "cls"), TABLES)
def test_shortcuts_give_the_results_of_the_general_code(kind, cls, seed, monkeypatch):
    monkeypatch.setattr(value_templates, "_BACKOFF_VALUES", 0)
    random, codec = Random(seed), codec_of(kind)
    for _ in range(300 if seed else 60):
        drawn = cls if random.random() < 0.9 else random.choice(CLASSES)
        value = create(drawn, draw_members(random, drawn))
        value = (
            random.choice(UNUSUAL) if random.random() < (0.9 if kind is int else 0.05) else value
        )
        expected = outcome(lambda each: codec._encode_any(each)[0], value)
        assert outcome(codec.encode_value, value) == expected
        for row in list_similar_rows(expected[0]) if isinstance(expected[0], bytes) else ():
            found, general = outcome(codec.decode_value, row), outcome(codec._decode_any, row)
            assert describe(found[0]) == describe(general[0])


MEMBERS = {"amount": Decimal("1.50"), "at": datetime(2026, 1, 1, tzinfo=UTC), "note": "a"}


@pytest.mark.parametrize("cls", USUAL)
@pytest.mark.parametrize("zone", [None, UTC, TzInfo(3600)])
def test_an_ordinary_value_gets_a_template(cls, zone):
    codec, value = codec_of(cls), cls(**MEMBERS | {"at": datetime(2026, 1, 1, tzinfo=zone)})
    row = codec.encode_value(value)
    assert codec._templates.encode(value) == row
    assert codec._templates.decode(row) == value


@pytest.mark.parametrize("cls", [Record, Data, Model])
async def test_a_table_stores_the_changes_to_a_value_after_it_was_set(cls, tmp_path):
    app = make_app()
    table = app.Table("table", value_type=cls)
    driver = TableDriver(app, tmp_path).open()
    for _ in range(3):
        with driver.record():
            value = table["key"] = cls(**MEMBERS)
            value.note = "changed"
        await driver.commit()
        assert table["key"] == cls(**MEMBERS | {"note": "changed"})


@pytest.mark.parametrize("cls", [Record, Data, Model])
async def test_a_value_whose_shape_has_a_template_keeps_its_unknown_fields(cls, tmp_path):
    app = make_app()
    codec = ValueCodec(app.Table("table", value_type=cls))
    row = codec.encode_value(cls(**MEMBERS)).replace(b'"a"', b'"a","newer":1')
    with TableDriver(app, tmp_path).open().record():
        value = codec.decode_value(row)
        general = codec.unknown_fields.encode(codec._encode_any, value)[0]
        assert codec.encode_value(value) == general
        assert codec.encode_value(value) != codec.encode_value(cls(**MEMBERS))

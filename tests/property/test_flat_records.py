"""The shortcuts for flat records give the same bytes, objects and errors as the general code."""

from __future__ import annotations

import enum
from contextlib import suppress
from datetime import date, datetime
from decimal import Decimal
from random import Random
from typing import Optional
from uuid import UUID

import faust
import pytest
from faust.models import fields
from faust.models.tags import Secret
from faust.serializers.registry import Registry

from harness.driver.table_driver import TableDriver, make_app
from harness.sampling import seeds
from onceflow.engine.serde.topic_codecs import build_value_decoder
from onceflow.serialization.tables import type_preserving_json
from onceflow.serialization.topics import json_codec
from onceflow.serialization.topics.flat_records import build_flat_record_encoder
from onceflow.serialization.topics.structured_type_codecs import with_json_fast_path

json_codec.install_json_codec()


class Level(enum.IntEnum):
    LOW = 1


class Text(str):
    __slots__ = ()


class Named(faust.Record):
    first: str
    second: float


class Anonymous(faust.Record, include_metadata=False):
    first: int = 0
    second: bool = True


class Nullable(faust.Record):
    first: Optional[str] = None  # noqa: UP045 - Faust treats the two spellings differently
    second: int | None = None


class Derived(Anonymous):
    third: str = "third"


class Renamed(faust.Record):
    first: str = fields.StringField(output_name="other")
    second: int = 0


class Excluded(faust.Record):
    first: str = fields.StringField(exclude=True)
    second: int = 0


class Prepared(faust.Record):
    first: str
    second: int

    def _prepare_dict(self, payload):
        return {**payload, "more": 1}


class Represented(faust.Record):
    first: str
    second: int

    def to_representation(self):
        return {"first": self.first, "second": 2}


class Coerced(faust.Record, coerce=True):
    first: str
    second: int


class Converted(faust.Record):
    first: list[Named]
    second: Named


class Dated(faust.Record, isodates=True):
    first: datetime
    second: Decimal


class Tagged(faust.Record):
    first: Secret[str]
    second: Level


class Doubling(fields.IntegerField):
    def __get__(self, instance, owner):
        return self if instance is None else [instance.__dict__[self.field]] * 2

    def prepare_value(self, value, *, coerce=None):
        return repr((value, coerce))


class Custom(faust.Record):
    first: int = Doubling()
    second: int = 0


class Patched(faust.Record):
    first: str


Patched.asdict = lambda record: {"first": 1}


class Generated(faust.Record):
    first: str

    @classmethod
    def _BUILD_asdict_field(cls, name, field):
        return f"[self.{name}]"


FLAT = [Named, Anonymous, Nullable, Derived]
OTHERS = [Renamed, Excluded, Prepared, Represented, Coerced, Converted, Dated, Tagged, Custom]
OTHERS += [Patched, Generated]

UNUSUAL = [
    *(None, True, False, 0, 2**63, 2**64, -(2**63) - 1, 10**30, Level.LOW),
    *(0.0, -0.0, 1e16, 1e-7, 5e-324, float("nan"), float("inf")),
    *("", "null", "__faust", '"__faust"', "\ud83d", "\U0001f600\u2028\x7f", Text("text")),
    *(b"bytes", (1, 2), [1], {"a": None}, Decimal("1.10"), datetime.fromisoformat("2026-01-01")),
    *(Decimal("NaN"), Decimal("-1E+30"), date.min, UUID(int=7)),
    *map(datetime.fromisoformat, ("2026-01-01T00:00:00.01Z", "0900-01-01T00:00-00:53:28")),
]


def draw_value(random):
    text = "".join(chr(random.randrange(0x180)) for _ in range(random.randrange(6)))
    fraction = random.uniform(-1, 1) * 10.0 ** random.randrange(-30, 30)
    return random.choice([text, fraction, random.randrange(-999, 999), random.choice(UNUSUAL)])


def draw_record(random, model):
    """Return a record with any contents, as assignments and decoding can leave them."""
    record = object.__new__(model)
    names = [*model._options.fields, "unknown"]
    random.shuffle(names)
    vars(record).update({name: draw_value(random) for name in names if random.random() < 0.98})
    record.__evaluated_fields__ = set()
    return record


def outcome(function, *arguments):
    try:
        return function(*arguments)
    except Exception as error:  # noqa: BLE001 - the errors are compared
        return type(error), str(error)


@pytest.mark.parametrize("seed", seeds(10, regular=1))
@pytest.mark.parametrize("model", FLAT + OTHERS)
def test_tables_and_topics_get_the_bytes_of_the_general_encoder(model, seed):
    def encode_in_general(record):
        return json_codec.write_json(record.to_representation())

    random, encode_for_topic = Random(seed), with_json_fast_path("json", encode_in_general)
    for _ in range(150):
        record = draw_record(random, model)
        assert outcome(encode_for_topic, record) == outcome(encode_in_general, record)
        for given in (model, None, Named):
            assert outcome(type_preserving_json.encode_typed_value, record, given) == outcome(
                type_preserving_json._write_with_round_trip, record, given, None
            )


@pytest.mark.parametrize("number", [1, 10**30])
def test_a_string_that_looks_like_metadata_does_not_replace_the_type_hint(number):
    record = Anonymous("__faust", number)
    row, _ = type_preserving_json.encode_typed_value(record)
    assert type_preserving_json.decode_typed_value(row) == record


def describe(record):
    """Return the class and attributes of a record in a form that tells 1 from 1.0 and True."""
    return type(record), repr([each for each in vars(record).items() if each[0][0] != "_"])


@pytest.mark.parametrize("seed", seeds(10, regular=1))
@pytest.mark.parametrize("model", FLAT)
def test_a_topic_decodes_the_record_that_faust_decodes(model, seed):
    random, registry = Random(seed), Registry(value_serializer="json")
    decode = build_value_decoder(registry, model, "json")
    for _ in range(150):
        members = {name: random.choice([None, 0, "a", 1.5]) for name in model._options.fields}
        raw = json_codec.write_json(members)
        assert describe(decode(raw)) == describe(registry.loads_value(model, raw))


@pytest.mark.parametrize("model", FLAT)
async def test_a_table_stores_a_record_as_it_is_when_its_input_record_ends(model, tmp_path):
    random, app = Random(0), make_app()
    table = app.Table("table", value_type=model)
    driver = TableDriver(app, tmp_path).open()
    for _ in range(50):
        record = model(random.randrange(9), random.choice([None, True, "__faust", 0.5, (1, 2)]))
        with driver.record():
            table["key"] = record
            record.first = "changed"
            stored = describe(record)
            assert describe(table["key"]) == stored
        await driver.commit()
        with driver.record():
            assert describe(table["key"]) == stored


@pytest.mark.parametrize("model", FLAT)
def test_ordinary_records_use_the_flat_encoder(model):
    record = model("a", 1.5)
    assert build_flat_record_encoder(model)(record) == record.dumps(serializer="json")
    assert type_preserving_json.get_flat_record_encoder(model) is not None


@pytest.mark.parametrize("model", FLAT + OTHERS)
def test_a_field_is_set_as_faust_sets_it(model):
    def set_with(setter, field, value):
        record = object.__new__(model)
        setter(field, record, value)
        found = vars(record)[field.field]
        with suppress(AttributeError):
            return type(found), repr(found.get_value())  # a tag hides its value
        return type(found), repr(found)

    for field in model._options.descriptors.values():
        for value in UNUSUAL:
            assert outcome(set_with, type(field).__set__, field, value) == outcome(
                set_with, json_codec._FAUST_FIELD_SETTER, field, value
            )


@pytest.mark.parametrize("value", [each for each in UNUSUAL if isinstance(each, int)])
def test_an_integer_is_sent_as_the_general_encoder_writes_it(value):
    assert with_json_fast_path("json", json_codec.write_json)(value) == json_codec.write_json(value)


def test_a_string_is_stored_as_the_general_encoder_writes_it():
    for text in ["".join(map(chr, range(0x180))), *(each for each in UNUSUAL if type(each) is str)]:
        assert type_preserving_json.encode_typed_value(text)[0] == json_codec.write_table_json(text)

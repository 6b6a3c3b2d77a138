"""Options and hooks of a record class do what they do in Faust, whatever fields the JSON has."""

from __future__ import annotations

import json
from datetime import datetime
from decimal import Decimal
from typing import Any

import faust
import pytest
from faust.models import fields
from faust.serializers.registry import Registry

import onceflow
from harness.schemas.serializers import fetch_schemas
from onceflow.engine.context.worker_context import get_context
from onceflow.engine.serde.topic_codecs import build_topic_codecs
from onceflow.schemas.registered_schema import encode_schema_prefix

WHOLE = {
    "name": "tea",
    "at": "2026-07-01T12:00:00Z",
    "cents": "12.50",
    "lines": [{"count": 1}],
    "note": None,
    "data": "raw",
}


def shouted(value):
    return str(value).upper()


class Line(faust.Record):
    count: int


def declared(base: type, **options: Any) -> type:
    """Return a record class with these options, and fields of all kinds."""

    class Order(base, **options):
        name: str
        at: datetime
        cents: Decimal
        lines: list[Line]
        data: bytes
        note: str | None = None

    return Order


class Hooked(faust.Record, abstract=True):
    def __post_init__(self):
        self.both = f"{self.name} {self.note}"


class Translated(faust.Record, abstract=True):
    @classmethod
    def from_data(cls, data, *, preferred_type=None):
        return super().from_data({**data, "name": "own"}, preferred_type=preferred_type)


class Represented(faust.Record, abstract=True):
    def to_representation(self):
        return {"text": f"{self.name}, {self.note}"}


class Dumped(faust.Record, abstract=True):
    def dumps(self, *, serializer=None):
        return b"own"


class Prepared(faust.Record, abstract=True):
    def _prepare_dict(self, payload):
        return {name: each for name, each in payload.items() if each is not None}


class Simple(faust.Record):
    """A class that is made without Faust's code, but for its options."""

    name: str
    at: datetime
    note: str | None = None


class Dated(faust.Record, isodates=True):
    name: str
    at: datetime
    note: str | None = None


class DatedLater(Simple, isodates=True):
    pass


class OwnDates(faust.Record, isodates=True, date_parser=lambda _: datetime(2000, 1, 1)):  # noqa: DTZ001
    name: str
    at: datetime


class Named(faust.Record):
    name: str = fields.StringField(input_name="at", output_name="place")
    note: str = fields.StringField(required=False, default="none")


class Excluding(faust.Record):
    name: str = fields.StringField(exclude=True, coerce=True, trim_whitespace=True)
    note: str | None = None


class SimpleTranslated(Translated):
    name: str
    note: str | None = None


RECORDS = {
    "plain": declared(faust.Record),
    "isodates": declared(faust.Record, isodates=True),
    "decimals": declared(faust.Record, decimals=True),
    "coerce": declared(faust.Record, coerce=True),
    "coercions": declared(faust.Record, coercions={str: shouted}, coerce=True),
    "validation": declared(faust.Record, validation=True),
    "polymorphic_fields": declared(faust.Record, polymorphic_fields=True),
    "allow_blessed_key": declared(faust.Record, allow_blessed_key=True),
    "include_metadata": declared(faust.Record, include_metadata=False),
    "namespace": declared(faust.Record, namespace="options.Order"),
    "__post_init__": declared(Hooked),
    "from_data": declared(Translated),
    "to_representation": declared(Represented),
    "dumps": declared(Dumped),
    "_prepare_dict": declared(Prepared),
} | {
    each.__name__: each
    for each in (Simple, Dated, DatedLater, OwnDates, Named, Excluding, SimpleTranslated)
}


def outcome(make: Any, *given: Any) -> Any:
    """Return what becomes of a call: the object with all that it holds, or the error's type."""
    try:
        made = make(*given)
    except Exception as error:  # noqa: BLE001 - a class may refuse a value in any way
        return type(error)
    if isinstance(made, faust.Record):
        found = {name: getattr(made, name) for name in sorted(vars(made)) if name[:2] != "__"}
        return type(made), found
    return made


def documents(record: type) -> list[dict[str, Any]]:
    """Return JSON that has exactly the fields of a class, one more, one less, and a name more."""
    names = [each.input_name for each in record._options.descriptors.values()]
    exact = {name: WHOLE[name] for name in names}
    noted = {"__faust": {"ns": record._options.namespace}}
    less = [{name: exact[name] for name in names if name != left} for left in names]
    return [exact, exact | {"more": 1}, exact | noted, exact | {"note": "soon"}, *less]


@pytest.mark.parametrize("name", RECORDS)
def test_records_are_read_and_written_as_by_faust(name):
    record, faust_itself = RECORDS[name], Registry(value_serializer="json")
    app = onceflow.App("options", schema_registry="mock://tests")
    schemas = get_context(app).schemas
    number = schemas.registry.register("orders-value", "JSON", "{}")
    fetch_schemas(schemas, encode_schema_prefix(number))
    plain = build_topic_codecs(app, app.topic("plain", value_type=record).schema, "plain")
    orders = app.topic("orders", value_type=record, value_serializer="json-schema")
    with_schema = build_topic_codecs(app, orders.schema, "orders")
    for document in documents(record):
        text = json.dumps(document).encode()
        wanted = outcome(faust_itself.loads_value, record, text)
        assert outcome(plain.decode_value, text) == wanted, document
        assert outcome(with_schema.decode_value, encode_schema_prefix(number) + text) == wanted, (
            document
        )
        if not isinstance(wanted, type):
            value = faust_itself.loads_value(record, text)
            written = outcome(faust_itself.dumps_value, record, value)
            assert outcome(plain.encode_value, value) == written

"""Keys and values that JSON does not carry whole are read back as given, or rejected."""

import math
from datetime import date
from decimal import Decimal
from typing import Any, NamedTuple

import attrs
import faust
import pydantic
import pytest
from typing_extensions import TypedDict

import onceflow
from onceflow.engine.serde.key_codecs import build_key_header, decode_key_header
from onceflow.engine.serde.table_codec import UnwindowedTableCodec
from onceflow.engine.stores.equal_key_lookup import iter_equal_keys
from onceflow.serialization.tables.structured_value_codec import convert_keys_to_declared_types

DAY = date(2026, 3, 1)


class Closed(pydantic.BaseModel, frozen=True, extra="forbid"):
    cents: int

    @pydantic.computed_field
    @property
    def gross(self) -> int:
        return 2 * self.cents


@pydantic.dataclasses.dataclass(frozen=True)
class Limit:
    most: float = pydantic.Field(default=0.0, serialization_alias="theMost")


@pydantic.dataclasses.dataclass(frozen=True)
class Rate:
    rate: float | Decimal


class Pair(NamedTuple):
    cents: int
    rate: float | Decimal


@attrs.frozen
class Price:
    price: Decimal
    day: date


class Holder(faust.Record):
    item: Any


class Dated(faust.Record):
    day: date


class Renamed(pydantic.BaseModel):
    item: float = pydantic.Field(default_factory=lambda: 4, serialization_alias="theItem")


@pydantic.dataclasses.dataclass
class Excluded:
    item: Any = pydantic.Field(default_factory=lambda: 1, exclude=True)


class Private(pydantic.BaseModel):
    _token: str = ""
    _own: object = pydantic.PrivateAttr(default_factory=object)


class Names(TypedDict):
    names: dict[int, str]


def table_codec(kind=None):
    return UnwindowedTableCodec(onceflow.App("shop").Table("totals", key_type=kind))


def own_codecs(**types):
    app = onceflow.App("shop")
    topic = app.topic("own", **types)

    @app.agent(topic)
    async def read(stream):
        async for _ in stream:
            pass

    return topic.codecs


def test_a_key_that_forbids_its_computed_field_is_decoded():
    codec = table_codec(Closed)
    assert codec.decode_key(codec.store_key(Closed(cents=5))) == Closed(cents=5)


def test_a_key_is_decoded_from_the_alias_that_it_is_written_with():
    codecs = own_codecs(key_type=Limit, key_serializer="json")
    assert codecs.decode_key(codecs.encode_key(Limit(math.inf))) == Limit(math.inf)


def test_a_key_that_would_arrive_changed_is_sent_with_a_warning(caplog):
    raw = own_codecs(key_type=Rate, key_serializer="json").encode_key(Rate(Decimal("0.10")))
    assert b'"0.10"' in raw
    assert "is read back as" in caplog.text


@pytest.mark.parametrize("key", [Pair(5, Decimal("0.10")), Holder(Decimal("1.50"))])
def test_a_table_warns_of_a_key_that_would_return_as_another(key, caplog):
    assert table_codec(type(key)).key_type_hint(key) == b""
    assert "is read back as" in caplog.text


@pytest.mark.parametrize("key", [Pair(5, 0.1), Holder("1.50"), Dated(DAY)])
def test_a_table_accepts_keys_that_cannot_be_mistaken(key, caplog):
    assert table_codec(type(key)).key_type_hint(key) == b""
    assert "ambiguous_key" not in caplog.text


def test_a_named_tuple_keeps_its_items_behind_group_by():
    found = decode_key_header(
        "t", build_key_header("t", Pair(5, Decimal("0.10")), table_codec().key_warnings)[1]
    )
    assert repr(found) == repr(Pair(5, Decimal("0.10")))


def test_a_record_finds_the_entry_of_an_equal_one_with_an_object_inside():
    stored = table_codec().store_key(Holder(Price(Decimal("1.50"), DAY)))
    key = Holder(Price(Decimal("1.5"), DAY))
    found = iter_equal_keys(
        key, b"", lambda start, stop: stored if start <= stored < stop else None
    )
    assert [*found] == [stored]


@pytest.mark.parametrize("value", [Renamed(item=3), Excluded({"a": 1})])
def test_a_default_of_another_type_is_not_taken_for_a_conversion(value, changes_in_transit):
    own_codecs(value_type=type(value)).encode_value(value)
    assert changes_in_transit == [f"{type(value).__name__}.item arrives with another value"]


def test_a_private_attribute_is_reported_only_if_it_was_set(changes_in_transit):
    codecs, value = own_codecs(value_type=Private), Private()
    assert (codecs.encode_value(value), changes_in_transit) == (b"{}", [])
    value._token = "t"
    assert codecs.encode_value(value) == b"{}"
    assert changes_in_transit == ["Private._token arrives with another value"]


@pytest.mark.parametrize("error", [ValueError, OSError])
def test_an_error_of_the_readers_validator_does_not_fail_the_sender(error, changes_in_transit):
    class Card(pydantic.BaseModel):
        number: str

        @pydantic.model_validator(mode="after")
        def check(self):
            raise error("blocked")

    card = Card.model_construct(number="4242")
    assert own_codecs(value_type=Card).encode_value(card) == b'{"number":"4242"}'
    [problem] = changes_in_transit
    assert "blocked" in problem
    assert "4242" not in problem


def test_json_that_an_operator_types_gets_the_declared_keys():
    assert convert_keys_to_declared_types(Names, {"names": {"13": "a"}}) == {"names": {13: "a"}}
    assert convert_keys_to_declared_types(Names, {"names": {}, "more": 1}) == {
        "names": {},
        "more": 1,
    }


def test_a_table_warns_of_a_decimal_that_its_key_type_would_round(caplog):
    codec = table_codec(tuple[int, float | Decimal])
    codec.key_type_hint((5, 0.1))
    assert "ambiguous_key" not in caplog.text
    codec.key_type_hint((5, Decimal("0.10")))
    assert "other='(5, 0.1)'" in caplog.text


def test_a_masked_secret_outside_of_a_class_is_reported(changes_in_transit):
    own_codecs(value_type=tuple[int, pydantic.SecretStr]).encode_value((5, pydantic.SecretStr("s")))
    assert changes_in_transit == ["tuple.1 arrives with another value"]


def test_a_tuple_whose_date_arrives_as_text_is_sent_with_a_warning(caplog):
    codecs = own_codecs(value_type=tuple[int, str | date])
    codecs.encode_value((1, "a"))
    assert "value_changes_in_transit" not in caplog.text
    codecs.encode_value((1, DAY))
    assert "value_changes_in_transit" in caplog.text

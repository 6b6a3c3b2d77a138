"""Objects are sent and read by the rules of their libraries."""

import dataclasses
import math
from base64 import b64decode
from datetime import timedelta
from typing import Annotated, NamedTuple

import attrs
import pydantic
import pytest
from faust.exceptions import ValueDecodeError

import onceflow


@dataclasses.dataclass
class Bound:
    value: float


@pydantic.dataclasses.dataclass
class Upload:
    took: timedelta
    checksum: bytes


@pydantic.dataclasses.dataclass
class Discount:
    cents: int = pydantic.Field(0, alias="inCents")


@attrs.define
class Price:
    cents: int = attrs.field(converter=lambda euros: euros * 100)


class Signed(NamedTuple):
    digest: bytes
    parts: tuple = ()


def codecs_of(kind):
    return onceflow.App("shop").topic("out", value_type=kind).codecs


def test_nan_in_an_object_is_kept_on_every_route():
    app = onceflow.App("shop")
    value = Bound(math.nan)
    topic = app.topic("untyped")
    app.topic("typed", value_type=Bound)
    texts = {
        codecs_of(None).encode_value(value),
        topic.codecs.encode_value([value])[1:-1],
        topic.prepare_value(value, "json")[0],
        b64decode(app.topic("chained", value_serializer="json|binary").codecs.encode_value(value)),
        app.topic("typed").codecs.encode_value(value),
    }
    assert texts == {b'{"value":NaN}'}
    assert topic.codecs.encode_value({"plain": {math.nan}}) == b'{"plain":[NaN]}'


def test_a_pydantic_dataclass_is_read_as_it_is_written():
    codecs = codecs_of(list[Upload])
    value = [Upload(timedelta(seconds=90), b"abc")]
    text = b'[{"took":"PT1M30S","checksum":"abc"}]'
    assert codecs.encode_value(value) == text
    assert codecs.decode_value(text) == value


@pytest.mark.parametrize(("text", "cents"), [(b'[{"inCents":6}]', 6), (b"[{}]", 0)])
def test_a_field_never_holds_its_declaration(text, cents):
    assert codecs_of(list[Discount]).decode_value(text)[0].cents == cents


def test_converters_and_constraints_apply():
    positive = list[Annotated[int, pydantic.Field(gt=0)]]
    assert codecs_of(Price).decode_value(b'{"cents":2}').cents == 200
    with pytest.raises(ValueDecodeError, match="greater than 0"):
        codecs_of(positive).decode_value(b"[0]")


@pytest.mark.parametrize("kind", [None, list[Signed], list[tuple[bytes, tuple[bytes]]]])
def test_bytes_in_a_named_or_declared_tuple_are_base64(kind):
    encode = codecs_of(kind).encode_value
    assert encode([Signed(b"abcd", (b"\xff",))]) == b'[["YWJjZA==",["/w=="]]]'


def test_bytes_in_a_key_keep_their_partition():
    codecs = onceflow.App("shop").topic("out", key_serializer="json").codecs
    assert codecs.encode_key([Signed(b"abcd")]) == b"[[\"b'abcd'\",[]]]"

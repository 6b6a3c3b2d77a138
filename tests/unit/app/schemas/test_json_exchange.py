"""JSON Schema interoperability with other libraries, in both directions."""

from __future__ import annotations

import json
from base64 import b64encode
from datetime import datetime

import faust
import pytest
from confluent_kafka.schema_registry import Schema

from harness.schemas.serializers import ConfluentSerde, OnceflowSerde
from onceflow.schemas.schema_generation import make_json_schema_compatible

AMOUNT = {"type": "number", "multipleOf": 0.01}
CENTS = json.dumps({"type": "integer", "multipleOf": 5})
NAMED = json.dumps({"type": "object", "properties": {"cents": {"$ref": "cents.json"}}})


def refers(**more: str) -> dict[str, object]:
    return {"properties": {"order": {"$ref": "order.json"}}, **more}


@pytest.mark.parametrize(
    ("schema", "references", "values", "wrong"),
    [
        (AMOUNT, {}, [4.02, 10.0, 19.99, 300.52, 7, 1e17, 1e300, -0.01], [0.001, 19.995]),
        ({"multipleOf": 3}, {}, [3, 2**62 // 3 * 3, 9.0, "text"], [4, 2**62, 3.5]),
        ({"type": "integer"}, {}, [5, 5.0], [5.5]),
        ({"type": ["null", "string"]}, {}, ["ä🍵", ""], [5]),
        (refers(), {"cents.json": CENTS, "order.json": NAMED}, [{"order": {"cents": 5}}], []),
        (
            refers(**{"$id": "https://schemas.invalid/of/all.json"}),
            {"cents.json": CENTS, "order.json": NAMED},
            [{"order": {"cents": 5}}],
            [{"order": {"cents": 6}}],
        ),
    ],
)
def test_values_are_written_and_read_as_they_are(schema, references, values, wrong):
    ours = OnceflowSerde("JSON", json.dumps(schema), references=references)
    confluent = None if "$id" in schema else ConfluentSerde("JSON", ours)
    for value in values:
        written = ours.write(value)
        assert ours.read(written) == value
        if confluent is not None:
            assert confluent.read(written) == value == ours.read(confluent.write(value))
    for value in wrong:
        with pytest.raises(ValueError, match=r"\$"):
            ours.write(value)


class Page(faust.Record):
    scan: bytes


class Photo(faust.Record, isodates=True):
    name: str
    data: bytes
    at: datetime
    pages: list[Page]
    parts: dict[str, list[bytes]]
    within: Photo | None = None
    thumb: bytes | None = None


def photo(at: str = "2026-07-01T12:00:00Z") -> Photo:
    inner = Photo("in", b"", datetime.fromisoformat(at), [], {})
    return Photo(
        name="sea",
        data=b"\xff\xd8",
        at=datetime.fromisoformat(at),
        pages=[Page(b"1"), Page(b"\0")],
        parts={"a": [b"x", b"y" * 100]},
        within=inner,
    )


def test_the_fields_of_a_class_come_back_as_they_were():
    ours = OnceflowSerde("JSON", None, Photo)
    written = ours.write(photo())
    found = ours.read(written)
    assert found == photo()
    assert (found.pages[1].scan, found.within.data, found.thumb) == (b"\0", b"", None)
    # Java's serializers and Kafka Connect write bytes so as well.
    other = ConfluentSerde("JSON", ours)
    plain = other.read(written)
    assert plain["data"] == b64encode(b"\xff\xd8").decode()
    assert ours.read(other.write(plain)) == photo()


def test_bytes_have_no_form_where_the_schema_does_not_say_so():
    ours = OnceflowSerde("JSON", json.dumps({"properties": {"scan": {"type": "string"}}}))
    with pytest.raises(ValueError, match=r'add "connect\.type": "bytes"'):
        ours.write(Page(b"\xff"))


class Order(faust.Record):
    customer: str
    photo: Page
    note: str = ""


def test_the_schema_of_a_class_is_closed_unless_an_earlier_version_registered_an_open_one():
    ours = OnceflowSerde("JSON", None, Order)
    ours.write(Order("ann", Page(b"")))
    closed = ours.client.get_latest_version(ours.subject).schema.schema_str
    page = json.loads(closed)["definitions"]["Page"]
    assert json.loads(closed)["additionalProperties"] is page["additionalProperties"] is False
    assert make_json_schema_compatible(closed, closed) == closed

    opened = make_json_schema_compatible(closed, "{}")
    assert "additionalProperties" not in opened
    earlier = OnceflowSerde("JSON", opened, Order)
    earlier.write(Order("ann", Page(b"")))
    assert earlier.client.get_versions(earlier.subject) == [1]
    assert earlier.client.lookup_schema(earlier.subject, Schema(opened, "JSON")).version == 1

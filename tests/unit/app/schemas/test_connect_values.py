"""What Kafka Connect's converters write is read, and written again as the same bytes."""

from __future__ import annotations

from base64 import b64decode, b64encode
from datetime import UTC, date, datetime, time
from decimal import Context, Decimal
from pathlib import Path

import pytest

from harness.schemas import serializers
from harness.schemas.serializers import OnceflowSerde

LINES = (Path(serializers.__file__).parent / "connect" / "values.tsv").read_text().splitlines()
ANY = Context(prec=200)
BYTES = b"\xff\0\5"
UNSCALED = (5 * 10**127).to_bytes(54, "big")
"""An Oracle NUMBER without a scale: Connect's type for it is not valid in Avro."""

AVRO = {
    "int8": -8,
    "int16": -16,
    "int32": -32,
    "int64": -(2**63),
    "float32": 0.5,
    "float64": 0.1,
    "boolean": True,
    "string": "ä",
    "bytes": BYTES,
    "decimal": Decimal("-19.99"),
    "oracle": UNSCALED,
    "date": date(2026, 7, 1),
    "time": time(12, 0, 0, 123000),
    "timestamp": datetime(2026, 7, 1, 12, 0, 0, 123000, tzinfo=UTC),
    "array": [1, 2],
    "map": {"a": "b"},
    "numbers": [{"key": 7, "value": "b"}],
    "struct": {"count": 3},
}
JSON = AVRO | {
    "bytes": "/wAF",
    "decimal": "+DE=",
    "oracle": b64encode(UNSCALED).decode(),
    "date": 20635,
    "time": 43_200_123,
    "timestamp": 1_782_907_200_123,
}
"""As JSON has them: only a class says what is meant."""

PROTOBUF = AVRO | {
    "oracle": Decimal(5).quantize(Decimal("1E-127"), context=ANY),
    "numbers": {7: "b"},
}
DEFAULTS = {"boolean": False, "string": "", "bytes": b"", "array": [], "map": {}, "numbers": {}}
DEFAULTS |= dict.fromkeys(("int8", "int16", "int32", "int64", "float32", "float64"), 0)
"""What absent fields are in Protobuf; with options of the converter, only lists and maps are."""
VALUES = {"AVRO": AVRO, "JSON": JSON, "PROTOBUF": PROTOBUF}


@pytest.mark.parametrize("line", LINES, ids=lambda line: " ".join(line.split("\t")[:3]))
def test_values_of_all_types_are_read_and_written_again(line):
    kind, name, place, schema, data = line.split("\t")
    kind, _, option = kind.partition(" ")
    ours = OnceflowSerde(kind, b64decode(schema).decode())
    value = VALUES[kind][name]
    written = ours.prefix + b64decode(data)
    if place == "fields":
        is_none = kind != "PROTOBUF" or (option and name not in {"array", "map", "numbers"})
        absent = None if is_none else DEFAULTS.get(name)
        value = {"own": value, "given": value, "absent": absent, "usual": value}
    assert ours.read(written) == value
    if kind == "JSON" and name in {"decimal", "oracle"}:
        # Connect's schema has numbers here, and its data texts.
        with pytest.raises(ValueError, match="is not"):
            ours.write(value)
    elif kind == "PROTOBUF" and place == "whole" and value.__class__ in {int, float}:
        assert ours.read(ours.write(value)) == value  # with the widest of the types that fit
    elif not isinstance(value, bytes):
        assert ours.write(value) == written

"""Lists, NumPy arrays and Arrow lists for pgvector columns, on every path that a row can take."""

from __future__ import annotations

import json
import math
from dataclasses import dataclass

import numpy as np
import pyarrow as pa
import pytest

from onceflow.engine.serde.sink_row_codec import DisplayRowCodec, EncodedCallbackRow
from onceflow.errors import SerializationError
from onceflow.sinks.postgresql.row_encoding import PostgreSQLRowEncoder, arrow_to_text_rows
from onceflow.sinks.postgresql.type_encoding import PostgreSQLColumn, classify_column_type
from onceflow.sinks.row_conversion import to_rows_or_deletions

VECTOR = [0.5, 0.25, 1.0]


@dataclass
class Embedded:
    v: object


ROWS = {
    "list": {"v": VECTOR},
    "tuple": {"v": tuple(VECTOR)},
    "float16": {"v": np.array(VECTOR, "float16")},
    "column of a matrix": {"v": np.array([VECTOR] * 2, "float32").T.copy()[:, 0]},
    "NumPy scalars": {"v": list(np.array(VECTOR, "float32"))},
    "dataclass": Embedded(np.array(VECTOR)),
    "Arrow array": {"v": pa.array(VECTOR)},
    "Arrow scalar": {"v": pa.scalar(VECTOR)},
    "Arrow list": pa.table({"v": [VECTOR]}),
    "Arrow fixed list": pa.table({"v": pa.array([VECTOR], pa.list_(pa.float32(), 3))}),
}


def build_encoder(type_name="vector", dimensions=3, element=""):
    column = PostgreSQLColumn(
        *("v", type_name, type_name, classify_column_type(type_name, "A" if element else "U")),
        is_required=False,
        element=classify_column_type(element, ""),
        dimensions=dimensions,
    )
    return PostgreSQLRowEncoder("t", [column], ())


def encode_unchecked(encoder, row):
    return encoder.adapt(encoder.pack_unchecked(row).to_encoded_rows())


def encode_from_callback(encoder, row):
    return encoder.encode(EncodedCallbackRow.from_row(*to_rows_or_deletions(row)).decode())


every_path = pytest.mark.parametrize(
    "encode", [PostgreSQLRowEncoder.encode, encode_unchecked, encode_from_callback]
)


def text_of(encoded):
    rows = encoded.payload
    [(_, (text,))] = rows if isinstance(rows, list) else arrow_to_text_rows(("v",), rows.table)
    return text


@every_path
@pytest.mark.parametrize("form", ROWS)
def test_a_vector_is_written_in_the_text_form_of_pgvector(encode, form):
    for type_name in ("vector", "halfvec"):
        assert text_of(encode(build_encoder(type_name), ROWS[form])) == "[0.5,0.25,1.0]"


@every_path
@pytest.mark.parametrize(
    ("row", "why"),
    [
        ({"v": [1, 2]}, "column 'v'.* 2 dimensions instead of 3"),
        ({"v": np.zeros(4)}, "4 dimensions instead of 3"),
        (pa.table({"v": [[1.0]]}), "1 dimensions instead of 3"),
        ({"v": np.array([1, math.nan, 2], "float32")}, "column 'v'.* nan at index 1"),
        ({"v": [1, 2, -math.inf]}, "-inf at index 2"),
        (pa.table({"v": [[1.0, None, 2.0]]}), "a NoneType value at index 1"),
        ({"v": np.zeros((1, 3))}, "a list value at index 0"),
        ({"v": [1, "2", 3]}, "a str value at index 1"),
        ({"v": [True, False, True]}, "a bool value at index 0"),
        ({"v": np.float32(1)}, "not accept float values"),
    ],
)
def test_an_invalid_vector_is_rejected_with_its_fault(encode, row, why):
    with pytest.raises(SerializationError, match=why):
        encode(build_encoder(), row)


@pytest.mark.parametrize("form", ROWS)
def test_a_vector_is_displayed_as_a_list(form):
    assert json.loads(DisplayRowCodec().dumps(ROWS[form])) in ({"v": VECTOR}, [{"v": VECTOR}])


def test_text_is_encoded_as_in_earlier_releases():
    [(plan, values)] = build_encoder().encode({"v": "[1, 2, 3]"}).payload
    assert (plan.type_codes, values) == ("o", ("[1, 2, 3]",))


def test_a_column_without_dimensions_accepts_any_length():
    assert text_of(build_encoder(dimensions=None).encode({"v": np.arange(2)})) == "[0,1]"


def test_an_array_for_a_real_array_column_survives_the_change_to_a_vector_column():
    encoded = build_encoder("_float4", None, "float4").encode({"v": np.array(VECTOR)})
    assert text_of(encoded) == '{"0.5","0.25","1.0"}'
    assert text_of(build_encoder().adapt(encoded)) == "[0.5,0.25,1.0]"


def test_the_rows_of_a_matrix_are_the_elements_of_a_vector_array():
    encoded = build_encoder("_vector", None, "vector").encode({"v": np.eye(2, dtype=int)})
    assert text_of(encoded) == '{"[1,0]","[0,1]"}'

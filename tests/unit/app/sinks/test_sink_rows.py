"""The values that may be yielded to a sink, and how a deletion specifies its key."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

import msgspec
import pytest

from onceflow.errors import SerializationError
from onceflow.sinks import Delete
from onceflow.sinks.row_conversion import extract_key_values, to_rows_or_deletions


class Pair(NamedTuple):
    a: int
    b: int


class Struct(msgspec.Struct):
    a: int


@dataclass(slots=True)
class Slotted:
    a: int


class Record:  # as faust.Record
    def asdict(self):
        return {"a": 1}


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        ({"a": 1}, [{"a": 1}]),
        (Pair(1, 2), [{"a": 1, "b": 2}]),
        (Struct(1), [{"a": 1}]),
        (Slotted(1), [{"a": 1}]),
        (Record(), [{"a": 1}]),
        ([{"a": 1}, Struct(2), Delete(3)], [{"a": 1}, {"a": 2}, Delete(3)]),
        (({"a": 1}, Record()), [{"a": 1}, {"a": 1}]),
        ([], []),
    ],
)
def test_an_object_that_exposes_its_fields_is_a_row(value, expected):
    assert list(to_rows_or_deletions(value)) == expected


@pytest.mark.parametrize("value", ["text", 5, None, object(), Slotted, [["nested"]]])
def test_anything_else_is_rejected(value):
    with pytest.raises(SerializationError, match=r"cannot convert .* to a row"):
        to_rows_or_deletions(value)


def test_a_deletion_names_its_key_in_any_of_three_ways():
    assert extract_key_values(Delete(1), ["a"], "t") == (1,)
    assert extract_key_values(Delete((1, 2)), ["a", "b"], "t") == (1, 2)
    assert extract_key_values(Delete({"b": 2, "a": 1}), ["a", "b"], "t") == (1, 2)


@pytest.mark.parametrize("key", [None, (1,), (1, None), (1, 2, 3), {"a": 1}, {"a": 1, "c": 2}])
def test_a_deletion_that_does_not_fit_the_key_is_rejected(key):
    with pytest.raises(SerializationError):
        extract_key_values(Delete(key), ["a", "b"], "t")

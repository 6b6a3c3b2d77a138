"""Numbers, strings and bytes of other classes are converted to plain Python scalars."""

from __future__ import annotations

import enum
from datetime import UTC, datetime

import numpy as np
import pytest

from onceflow.serialization.builtin_scalar_conversion import (
    may_convert_to_builtin_scalar,
    to_builtin_scalar,
)
from onceflow.serialization.models.plain_data_conversion import json_default
from onceflow.serialization.topics.json_codec import write_json, write_table_json


class Color(enum.Enum):
    RED = "red"


class Size(int, enum.Enum):
    BIG = 3


class Score(float):
    pass


@pytest.mark.parametrize(
    ("value", "plain"),
    [
        (Score(0.25), 0.25),
        (Color.RED, "red"),
        (Size.BIG, 3),
        (np.float64(0.25), 0.25),
        (np.float32(0.5), 0.5),
        (np.int64(7), 7),
        (np.bool_(True), True),
        (np.str_("a"), "a"),
        (bytearray(b"a"), b"a"),
    ],
    ids=lambda value: type(value).__name__,
)
def test_a_scalar_of_another_class_becomes_its_plain_value(value, plain):
    assert may_convert_to_builtin_scalar(type(value))
    found = to_builtin_scalar(value)
    assert (type(found), found) == (type(plain), plain)


@pytest.mark.parametrize(
    "value",
    [True, 1, "a", None, {"a": 1}, np.array([1, 2]), np.datetime64("2026"), datetime.now(UTC)],
    ids=lambda value: type(value).__name__,
)
def test_everything_else_stays_as_it_is(value):
    assert to_builtin_scalar(value) is value


@pytest.mark.parametrize("encode", [write_json, write_table_json, json_default])
def test_the_json_error_for_an_array_says_how_to_convert_it(encode):
    with pytest.raises(TypeError, match=r"ndarray.*\.tolist\(\)"):
        encode(np.zeros(3))

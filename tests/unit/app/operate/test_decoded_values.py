"""What commands show of values that name a schema."""

from __future__ import annotations

import json

import pytest

from onceflow.operate.schema_decoding import decoded
from onceflow.schemas.registered_schema import SchemaText, of_number
from onceflow.schemas.schema_cache import Schemas


class Known:
    """A registry that has one schema."""

    def named(self, _):
        return SchemaText("JSON", "{}", {})


@pytest.mark.parametrize(
    "text", ["1" + "0" * 40, '"\\ud800"', "[" * 300 + "]" * 300, '{"a": [1.5, null]}']
)
def test_values_of_json_are_shown_whatever_they_hold(text):
    shown = decoded(Schemas(Known), of_number(1) + text.encode())
    assert shown == json.loads(text)

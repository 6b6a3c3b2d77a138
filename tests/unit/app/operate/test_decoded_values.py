"""How commands display values that reference a schema."""

from __future__ import annotations

import json

import pytest

import onceflow
from onceflow.engine.context.worker_context import get_context
from onceflow.operate.schema_decoding import TopicSchemas
from onceflow.schemas.registered_schema import SchemaDefinition, encode_schema_prefix
from onceflow.schemas.schema_cache import SchemaCache


class Known:
    """A registry that has one schema."""

    def fetch_by_prefix(self, *_):
        return SchemaDefinition("JSON", "{}", {})


@pytest.mark.parametrize(
    "text", ["1" + "0" * 40, '"\\ud800"', "[" * 300 + "]" * 300, '{"a": [1.5, null]}']
)
def test_values_of_json_are_shown_whatever_they_hold(text):
    app = onceflow.App("shows")
    get_context(app).schemas = SchemaCache(Known)
    shown = TopicSchemas(app, "orders").decode("value", encode_schema_prefix(1) + text.encode())
    assert shown == json.loads(text)

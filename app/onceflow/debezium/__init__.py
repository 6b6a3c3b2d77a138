"""Reads the change events of Debezium, for change data capture (CDC).

`read_change` returns the key, the operation and the row of a record, with Python values. It reads
Avro from a Schema Registry, and JSON with schemas.
"""

from __future__ import annotations

from onceflow.debezium.change_events import Change, read_change
from onceflow.sinks.row_conversion import JsonText

__all__ = ["Change", "JsonText", "read_change"]

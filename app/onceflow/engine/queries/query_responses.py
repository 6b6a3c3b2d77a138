"""Builds the responses and errors that clients of interactive queries receive."""

from __future__ import annotations

from typing import Any

from onceflow.engine.tables.row_decoders import (
    RowDecoder,
)
from onceflow.errors import OnceflowError, Unanswered
from onceflow.http.query_api import StateQuery
from onceflow.public_names import get_public_name

ResponseJson = dict[str, Any]
"""A JSON object with the result of an interactive query, for one partition or in total."""


def to_client_error(error: OnceflowError) -> Unanswered:
    """Convert an internal error to the `Unanswered` error that a query client receives.

    The original message is left out, because it may contain a table key.
    """
    if isinstance(error, Unanswered):
        return error
    return Unanswered(
        503, f"The query cannot be served at the moment: {get_public_name(type(error))}."
    )


def build_response(shape: RowDecoder, query: StateQuery, parts: list[ResponseJson]) -> ResponseJson:
    """Merge the query results of several partitions into one response for the client.

    The response has one of two forms:

    - A single ``value``, if the table has one value per key and at most one partition has the
      key.
    - A list of ``rows`` otherwise. ``is_split`` is true if the rows come from several
      partitions.
    """
    rows = [row for part in parts for row in part["rows"]]
    having = [part for part in parts if part["rows"]] or parts[:1]
    following = [f"{part['partition']}.{part['next']}" for part in parts if part["next"]]
    is_split = len(having) > 1
    if shape.has_one_value_per_key and not is_split:
        row = rows[0] if rows else {"value": None, "partition": None}
        return build_value_response(query, row["value"], row["partition"], having[0]["as_of"])
    return {
        "table": query.table,
        "key": query.key,
        "rows": rows,
        "is_split": is_split,
        "next": following[0] if following else None,
        "as_of": [part["as_of"] for part in having],
        "read": query.read,
    }


def build_value_response(
    query: StateQuery, value: Any, partition: int | None, as_of: Any
) -> ResponseJson:
    """Build the response to a query for a table that has one value per key.

    If the key has no entry, ``value`` and ``partition`` are None. ``as_of`` shows the client
    how up to date the result is.
    """
    return {
        "table": query.table,
        "key": query.key,
        "value": value,
        "partition": partition,
        "as_of": as_of,
        "read": query.read,
    }

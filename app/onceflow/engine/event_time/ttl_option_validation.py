"""Validates the TTL arguments of `App.Table`, and sets up the table for expiry."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import Any

from onceflow.engine.context.component_registry import get_component_registry
from onceflow.engine.event_time.ttl_expiry import DueTtlEntries
from onceflow.engine.event_time.ttl_partition import TtlCallbackPartition, TtlPartition
from onceflow.engine.stores.table_base import StoredTable, TableKindBehavior, parse_duration_ms
from onceflow.engine.stores.window_expiry import TIME_SOURCES_BY_CLOCK, ExpiryTimeSource
from onceflow.engine.watermarks.task_watermarks import TaskWatermarks
from onceflow.errors import ConfigError
from onceflow.serialization.topics.json_codec import is_json_serializer
from onceflow.state.restore import StoreKeyLayout


@dataclass(frozen=True, slots=True)
class TtlOptions:
    """The TTL arguments of `App.Table`, as the user passed them."""

    ttl: Any = None
    ttl_clock: Any = "event"
    on_expire: Any = None


def configure_ttl(table: StoredTable, options: TtlOptions) -> None:
    """Validate a table's TTL arguments, and enable expiry if ``ttl=`` is set.

    Raises:
        ConfigError: the arguments are invalid, or the table does not support a TTL.
    """
    if options.ttl is None:
        if options.on_expire is not None or options.ttl_clock != "event":
            raise _invalid_ttl_error(
                table, "on_expire= and ttl_clock= require a TTL", "Set ttl=, or remove them"
            )
        return
    ttl_ms = parse_duration_ms(table.name, ttl=options.ttl)
    time_source = TIME_SOURCES_BY_CLOCK.get(str(options.ttl_clock))
    if ttl_ms <= 0:
        raise _invalid_ttl_error(
            table, f"ttl={options.ttl!r} is less than a millisecond", "Pass a positive duration"
        )
    if time_source is None:
        raise _invalid_ttl_error(
            table, f"ttl_clock={options.ttl_clock!r} is not a valid clock", "Use 'event' or 'wall'"
        )
    if options.on_expire is not None and not callable(options.on_expire):
        raise _invalid_ttl_error(
            table,
            f"on_expire={options.on_expire!r} is not a function",
            "Pass a function that takes the key and the value of an entry",
        )
    _check_table_supports_ttl(table)
    if options.on_expire is not None:
        table.set_callback("on_expire", options.on_expire)
    enable_ttl(table, ttl_ms, time_source)


def _check_table_supports_ttl(table: StoredTable) -> None:
    if table.closes_windows() or table.late is not None:
        raise _invalid_ttl_error(
            table,
            "on_window_close= and late= apply to windowed tables, and cannot be combined with ttl=",
            "Use on_expire= for expired entries",
        )
    if not is_json_serializer(table.value_serializer):
        raise _invalid_ttl_error(
            table,
            f"ttl= requires JSON values, but the value serializer is {table.value_serializer!r}",
            "Use a new table without value_type=bytes or a custom serializer; an untyped table "
            "can store bytes",
        )
    if table.is_global or table.layout is not StoreKeyLayout.PLAIN:
        raise _invalid_ttl_error(
            table, "global tables and set tables cannot have a TTL", "Use app.Table"
        )


def enable_ttl(
    table: StoredTable,
    ttl_ms: int,
    time_source: ExpiryTimeSource,
    plain_part: type[TtlPartition] = TtlPartition,
) -> None:
    """Make a plain table's entries expire ``ttl_ms`` after their write time."""
    has_callback = table.closes_windows()
    watermarks = get_component_registry(table.app)[TaskWatermarks]
    part = partial(
        TtlCallbackPartition if has_callback else plain_part, ttl_ms, time_source, watermarks
    )
    due = DueTtlEntries if has_callback else None
    table.set_kind(TableKindBehavior(part, time_source=time_source, due=due, ttl_ms=ttl_ms))


def _invalid_ttl_error(table: StoredTable, problem: str, remedy: str) -> ConfigError:
    return ConfigError(
        f"Table {table.name}: {problem}. No records were processed. {remedy}. See "
        "'onceflow docs state-ttl'."
    )

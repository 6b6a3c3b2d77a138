"""onceflow is a stateful stream processor for Apache Kafka with exactly-once guarantees.

An application (`App`) declares topics, tables and agents. An agent is an `async` function that
processes the records of a topic. A worker commits the agent's output records, table updates and
input offsets in one Kafka transaction, so crashes and rebalances neither lose nor duplicate
results. The API extends that of Faust.

Run an application with `onceflow worker shop:app`. The package `onceflow.sinks` writes results to
databases and files, `onceflow.testing` runs an application without a broker, and `onceflow.errors`
defines the exceptions.

Example:
    ```python
    import onceflow

    app = onceflow.App("shop", broker="onceflow://localhost:9092")
    orders = app.topic("orders", key_type=str, value_serializer="json")
    totals = app.topic("totals", key_type=str, value_type=int)
    spent = app.Table("spent", default=int)


    @app.agent(orders)
    async def add(stream):
        async for customer, order in stream.items():
            spent[customer] += order["cents"]
            await totals.send(key=customer, value=spent[customer])
    ```

Internal:
    Names are imported on first use, so that importing a pure part of the package does not load
    Faust.
"""

from __future__ import annotations

from importlib import import_module

TYPE_CHECKING = False  # Importing `typing` would delay `entry_point.main`.
if TYPE_CHECKING:
    from typing import Any

    from onceflow.columns.record_batch import RecordBatch
    from onceflow.engine.adapter.agent import Agent
    from onceflow.engine.adapter.app import App
    from onceflow.engine.adapter.joins import Pairs
    from onceflow.engine.adapter.stream import Stream
    from onceflow.engine.adapter.topic import Topic
    from onceflow.engine.api_types import Duration
    from onceflow.engine.event_time.windowed_table import WindowSet, WindowWrapper
    from onceflow.engine.execution.record_event import RecordEvent
    from onceflow.engine.failures.service_errors import is_transient_error
    from onceflow.engine.stores.table_lookup import Found, FoundRow
    from onceflow.engine.tables.global_table import GlobalTable
    from onceflow.engine.tables.set_table import SetGlobalTable, SetTable
    from onceflow.engine.tables.table import Table
    from onceflow.engine.tables.timers import Timer, Timers
    from onceflow.engine.tables.versioned_table import KeyVersions, VersionedTable
    from onceflow.engine.tables.windowed_aggregate import (
        Output,
        Sessions,
        WindowedAggregate,
        Windows,
    )
    from onceflow.errors import ConfigError
    from onceflow.operate.simulation.seed_sweep import simulate

    __version__: str

__all__ = [
    "Agent",
    "App",
    "ConfigError",
    "Duration",
    "Found",
    "FoundRow",
    "GlobalTable",
    "KeyVersions",
    "Output",
    "Pairs",
    "RecordBatch",
    "RecordEvent",
    "Sessions",
    "SetGlobalTable",
    "SetTable",
    "Stream",
    "Table",
    "Timer",
    "Timers",
    "Topic",
    "VersionedTable",
    "WindowSet",
    "WindowWrapper",
    "WindowedAggregate",
    "Windows",
    "is_transient_error",
    "simulate",
]

_MODULE_OF_EXPORT = {
    "Agent": "onceflow.engine.adapter.agent",
    "App": "onceflow.engine.adapter.app",
    "ConfigError": "onceflow.errors",
    "Duration": "onceflow.engine.api_types",
    "Found": "onceflow.engine.stores.table_lookup",
    "FoundRow": "onceflow.engine.stores.table_lookup",
    "GlobalTable": "onceflow.engine.tables.global_table",
    "KeyVersions": "onceflow.engine.tables.versioned_table",
    "Output": "onceflow.engine.tables.windowed_aggregate",
    "Pairs": "onceflow.engine.adapter.joins",
    "RecordBatch": "onceflow.columns.record_batch",
    "RecordEvent": "onceflow.engine.execution.record_event",
    "Sessions": "onceflow.engine.tables.windowed_aggregate",
    "SetGlobalTable": "onceflow.engine.tables.set_table",
    "SetTable": "onceflow.engine.tables.set_table",
    "Stream": "onceflow.engine.adapter.stream",
    "Table": "onceflow.engine.tables.table",
    "Timer": "onceflow.engine.tables.timers",
    "Timers": "onceflow.engine.tables.timers",
    "Topic": "onceflow.engine.adapter.topic",
    "VersionedTable": "onceflow.engine.tables.versioned_table",
    "WindowSet": "onceflow.engine.event_time.windowed_table",
    "WindowWrapper": "onceflow.engine.event_time.windowed_table",
    "WindowedAggregate": "onceflow.engine.tables.windowed_aggregate",
    "Windows": "onceflow.engine.tables.windowed_aggregate",
    "is_transient_error": "onceflow.engine.failures.service_errors",
    "simulate": "onceflow.operate.simulation.seed_sweep",
}


def __getattr__(name: str) -> Any:
    if name == "__version__":
        return import_module("importlib.metadata").version("onceflow")
    home = _MODULE_OF_EXPORT.get(name)
    if home is None:
        raise AttributeError(f"module 'onceflow' has no attribute {name!r}")
    return getattr(import_module(home), name)


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__, "__version__"})

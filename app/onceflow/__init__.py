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
from typing import TYPE_CHECKING, Any

from onceflow_consensus import legacy_imports

if TYPE_CHECKING:
    from onceflow.columns.record_batch import RecordBatch
    from onceflow.engine.adapter.app import App
    from onceflow.engine.adapter.stream import Stream
    from onceflow.engine.tables.windowed_aggregate import (
        Output,
        Sessions,
        WindowedAggregate,
        Windows,
    )
    from onceflow.operate.simulation.seed_sweep import simulate

    __version__: str

__all__ = [
    "App",
    "Output",
    "RecordBatch",
    "Sessions",
    "Stream",
    "WindowedAggregate",
    "Windows",
    "simulate",
]

_MODULE_OF_EXPORT = {
    "App": "onceflow.engine.adapter.app",
    "Output": "onceflow.engine.tables.windowed_aggregate",
    "RecordBatch": "onceflow.columns.record_batch",
    "Sessions": "onceflow.engine.tables.windowed_aggregate",
    "Stream": "onceflow.engine.adapter.stream",
    "WindowedAggregate": "onceflow.engine.tables.windowed_aggregate",
    "Windows": "onceflow.engine.tables.windowed_aggregate",
    "simulate": "onceflow.operate.simulation.seed_sweep",
}


legacy_imports.install(__name__)


def __getattr__(name: str) -> Any:
    if name == "__version__":
        return import_module("importlib.metadata").version("onceflow")
    home = _MODULE_OF_EXPORT.get(name)
    if home is None:
        raise AttributeError(f"module 'onceflow' has no attribute {name!r}")
    return getattr(import_module(home), name)


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__, "__version__"})

"""Tools for testing an application without a Kafka broker.

`TopologyDriver` runs an application against an in-memory log. The modules
`onceflow.testing.participant_contract` and `onceflow.testing.outbox_contract` contain
test suites for custom sinks. `onceflow.simulate` tests an application under simulated
crashes.

Internal:
    The exported names are imported on first use. So importing a submodule does not also
    import the driver, which loads Faust.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from onceflow.observe.diagnostics import Diagnostic
    from onceflow.testing.driver import TopologyDriver, WorkerFailed
    from onceflow.testing.memory_clients import Record

__all__ = ["Diagnostic", "Record", "TopologyDriver", "WorkerFailed"]


def __getattr__(name: str) -> Any:
    if name not in __all__:
        raise AttributeError(f"module 'onceflow.testing' has no attribute {name!r}")
    from onceflow.observe import diagnostics  # noqa: PLC0415 - slow
    from onceflow.testing import driver, memory_clients  # noqa: PLC0415 - slow

    return {
        "Diagnostic": diagnostics.Diagnostic,
        "Record": memory_clients.Record,
        "TopologyDriver": driver.TopologyDriver,
        "WorkerFailed": driver.WorkerFailed,
    }[name]

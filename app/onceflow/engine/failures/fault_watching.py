"""Keeps the application's code from hiding a fault of the engine by catching its exception."""

from __future__ import annotations

from functools import partial

from onceflow.engine.context.worker_context import WorkerContext
from onceflow.engine.execution.engine_faults import engine_fault_listener
from onceflow.engine.execution.gate import RecordDeliveryGate
from onceflow.engine.execution.side_effect_guard import mark_attempt_uncommittable
from onceflow.errors import violation_listener


def watch_engine_faults(context: WorkerContext, gate: RecordDeliveryGate) -> None:
    """Stop the worker at an invariant violation or an engine fault in this asyncio task."""

    def stop_worker(error: Exception) -> None:
        # In a thread of the application, the cause may be a race with the event loop.
        if not gate.loop.is_other_thread:
            mark_attempt_uncommittable(gate, error)
            context.fail(error)

    violation_listener.set(partial(mark_attempt_uncommittable, gate))
    engine_fault_listener.set(stop_worker)

"""A library that loads slowly is not mistaken for a system that does not respond."""

import sys
import threading
from types import ModuleType, SimpleNamespace

import pytest

from onceflow.engine.delivery.outbox_delivery_state import OutboxState
from onceflow.engine.delivery.two_phase_participants import TwoPhaseSinkCaller
from onceflow.environment import env
from onceflow.errors import ParticipantUnavailable
from onceflow.kafka.blocking_call_thread import CallTimedOut
from onceflow.operate.check.runner import _open_sink
from onceflow.sinks.iceberg.connection import CatalogConnection

TIMEOUT_S = 0.001


async def call_two_phase(sink):
    caller = TwoPhaseSinkCaller(sink, print)
    try:
        await caller.call(sink.open, None, timeout_s=TIMEOUT_S)
    finally:
        caller._thread.stop()


async def call_outbox(sink):
    state = OutboxState(sink, "outbox", None)
    try:
        await state.run_on_thread(sink.open, None, timeout_s=TIMEOUT_S)
    finally:
        state.thread.stop()


async def call_iceberg(sink):
    CatalogConnection(object, str, "lake", TIMEOUT_S).call_catalog(sink.open)


async def call_check(sink):
    await _open_sink(sink, None, TIMEOUT_S)


@pytest.mark.parametrize("call", [call_two_phase, call_outbox, call_iceberg, call_check])
async def test_the_timeout_of_a_sink_starts_after_the_last_import(call, monkeypatch):
    watch, loaded, release = env.watch_imports, [], threading.Event()

    def watch_slow_library():
        has_imported = watch()

        def load_and_check():  # One module loads in each of the first ten waits.
            if len(loaded) < 10:
                loaded.append(name := f"slow_library_{len(loaded)}")
                monkeypatch.setitem(sys.modules, name, ModuleType(name))
            return has_imported()

        return load_and_check

    monkeypatch.setitem(vars(env), "watch_imports", watch_slow_library)
    sink = SimpleNamespace(name="slow", batch_policy=None, open=lambda _: release.wait())
    try:
        with pytest.raises((CallTimedOut, ParticipantUnavailable)):
            await call(sink)
    finally:
        release.set()
    assert len(loaded) == 10

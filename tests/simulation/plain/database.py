"""The database of the generated programs, which they import."""

from __future__ import annotations

from onceflow.simulation.sinks import SimulatedDatabase, SimulatedOutboxSink, SimulatedTwoPhaseSink
from onceflow.sinks.row_conversion import KeyedSink

tables: dict[str, SimulatedDatabase] = {}
"""The tables of the current run. Each has its rows in the order in which they were applied."""


class _OutboxUpserts(SimulatedOutboxSink, KeyedSink):
    pass


class _TwoPhaseUpserts(SimulatedTwoPhaseSink, KeyedSink):
    pass


def upsert(name, key, delivery):
    """Return a sink in which a row replaces the row with the same value in the column ``key``."""
    sink = (_OutboxUpserts if delivery == "outbox" else _TwoPhaseUpserts)(tables[name], name)
    sink._key = (key,)
    return sink

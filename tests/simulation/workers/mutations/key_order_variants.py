"""Broken variants of the agents with ``concurrency=`` and ``in_order="key"``."""

from __future__ import annotations

from simulation.workers.mutations.source import Edit, Mutation

_APPLIER = "engine.calls.effect_applier"

MUTATIONS = (
    Mutation(
        "no-conflict-check",
        "A pending record takes effect although an entry has changed since it has read it.",
        Edit(_APPLIER, " != entry.row:", " != entry.row and False:"),
        scenario="key_order",
    ),
    Mutation(
        "pending-record-applied-twice",
        "A record that finishes before older ones is not marked, so the next owner applies it too.",
        Edit(_APPLIER, "agent.marks.add(work.run, work.index)", "pass"),
        scenario="key_order",
    ),
)

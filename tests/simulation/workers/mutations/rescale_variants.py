"""Broken variants of a rescale to a count that is no multiple."""

from __future__ import annotations

from simulation.workers.mutations.source import Edit, Mutation

MUTATIONS = (
    Mutation(
        "backlog-in-partition-order",
        "The backlog has a key's records of one partition before its older ones of another.",
        Edit("operate.rescale.unread_records", "max(at_ms) OVER earlier, ", ""),
        scenario="rescales",
    ),
    Mutation(
        "highest-watermark-after-shuffle",
        "All partitions resume at the highest watermark, ahead of a lagging partition's records.",
        Edit("operate.rescale.event_time_merge", "lowest_ms = min(", "lowest_ms = max("),
        scenario="rescales",
    ),
    Mutation(
        "backlog-with-interrupted-copy",
        "The backlog includes the copies that a killed command has left behind.",
        Edit("operate.rescale.shuffle", "range(starts[number], ", "range(0, "),
        scenario="rescales",
    ),
)

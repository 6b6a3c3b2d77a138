"""Broken variants of the reaction to partitions that another tool adds."""

from __future__ import annotations

from simulation.workers.mutations.source import Edit, Mutation

_NO_CHECK = Edit("engine.commit.blocking_transaction_calls", "self.growth.guards_commits", "False")

MUTATIONS = (
    Mutation(
        "counts-not-confirmed",
        "Only the periodic check notices new partitions, so moved keys meet the wrong state.",
        _NO_CHECK,
        scenario="growth_stops_table",
    ),
    Mutation(
        "counts-not-confirmed-while-idle",
        "A window closes without the records in a new partition.",
        _NO_CHECK,
        scenario="growth_stops_idle_windows",
    ),
    Mutation(
        "counts-not-confirmed-behind-group-by",
        "The watermark of a repartition topic passes the records in a new partition.",
        _NO_CHECK,
        scenario="growth_keeps_grouped_windows",
    ),
    Mutation(
        "added-partitions-read-from-end",
        "The offset reset policy also applies to new partitions.",
        Edit("decisions.commit.partition_takeover", "partition in options.added", "False"),
        scenario="growth_keeps_sinks",
    ),
)

"""Broken variants of merges, and of what a worker concludes about the sources that it owns."""

from __future__ import annotations

from functools import partial

from simulation.workers.mutations.source import Edit, Mutation

_OWN, _POLLER = "engine.ordering.own_sources", "engine.ordering.progress_poller"
_mutation = partial(Mutation, scenario="live_order_in_own_sources")
_MERGE = "engine.ordering.input_merge"
_overlap = partial(Mutation, scenario="older_records_arrive_live")

MUTATIONS = (
    _mutation(
        "sort-looks-ahead-too-far",
        "A source's bound is the time of its newest uncommitted record.",
        Edit(_OWN, "return min(times_ms) if", "return max(times_ms) if"),
    ),
    _mutation(
        "sort-trusts-own-commits",
        "An own source is taken to have no records after its last commit.",
        Edit(_POLLER, "at, ends[partition])", "at, 0 if partition in known else ends[partition])"),
    ),
    _overlap(
        "merge-permit-outlives-yield",
        "A reader keeps its permit while an older record of another input begins.",
        Edit(_MERGE, "group.permitted.free_until = 0", "pass"),
    ),
    _overlap(
        "merge-drains-during-record",
        "An agent catches up for a commit during a record of another input.",
        Edit(_MERGE, "return merged.find_drain_stop(run, start, stop)", "return stop"),
    ),
    _overlap(
        "merge-list-during-record",
        "A list of take() is delivered during a record of another input.",
        Edit("engine.adapter.stream_take", "not merge.try_deliver(records)", "False"),
    ),
)

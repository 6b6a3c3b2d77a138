"""Broken variants of what a worker concludes about the sources that it owns."""

from __future__ import annotations

from functools import partial

from simulation.workers.mutations.source import Edit, Mutation

_OWN, _POLLER = "engine.ordering.own_sources", "engine.ordering.progress_poller"
_mutation = partial(Mutation, scenario="live_order_in_own_sources")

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
)

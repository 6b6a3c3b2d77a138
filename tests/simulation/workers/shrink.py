"""Shrinks the plan of a failing seed to a small program, input and list of faults."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import closing
from itertools import islice

import msgspec

from simulation.workers.plan import Plan, draw_plan, simplifications
from simulation.workers.sweep import Outcome, run_requests

SHRINK_S = 120.0

TIMINGS = 2
"""Seeds with which a smaller plan is tried: removing anything shifts the timing of all the rest."""


class Shrinker:
    """Keeps the smallest plan so far that has the first problem of the original failure.

    Attributes:
        plan, outcome: That plan, and its outcome, whose seed determines the timing.
    """

    def __init__(self, failure: Outcome) -> None:
        self.plan: Plan = draw_plan(failure.seed)
        self.outcome = failure
        self._kind = failure.problems[0][0]
        self._candidate = self.plan

    def run(self, timeout_s: float = SHRINK_S, **options) -> None:
        """Try simplifications until none of them fails, or the time is up."""
        until_s = time.monotonic() + timeout_s
        with closing(run_requests(self._requests(), jobs=1, **options)) as outcomes:
            for outcome in outcomes:
                if self._kind in outcome.kinds:
                    self.plan, self.outcome = self._candidate, outcome
                if time.monotonic() > until_s:
                    return

    def _requests(self) -> Iterator[dict]:
        """Yield a request for each simplification. After a success, go on at the same position."""
        position, has_shrunk = 0, False
        while True:
            candidate = next(islice(simplifications(self.plan), position, None), None)
            if candidate is None:
                if not has_shrunk:
                    return
                position, has_shrunk = 0, False
                continue
            self._candidate = candidate
            for seed in range(self.outcome.seed, self.outcome.seed + TIMINGS):
                yield {"seed": seed, "plan": msgspec.to_builtins(candidate)}
                if self.plan is candidate:
                    has_shrunk = True
                    break
            else:
                position += 1

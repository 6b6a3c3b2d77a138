"""Counts, for each kind of change, its plans, its refusals and the failures of its control."""

from __future__ import annotations

from collections import Counter, defaultdict

from simulation.deployments.kinds import KINDS, METHODS, ROLLING, Design
from simulation.workers.sweep import Outcome

TRIALS_MIN = 8
"""After so many controls that all passed, a plan for more than a rolling restart is needless."""


class Tally:
    def __init__(self) -> None:
        self._counts: dict[str, Counter[str]] = defaultdict(Counter)

    def add(self, design: Design, outcome: Outcome) -> None:
        for kind in design.kinds:
            self._counts[kind].update(seeds=1, refused=outcome.paths.get("careless.refused", 0))
        for kind in design.tried_kinds:
            self._counts[kind].update(outcome.paths, trials=1)

    def list_needless_plans(self) -> list[str]:
        return [
            kind
            for kind, counts in self._counts.items()
            if counts["trials"] - counts[f"method.{ROLLING}"] >= TRIALS_MIN
            and not _select(counts, "control.")
        ]

    def format_table(self) -> str:
        lines = [f"{'change':<34} seeds  {'planned method':<26} refused  control failed"]
        for kind in filter(self._counts.__contains__, KINDS):
            counts = self._counts[kind]
            methods, failures = _select(counts, "method."), _select(counts, "control.")
            planned = ", ".join(f"{each} {methods[each]}" for each in METHODS if each in methods)
            causes = f" ({', '.join(sorted(failures))})" if failures else ""
            lines.append(
                f"{kind:<34} {counts['seeds']:>5}  {planned:<26} "
                f"{counts['refused']:>7}  "
                f"{sum(failures.values())} of {counts['trials']}{causes}"
            )
        return "\n".join(lines)


def _select(counts: Counter[str], prefix: str) -> dict[str, int]:
    return {k.removeprefix(prefix): v for k, v in counts.items() if k.startswith(prefix)}

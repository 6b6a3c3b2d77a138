"""The table of the feature benchmark, and its verdict on growth."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from statistics import median
from typing import Any

GROWTH_MAX = 2.0
"""How many times as much a record may cost at ten times the size."""

FLAG = "WORSE THAN LINEAR"

type Line = dict[str, Any]
"""The result of one case in one round, as it is written to the file of results."""


def _get_median(lines: Iterable[Line], field: str, per: str | None = None) -> float | None:
    """Return the median of a field, or of its ratio to another field of the same round."""
    values = [
        line[field] / (line[per] if per else 1)
        for line in lines
        if field in line and (per is None or per in line)
    ]
    return median(values) if values else None


def is_worse_than_linear(rounds: Sequence[Line]) -> bool:
    growth = _get_median(rounds, "large_us", "small_us")
    return growth is not None and growth > GROWTH_MAX and not rounds[0]["may_be_quadratic"]


def _format(value: float | None, pattern: str) -> str:
    return "-" if value is None else pattern.format(value)


def _describe(rounds: Sequence[Line]) -> str:
    for line in rounds:
        if "failed" in line:
            return f"FAILED: {line['failed'][:200]}"
        if "not_run" in line:
            return f"not run: {line['not_run']}"
    if rounds[0]["may_be_quadratic"]:
        return "quadratic in its own code"
    return FLAG if is_worse_than_linear(rounds) else ""


def _build_row(ours: Sequence[Line], theirs: Sequence[Line]) -> list[str]:
    row = [ours[0]["name"], "{:,} / {:,} {}".format(*ours[0]["sizes"], ours[0]["grows"])]
    row += [_format(_get_median(ours, each), "{:,.1f}") for each in ("small_us", "large_us")]
    row.append(_format(_get_median(ours, "large_us", "plain_us"), "{:,.1f}x"))
    row.append(_format(_get_median(ours, "large_us", "small_us"), "{:.2f}"))
    note = _describe(ours)
    if theirs:
        for field in ("small_us", "large_us"):
            own, other = _get_median(ours, field), _get_median(theirs, field)
            row.append(_format(own and other and own / other, "{:.2f}"))
        if their_note := _describe(theirs):
            note = f"{note} (baseline: {their_note})".strip()
    return [*row, note]


def render(lines: Sequence[Line]) -> str:
    """Return a table with the medians of each case, and the names of those that grow too fast."""
    rounds: dict[str, tuple[list[Line], list[Line]]] = {}
    for line in lines:
        rounds.setdefault(line["name"], ([], []))[line["is_baseline"]].append(line)
    head = ["feature", "sizes", "small, us", "large, us", "to plain", "growth"]
    if any(line["is_baseline"] for line in lines):
        head += ["small to baseline", "large to baseline"]
    rows = [[*head, ""], *(_build_row(*each) for each in rounds.values())]
    widths = [max(len(row[column]) for row in rows) for column in range(len(head))]
    table = [
        "  ".join([name.ljust(widths[0]), *map(str.rjust, cells, widths[1:]), note]).rstrip()
        for name, *cells, note in rows
    ]
    flagged = [name for name, (ours, _) in rounds.items() if is_worse_than_linear(ours)]
    return "\n".join([*table, "", f"Worse than linear: {', '.join(flagged) or 'none'}"])

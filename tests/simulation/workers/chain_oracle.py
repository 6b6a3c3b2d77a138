"""Computes the results of a chain from its whole input, without watermarks, for `chains`."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator
from typing import NamedTuple

from simulation.workers.chain_design import AGGREGATES, JOINS, Design, Stage

KEYS = ("k0", "k1", "k2", "k3")
END_GAP_MS = 100
"""The `end` of a table's window, and so its result, is this long before the next window starts."""
_GROUPS = dict(zip(KEYS, ("k1", "k2", "k1", "k0"), strict=True))


class Item(NamedTuple):
    """An input record or a result. Its event time counts from the start of the input."""

    at_ms: int
    key: str
    weight: int

    def __repr__(self) -> str:
        return f"{self.key}@{self.at_ms / 1000}={self.weight:#x}"


def regroup(key: str) -> str:
    """Return the key behind a `group_by()`. A sentinel keeps its key."""
    return _GROUPS.get(key, key)


def compute_results(design: Design, inputs: dict[str, list[Item]]) -> list[list[Item]]:
    """Return the results of each stage."""
    results, items = [], inputs["input"]
    for number, stage in enumerate(design.stages):
        if stage.link == "group_by":
            items = [each._replace(key=regroup(each.key)) for each in items]
        if stage.kind in JOINS:
            items = [*_join(stage, items, inputs[design.get_right_topic(number)])]
        else:
            items = sorted(items + inputs["input"] * stage.is_diamond)
            items = items if stage.kind == "sliding" else _add_up(stage, items)
        results.append(items)
    return results


def _add_up(stage: Stage, items: list[Item]) -> list[Item]:
    sums = Counter()
    for item in items:
        times_ms = [each.at_ms for each in items if each.key == item.key]
        for at_ms in _list_result_times(stage, item.at_ms, times_ms):
            sums[at_ms, item.key] += item.weight
    return [Item(*result, weight) for result, weight in sums.items()]


def _list_result_times(stage: Stage, at_ms: int, times_ms: list[int]) -> list[int]:
    """Return the event times of the results that include an item, given its key's sorted times."""
    size_ms, kind = stage.size_s * 1000, stage.kind.removesuffix("_aggregate")
    end_ms = (at_ms // size_ms + 1) * size_ms
    if kind == "session":
        for each in times_ms:
            at_ms = each if at_ms < each <= at_ms + size_ms else at_ms
        return [at_ms + size_ms]
    last_ms = end_ms - (END_GAP_MS if kind == stage.kind else 1)
    return {
        "tumbling": [last_ms],
        "hopping": [last_ms, last_ms + size_ms],
        "timers": [end_ms],
        "ttl": [max(each for each in times_ms if each < end_ms) + stage.ttl_s * 1000],
    }[kind]


def _join(stage: Stage, lefts: list[Item], rights: list[Item]) -> Iterator[Item]:
    first_ms, last_ms = (each * 1000 for each in stage.within_s)

    def is_match(left: Item, right: Item) -> bool:
        return left.key == right.key and first_ms <= right.at_ms - left.at_ms <= last_ms

    for left in lefts:
        matches = [each for each in rights if is_match(left, each)]
        for right in matches:
            yield Item(max(left.at_ms, right.at_ms), left.key, left.weight + right.weight)
        if not matches and stage.kind != "inner":
            yield left._replace(at_ms=left.at_ms + last_ms + 1)
    for right in rights if stage.kind == "outer" else ():
        if not any(is_match(each, right) for each in lefts):
            yield right._replace(at_ms=right.at_ms - first_ms + 1)


def find_wrong_totals(stage: Stage, reads: list[tuple[Item, int]]) -> Iterator[str]:
    """Check the totals of a sliding window, which include the items that were processed before."""
    seen = defaultdict(list)
    for item, total in reads:
        seen[item.key].append(item)
        window = range(item.at_ms - stage.size_s * 1000, item.at_ms + 1)
        if total != (expected := sum(e.weight for e in seen[item.key] if e.at_ms in window)):
            yield f"{item} read {total:#x} instead of {expected:#x}"


def compute_due_ms(stages: tuple[Stage, ...], at_ms: int, restart_ms: int) -> int:
    """Return the stream time by which the last of ``stages`` must emit a result of ``at_ms``.

    An old grace period counts only as far as the state of its deployment can reach. Each stage may
    need `END_GAP_MS` to pass the end of a window.
    """
    reach_ms = restart_ms + sum(2000 * each.size_s for each in stages)
    new_ms = _compute_delay_ms(stages, [each.graces_s[1] for each in stages])
    old_ms = _compute_delay_ms(stages, [max(each.graces_s) for each in stages])
    # A stored timer or session keeps its old due time, which the held watermark must then reach.
    stored = [e for e in stages[1:] if e.kind.startswith(("timers", "session", "left", "outer"))]
    old_ms += sum(1000 * (max(each.graces_s) - each.graces_s[1]) for each in stored)
    return max(at_ms + new_ms, min(at_ms, reach_ms) + old_ms) + len(stages) * END_GAP_MS


def _compute_delay_ms(stages: tuple[Stage, ...], graces_s: list[int]) -> int:
    """Return how far the results of the last stage may be behind the input's stream time.

    Grace periods run at the same time, so the longest counts. They add up only where the results
    of a callback or an outer join pass through a topic, whose watermark is that far behind. Behind
    an aggregate, that holds only for the part that the next grace period does not cover.
    """
    delay_s = topic_lag_s = callback_lag_s = 0
    for number, (stage, grace_s) in enumerate(zip(stages, graces_s, strict=True)):
        if stage.link != "direct":
            topic_lag_s = callback_lag_s
        if stage.kind not in ("sliding", "ttl"):
            delay_s = max(delay_s, topic_lag_s + grace_s)
        if stage.kind in AGGREGATES:
            later_s = [min(e.graces_s) * (e.kind != "ttl") for e in stages[number + 1 :]]
            callback_lag_s += max(0, grace_s - min(later_s, default=0))
        elif stage.kind not in ("sliding", "inner"):
            callback_lag_s = delay_s
        if stage.kind in JOINS:  # Its results always pass through a topic.
            topic_lag_s = callback_lag_s
    return delay_s * 1000

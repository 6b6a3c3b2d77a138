"""Draws the chain of stages that a seed of `chains` runs, and writes it as one line."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass, replace
from itertools import count
from random import Random

WINDOWS = ("tumbling", "hopping", "session")
AGGREGATES = tuple(f"{each}_aggregate" for each in WINDOWS)
JOINS = ("inner", "left", "outer")
KINDS = (*WINDOWS, "sliding", "timers", "ttl", *JOINS, *AGGREGATES)
LINKS = ("direct", "send", "group_by")
ENDINGS = ("sentinels", "idle", "bounded")
FEATURES = {
    "backlog": 0.4,  # All input of a deployment is written before its workers start.
    "disorder": 0.5,  # The input is out of order, within the grace periods of its readers.
    "whole_seconds": 0.5,  # Timestamps lie where windows and grace periods end.
    "late_topic": 0.7,
    "two_workers": 0.35,
    "small_capacities": 0.4,
    "kill": 0.15,
    "abort": 0.2,
    "rebalance": 0.15,
}
"""The share of the seeds that have each feature."""
NAMES = {*KINDS, *LINKS, *ENDINGS, *FEATURES, "idle_after", "time_order", "rolling"}
NAMES |= {"diamond", "shortened", "raised", "reads_back"}

_GRACES_S = (0, 0, 1, 2, 5, 9)
_STAGE = re.compile(r"(\w+)(\+input)? (\w+)\((\d+) grace=(\d+)(?:->(\d+))?\)")


@dataclass(frozen=True)
class Stage:
    """A stage, and the ``link`` that feeds it, which is "input" for the first stage."""

    link: str
    kind: str
    size_s: int
    graces_s: tuple[int, int]
    """The grace period before and after the restart. A TTL has none, and is that much longer."""
    is_diamond: bool = False
    """Whether the chain's input feeds this later stage too. For a join, it is the right side."""

    def __str__(self) -> str:
        graces = "->".join(map(str, dict.fromkeys(self.graces_s)))
        return f"{self.link}{'+input' * self.is_diamond} {self.kind}({self.size_s} grace={graces})"

    @property
    def within_s(self) -> tuple[int, int]:
        """The interval of a join."""
        return -(self.size_s // 2), self.size_s

    @property
    def ttl_s(self) -> int:
        return self.size_s + self.graces_s[0]


@dataclass(frozen=True)
class Design:
    stages: tuple[Stage, ...]
    declared: tuple[int, ...]
    """The numbers of the stages, from 0, in the order of their declaration."""
    partitions: int
    features: frozenset[str]

    def __str__(self) -> str:
        chain, order = " | ".join(map(str, self.stages)), "".join(map(str, self.declared))
        parts = [chain, f"declared={order}", f"partitions={self.partitions}"]
        return ", ".join(parts + sorted(self.features))

    @classmethod
    def parse(cls, text: str) -> Design:
        chain, declared, partitions, *features = text.split(", ")
        stages = tuple(
            Stage(link, kind, int(size), (int(old), int(new or old)), bool(diamond))
            for link, diamond, kind, size, old, new in _STAGE.findall(chain)
        )
        order = tuple(map(int, declared.removeprefix("declared=")))
        design = cls(stages, order, int(partitions.split("=")[1]), frozenset(features))
        is_complete = design.has(*ENDINGS) and sorted(order) == [*range(len(stages))]
        if design.names - NAMES or not is_complete:
            raise ValueError(f"not a design: {text}")
        return design

    @property
    def names(self) -> set[str]:
        names = {*self.features}
        for stage in self.stages:
            old, new = stage.graces_s
            flags = {"diamond": stage.is_diamond, "shortened": new < old, "raised": new > old}
            names |= {stage.kind, stage.link, *filter(flags.get, flags)}
        return names - {"input"}

    def has(self, *names: str) -> bool:
        return not self.names.isdisjoint(names)

    def get_right_topic(self, number: int) -> str:
        return "input" if self.stages[number].is_diamond else f"right{number}"

    def get_readers(self) -> dict[str, list[Stage]]:
        """Return each input topic, with the stages that get its records rather than results."""
        readers, is_passed_on = {"input": []}, True
        for number, stage in enumerate(self.stages):
            if is_reader := is_passed_on or stage.is_diamond:
                readers["input"].append(stage)
            if stage.kind in JOINS and not stage.is_diamond:
                readers[self.get_right_topic(number)] = [stage]
            is_passed_on = is_reader and stage.kind == "sliding"
        return readers

    def as_control(self) -> Design:
        """Return this chain declared in order, with grace periods that cover all earlier stages."""
        stages, covered_s = [], 0
        for stage in self.stages:
            grace_s = max(stage.graces_s) + covered_s
            stages.append(replace(stage, graces_s=(grace_s, grace_s)))
            covered_s = grace_s + (8 if self.has("idle") else 100)
        return replace(self, stages=tuple(stages), declared=tuple(sorted(self.declared)))


def draw_design(seed: int) -> Design:
    rng = Random(f"chain {seed}")
    [ending] = rng.choices(ENDINGS, (3, 1, 1))
    features = {ending, *(name for name, share in FEATURES.items() if rng.random() < share)}
    if ending == "idle" and rng.random() < 0.5:
        features.add("idle_after")
    # A bounded run does not advance time for a TTL.
    kinds = (*KINDS, *WINDOWS, "timers", "timers")
    kinds = [each for each in kinds if (each, ending) != ("ttl", "bounded")]
    stages, has_restart = [], rng.random() < 0.3
    graces_s = _GRACES_S if ending == "idle" else (*_GRACES_S, 60)
    for _ in range(rng.choice((2, 3))):
        kind, old_s, new_s = rng.choice(kinds), rng.choice(graces_s), rng.choice(graces_s)
        if not has_restart or kind == "ttl" or rng.random() < 0.2:
            new_s = old_s
        elif new_s > old_s and rng.random() < 0.6:
            old_s, new_s = new_s, old_s
        stage = Stage("input", kind, rng.choice((1, 2, 3, 5)), (old_s, new_s))
        stages.append(_draw_link(rng, stages, stage) if stages else stage)
    features |= {"time_order"} if rng.random() < 0.15 else set()
    declared = tuple(rng.sample(range(len(stages)), len(stages)))
    partitions = rng.randint(1, 3)
    if has_restart and "two_workers" in features and ending != "idle" and rng.random() < 0.7:
        features.add("rolling")  # For a while, the two workers have different grace periods.
    if rng.random() < 0.3:
        features.add("reads_back")  # A callback reads the window or timer that writes its table.
    return Design(tuple(stages), declared, partitions, frozenset(features))


def _draw_link(rng: Random, upstream: list[Stage], stage: Stage) -> Stage:
    needs_topic = stage.kind in JOINS + AGGREGATES or upstream[-1].kind in AGGREGATES
    [link] = rng.choices(LINKS, (0 if needs_topic else 3, 1, 1))
    if (link, stage.kind) == ("direct", "ttl"):
        # A callback reads a TTL table at the time at which it became due (state-ttl.md).
        grace_s = max(max(each.graces_s) for each in (*upstream, stage)) + 1
        stage = replace(stage, graces_s=(grace_s, grace_s))
    return replace(stage, link=link, is_diamond=rng.random() < 0.15)


def select_seeds(first: int, required: list[str], excluded: list[str]) -> Iterator[int]:
    """Yield the seeds whose designs have all ``required`` names, and no ``excluded`` name."""
    for seed in count(first):
        names = draw_design(seed).names
        if names.issuperset(required) and names.isdisjoint(excluded):
            yield seed

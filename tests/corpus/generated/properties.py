"""The two properties of generated programs: a release breaks nothing, and parts are isolated."""

from __future__ import annotations

import json
from dataclasses import dataclass, field, replace
from functools import partial

from corpus.catalogue import LAST
from corpus.generated.causes import has_cause
from corpus.generated.comparison import find_diagnostic_differences, find_differences
from corpus.generated.design import Design, draw_design
from corpus.generated.intended import explain_change, explain_dependence
from corpus.generated.traffic import BAD_USER
from corpus.runs import TREE
from onceflow.kafka.partitioner import partition_for

TIMINGS = (1, 2, 3)
"""Further seeds of the simulation's delays, with which a run is repeated after a difference."""


@dataclass
class Verdict:
    """What a seed has shown. Each dict maps the name of a difference to a text.

    Attributes:
        failures: The differences that violate the property.
        explained: The intended differences, with their reasons.
        by_chance: The differences in which the expected run itself varies with its timing, and
            the delays that occur only with some timings.
    """

    seed: int
    design: Design
    failures: dict = field(default_factory=dict)
    explained: dict = field(default_factory=dict)
    by_chance: dict = field(default_factory=dict)

    def __str__(self):
        failures = (f"{name}: {text!s:.300}" for name, text in self.failures.items())
        head = f"seed {self.seed} {'failed' if self.failures else 'passed'}"
        return "\n  ".join([head, *str(self.design).splitlines(), *failures])

    def judge(self, run_expected, run_found, compare, explain):
        """Add the differences between two runs, each of which is a function of its timing."""
        expected, found = run_expected(0), run_found(0)
        if expected.error:
            self.failures["error of the expected run"] = expected.error
            return
        if not expected.is_complete:
            self.explained["incomplete"] = "The expected run has not got to all of its results."
        differences = compare(expected, found)
        for name, text in [*differences.items()]:
            if reason := explain(name, text):
                self.explained[name] = reason
                del differences[name]
        for timing in TIMINGS:
            if differences:
                other = run_expected(timing)
                stable = compare(other, found).keys() - compare(expected, other).keys()
                if delays := {
                    each for each in stable & differences.keys() if each.endswith(":late")
                }:
                    # A result can narrowly miss the start of a hold-up, but a wait always shows.
                    stable -= delays - compare(other, run_found(timing)).keys()
                self.by_chance |= {e: differences.pop(e) for e in differences.keys() - stable}
        self.failures |= differences


def compare_release(runs, seed):
    """Run a program on the last release and on the working tree."""
    design = draw_design(seed)

    def compare(expected, found):
        results = find_differences(expected, found, lambda name, _: _is_lasting(design, name))
        return results | find_diagnostic_differences(expected, found, partial(has_cause, design))

    verdict = Verdict(seed, design)
    run_release, run_tree = (partial(runs.outcome, design, each) for each in (LAST, TREE))
    verdict.judge(run_release, run_tree, compare, partial(explain_change, design))
    return verdict


def check_isolation(runs, seed):
    """Hold up the first part of a program. What does not depend on it must not notice."""
    design = draw_design(seed)
    held, *others = design.parts
    run_held = partial(runs.outcome, design, TREE)
    verdict = Verdict(seed, design)

    def expect_as_if_alone(parts, is_compared, explain):
        alone = replace(design, parts=tuple(parts), hold_up=None)
        compare = partial(find_differences, is_compared=is_compared)
        verdict.judge(partial(runs.outcome, alone, TREE), run_held, compare, explain)

    expect_as_if_alone(
        others,
        lambda name, _: held.name not in name and _is_lasting(design, name),
        partial(explain_dependence, design),
    )
    if design.hold_up.kind == "bad key":
        expect_as_if_alone([held], partial(_is_beside_the_bad_key, design), lambda *_: None)
    return verdict


def _is_lasting(design, name):
    """Return False for state that is deleted at no particular time. Results show its effects."""
    sliding = [f"{each.name}-window" for each in design.parts if each.window == "sliding"]
    return not name.removesuffix("-changelog").endswith((*sliding, "-paired", "-finished"))


def _is_beside_the_bad_key(design, name, row):
    """Return whether a result is the failing agent's, but of another partition or key."""
    part, service = design.parts[0], design.hold_up.target
    is_main_agent = service.endswith("-service")
    if name != service and not (is_main_agent and name == f"{part.name}-results"):
        return False
    user = json.loads(row.value)["user"]
    if part.is_in_key_order and is_main_agent:
        return user != BAD_USER
    return all(
        partition_for(part.get_key(topic, user).encode(), design.partitions)
        != partition_for(part.get_key(topic, BAD_USER).encode(), design.partitions)
        for topic in (*part.inputs, "repartition")
    )

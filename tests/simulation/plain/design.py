"""Draws a seed's features, its input and the conditions under which it runs.

Each choice has its own random generator, so that leaving out a feature changes nothing else.
"""

from __future__ import annotations

import zlib
from random import Random
from typing import NamedTuple

from onceflow.kafka.partitioner import partition_for
from simulation.plain.conditions import ARRIVALS, STALL_S, Conditions
from simulation.plain.features import FEATURES
from simulation.plain.program import Program
from simulation.plain.verdict import Committed, Judge
from simulation.plain.windows import design as windows

ALL_FEATURES = FEATURES | windows.FEATURES
WINDOW_SHARE = 1 / 3
RECORDS = 36
_NAMES = "ann", "bob", "cyd", "dee", "eve"
_NUMBERS = 17, 18, 19, 20, 21
_ITEMS = "tea", "rum", "jam"


class Record(NamedTuple):
    """An input record. It is written ``at_s`` after the input begins, which is its event time."""

    id: int
    at_s: float
    topic: str
    partition: int
    key: str | None
    value: object

    @property
    def timestamp_s(self):
        return self.at_s

    @property
    def is_failing(self):
        return isinstance(self.value, dict) and self.value.get("quantity") == "many"


class Design(Conditions):
    """A run of a program that is compared with its run on dictionaries."""

    start_s = None
    """The input begins once the workers have started."""
    stall_s = STALL_S

    def build_program(self):
        program = Program(self.partitions)
        program.add_input("orders", "customer", weight=4)
        for name, feature in FEATURES.items():
            if name in self.features:
                feature.add(program, Random(f"{self.seed} {name} form"))
        return program

    def create_committed(self):
        return Committed()

    def create_judge(self, program, records, start_s):
        return Judge(program, records, start_s)

    def draw_records(self, program):
        """Return the input. No two records, and no record and callback, have the same time."""
        random = Random(f"{self.seed} records")
        inputs = program.inputs
        references = [name for name, each in inputs.items() if each.is_reference]
        topics = references * 2 + random.choices(
            [*inputs], [each.weight for each in inputs.values()], k=RECORDS
        )
        orders = [n for n, each in enumerate(topics[:-5], 1) if each == "orders"]
        failing = Random(f"{self.seed} failing").choice(orders)
        records, at_ms = [], 3
        for number, topic in enumerate(topics, 1):
            at_ms += random.choice((10, 20, 50, 100))
            order = _draw_order(random, number, _NUMBERS if program.has_numeric_keys else _NAMES)
            key = str(order[inputs[topic].keyed_by])
            partition = _place(inputs[topic].encode_key(key), inputs[topic])
            if program.has_keyless_record and number == orders[-1]:
                key, partition = None, random.randrange(self.partitions)
            if program.has_failing_record and number == failing:
                order["quantity"] = "many"
            value = number if topic in references else order
            records.append(Record(number, at_ms / 1000, topic, partition, key, value))
        return records


def draw_design(seed, *, has_windows=None, **changes):
    """Return the design of a seed, with ``changes`` in place of what it would draw.

    ``has_windows`` chooses between the two kinds of programs, as does a list of features.
    """
    random = Random(f"{seed} design")
    partitions = random.choice((1, 2, 2, 2, 2, 3, 3, 3))
    drawn = {
        "features": _draw_features(seed, random.choice((2, 3, 3, 4))),
        "partitions": partitions,
        "workers": min(partitions, random.choice((1, 2))),
        "arrival": random.choice(ARRIVALS),
        "has_faults": random.random() < 0.6,
    }
    if has_windows is None:
        has_windows = Random(f"{seed} windows").random() < WINDOW_SHARE
    if has_windows:
        drawn["features"] = windows.draw_features(seed)
    drawn |= changes
    kind = Design if drawn["features"][0] in FEATURES else windows.WindowDesign
    return kind(seed, **drawn)


def _draw_features(seed, count):
    """Draw by weight, in such a way that a new feature changes only the seeds that get it."""
    ranked = sorted(
        FEATURES, key=lambda name: Random(f"{seed} {name}").expovariate(FEATURES[name].weight)
    )
    groups = {}
    for name in [next(each for each in ranked if FEATURES[each].is_step), *ranked]:
        if len(groups) < count:
            groups.setdefault(FEATURES[name].group, name)
    return [name for name in FEATURES if name in groups.values()]


def _draw_order(random, number, customers):
    return {
        "id": number,
        "customer": random.choice(customers),
        "payee": random.choice(customers),
        "item": random.choice(_ITEMS),
        "quantity": "1",
        "cents": random.randrange(1, 90),
        "kind": random.choice(("purchase", "purchase", "return", "return", "checkout")),
        "wait": random.choice((0.001, 0.001, 0.01, 0.06)),
    }


def _place(key, topic):
    if topic.partitioner == "crc32":
        return zlib.crc32(key) % topic.partitions
    return partition_for(key, topic.partitions)

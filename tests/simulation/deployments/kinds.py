"""The kinds of code change, and the design that a seed draws from them."""

from __future__ import annotations

from dataclasses import dataclass, replace
from random import Random
from typing import NamedTuple

from simulation.deployments.program import COUNTERS, LIBRARIES, SHIFTS_S, Part

METHODS = ROLLING, STOP, DRAIN, REBUILD = (
    "rolling_restart",
    "stop_and_start",
    "drain_first",
    "rebuild",
)
"""The methods of a plan, from the cheapest to the most expensive."""


class Kind(NamedTuple):
    """A kind of change to a `Part`.

    Attributes:
        method_max: The most expensive method that a user would accept.
        before: What the part must have. A tuple stands for a choice.
        after: What the new code changes.
    """

    method_max: str
    before: dict
    after: dict


GROUPINGS, TABLES = ("app", "stream"), (*COUNTERS, "tumbling")
DIRECT = {"grouping": "", "has_key_order": False}
"""No internal topic lies between the input and the agent."""
PLAIN = {**DIRECT, "sink": ""}
OBJECTS = {"state": "object", "value_type": "class"}
DICTS = {"state": "object", "value_type": ""}
NOT_FAUST = tuple(each for each in LIBRARIES if each != "faust")
UNION = {"state": "object", "value_type": "union"}
ABSENT, PRESENT = {"is_present": False}, {"is_present": True}
RENAMED_AGENT, RENAMED_TABLE = {"agent": "post"}, {"table": "renamed"}
GROUPED = {"grouping": GROUPINGS, "has_key_order": False}
KEY_ORDER = {"has_key_order": True, "grouping": "", "state": ""}
OWN = {**DIRECT, "source": "own"}
TIMED, SHIFTED = ("tumbling", "aggregate"), tuple(f'"{each}"' for each in SHIFTS_S)

KINDS = {
    "logic changed": Kind(ROLLING, {"state": ("", "join", *COUNTERS)}, {"fee": 2}),
    "agent added": Kind(ROLLING, ABSENT | PLAIN | {"state": ""}, PRESENT),
    "table added": Kind(ROLLING, ABSENT | PLAIN | {"state": COUNTERS}, PRESENT),
    "agent removed": Kind(ROLLING, PLAIN | {"state": ""}, ABSENT),
    "table removed": Kind(ROLLING, PLAIN | {"state": COUNTERS}, ABSENT),
    "stateless agent renamed": Kind(ROLLING, DIRECT | {"state": ""}, RENAMED_AGENT),
    "agent with a table renamed": Kind(ROLLING, DIRECT | {"state": TABLES}, RENAMED_AGENT),
    "agent keeps its name": Kind(ROLLING, GROUPED, RENAMED_AGENT | {"pinned_agent": "book"}),
    "outbox sink added": Kind(ROLLING, {"sink": ""}, {"sink": "outbox"}),
    "two-phase sink added": Kind(ROLLING, {"sink": ""}, {"sink": "two_phase"}),
    "key order added": Kind(ROLLING, DIRECT | {"state": ("", "count")}, {"has_key_order": True}),
    "grace lengthened": Kind(ROLLING, {"state": "tumbling"}, {"closing": "grace=3"}),
    "grace shortened": Kind(ROLLING, {"state": "tumbling"}, {"closing": "grace=0"}),
    "expires replaced by grace": Kind(
        ROLLING, {"state": "tumbling", "closing": "expires=3"}, {"closing": "grace=1"}
    ),
    "session gap shortened": Kind(ROLLING, {"state": "session"}, {"gap_s": 0.25}),
    "timer duration changed": Kind(ROLLING, {"state": "timers"}, {"timer_s": (1, 5)}),
    "field added": Kind(ROLLING, OBJECTS, {"points": "default"}),
    "field removed": Kind(ROLLING, OBJECTS | {"points": "default"}, {"points": ""}),
    "class renamed": Kind(ROLLING, OBJECTS, {"class_name": "Wallet"}),
    "union member renamed": Kind(ROLLING, UNION, {"class_name": "Wallet"}),
    "value_type added": Kind(ROLLING, DICTS | {"library": NOT_FAUST}, {"value_type": "class"}),
    "error policy changed": Kind(ROLLING, {}, {"on_error": "stop"}),
    "event time changed, no windows": Kind(ROLLING, OWN | {"state": COUNTERS}, {"time": SHIFTED}),
    "event time spelt differently": Kind(
        ROLLING, OWN | {"state": TIMED, "time": '"at_s"'}, {"time": 'lambda each: each["at_s"]'}
    ),
    "input added": Kind(STOP, ABSENT | PLAIN | {"source": "own", "state": ""}, PRESENT),
    "input removed": Kind(STOP, PLAIN | {"source": "own", "state": ""}, ABSENT),
    "group_by() added, no table": Kind(STOP, DIRECT | {"state": ""}, {"grouping": GROUPINGS}),
    "field renamed with an alias": Kind(
        STOP, OBJECTS | {"library": ("pydantic", "msgspec")}, {"counter": "alias"}
    ),
    "field without a default removed": Kind(
        STOP, OBJECTS | {"points": "required", "is_replaced": True}, {"points": ""}
    ),
    "Faust model added": Kind(STOP, DICTS | {"library": "faust"}, {"value_type": "class"}),
    "union member added": Kind(STOP, UNION, {"has_premium": True}),
    "two-phase sink removed": Kind(DRAIN, {"sink": "two_phase"}, {"sink": ""}),
    "two-phase sink renamed": Kind(DRAIN, {"sink": "two_phase"}, {"sink_name": "books"}),
    "outbox sink removed": Kind(DRAIN, {"sink": "outbox"}, {"sink": ""}),
    "outbox sink renamed": Kind(DRAIN, {"sink": "outbox"}, {"sink_name": "books"}),
    "agent with an outbox removed": Kind(DRAIN, DIRECT | {"sink": "outbox", "state": ""}, ABSENT),
    "group_by() renamed": Kind(DRAIN, GROUPED, {"group_name": "holder"}),
    "group_by() removed, no table": Kind(DRAIN, GROUPED | {"state": ""}, {"grouping": ""}),
    "agent with group_by() renamed": Kind(DRAIN, {"grouping": "stream"}, RENAMED_AGENT),
    "agent with group_by() removed": Kind(DRAIN, GROUPED | {"state": "", "sink": ""}, ABSENT),
    "key-ordered agent renamed": Kind(DRAIN, KEY_ORDER | {"state": ("", "count")}, RENAMED_AGENT),
    "key-ordered agent removed": Kind(DRAIN, KEY_ORDER | {"sink": ""}, ABSENT),
    "key order removed": Kind(DRAIN, KEY_ORDER | {"state": ("", "count")}, DIRECT),
    "input needs more partitions": Kind(DRAIN, DIRECT | {"state": TABLES}, {"partitions": 4}),
    "join removed": Kind(DRAIN, {"state": "join"}, ABSENT),
    "join renamed": Kind(REBUILD, {"state": "join"}, RENAMED_TABLE),
    "group_by() added before a table": Kind(
        REBUILD, DIRECT | {"state": COUNTERS}, {"grouping": GROUPINGS}
    ),
    "group_by() removed before a table": Kind(REBUILD, GROUPED | {"state": COUNTERS}, DIRECT),
    "key of group_by() changed": Kind(
        REBUILD,
        GROUPED | {"state": COUNTERS},
        {"group_key": "region", "group_name": ("owner", "area")},
    ),
    "partition count changed": Kind(REBUILD, GROUPED | {"state": COUNTERS}, {"partitions": 4}),
    "table renamed": Kind(REBUILD, {"state": TABLES}, RENAMED_TABLE),
    "timers renamed": Kind(REBUILD, {"state": "timers"}, RENAMED_TABLE),
    "key type changed": Kind(
        REBUILD, DIRECT | {"source": "own", "state": COUNTERS}, {"key_type": "int"}
    ),
    "window size changed": Kind(REBUILD, {"state": "tumbling"}, {"size_s": 4}),
    "window step changed": Kind(
        REBUILD, {"state": "hopping", "size_s": 4, "step_s": 2}, {"step_s": 1}
    ),
    "window type changed": Kind(REBUILD, {"state": "tumbling"}, {"state": "hopping"}),
    "aggregate window changed": Kind(REBUILD, DIRECT | {"state": "aggregate"}, {"size_s": 4}),
    "kind of table changed": Kind(REBUILD, {"state": "count"}, {"state": "set"}),
    "field renamed": Kind(REBUILD, OBJECTS, {"counter": "total"}),
    "union member removed": Kind(REBUILD, UNION | {"has_premium": True}, {"has_premium": False}),
    "undeclared Faust model renamed": Kind(
        REBUILD, OBJECTS | {"library": "faust", "value_type": "default"}, {"class_name": "Wallet"}
    ),
    "field renamed in key order": Kind(
        REBUILD, OBJECTS | {"has_key_order": True}, {"counter": "total"}
    ),
    "field retyped": Kind(REBUILD, OBJECTS, {"counter": "list"}),
    "field added without a default": Kind(REBUILD, OBJECTS, {"points": "required"}),
    "event time changed": Kind(
        REBUILD, OWN | {"state": TIMED, "time": SHIFTED}, {"time": '"at_s"'}
    ),
    "select= removed": Kind(
        REBUILD, OWN | {"state": COUNTERS, "is_selective": True}, {"is_selective": False}
    ),
    "key of deduplicate() changed": Kind(
        REBUILD, OWN | {"state": ("", "count"), "unique": "id"}, {"unique": "cents"}
    ),
    "key index added": Kind(REBUILD, DIRECT | {"state": "indexed"}, {"has_key_index": True}),
}

_FREE_FEATURES = {
    "state": ("", *COUNTERS),
    "grouping": ("", "", "", *GROUPINGS),
    "has_key_order": (False,) * 5 + (True,),
    "sink": ("", "", "", "outbox", "two_phase"),
    "library": LIBRARIES,
    "is_replaced": (False, False, True),
    "clock": ("event", "wall"),
}
"""What a part may have if its changes do not say otherwise."""

_ATTEMPTS = 50


@dataclass(frozen=True)
class Design:
    """The code before and after a deployment, and the circumstances of that deployment.

    Attributes:
        on_stop: The setting. With "leave", partitions move between old and new code in a restart.
        trouble_s: For how long after `onceflow check` the agents are slow, or the sinks are down.
        careless_method: How the operator who reads no plan deploys.
    """

    kinds: list[str]
    old: list[Part]
    new: list[Part]
    is_strict: bool
    on_stop: str
    trouble_s: float
    careless_method: str

    @property
    def method_max(self) -> str:
        return max((KINDS[each].method_max for each in self.kinds), key=METHODS.index)

    @property
    def may_be_refused(self) -> bool:
        """Whether the careless method is too cheap, or a table is dropped, which needs consent."""
        drops_table = any(
            old.state and old.is_present and not new.is_present
            for old, new in zip(self.old, self.new, strict=True)
        )
        return drops_table or METHODS.index(self.method_max) > METHODS.index(self.careless_method)

    @property
    def tried_kinds(self) -> list[str]:
        """The kinds that alone are responsible for the plan's method and the control's fate.

        So any other change must be harmless. In a strict application, the control would already
        fail on a diagnostic, without any wrong result.
        """
        unsafe = [each for each in self.kinds if KINDS[each].method_max != ROLLING]
        return [] if self.is_strict or len(unsafe) > 1 else unsafe or self.kinds


def draw_design(seed: int, kinds: list[str] | None = None) -> Design:
    """Draw a design. Consecutive seeds take each kind in turn, and some add a second kind."""
    random = Random(f"deployments {seed}")
    names = list(KINDS)
    first = names.pop(seed % len(names))
    names = [each for each in names if _is_one_deployment(KINDS[first], KINDS[each])]
    second = [random.choice(names)] * (random.random() < 1 / 3)
    kinds = kinds or [first, *second]
    changes = [KINDS[each] for each in kinds]
    together = random.random() < 2 / 3 and _draw_part(random, "cards", changes)
    pairs = (
        [together]
        if together
        else [
            _draw_part(random, name, [each])
            for name, each in zip(("cards", "loans"), changes, strict=False)
        ]
    )
    if len(pairs) == 1 and random.random() < 1 / 4:
        pairs.append(_draw_part(random, "loans", []))
    old, new = map(list, zip(*pairs, strict=True))
    if needs_rescale(new):  # Co-partitioned topics grow together.
        new = [replace(each, partitions=4) for each in new]
    is_strict, on_stop = random.random() < 1 / 6, random.choice(("stay", "leave", "leave"))
    trouble_s = random.choice((0, 5, 5, 9))
    lost = {
        before.sink for before, after in zip(old, new, strict=True) if loses_sink(before, after)
    }
    if trouble_s and lost:  # The outage lasts longer than a stopping worker waits for its sink.
        trouble_s = 22 if "two_phase" in lost else 15
    return Design(kinds, old, new, is_strict, on_stop, trouble_s, random.choice((ROLLING, STOP)))


def _is_one_deployment(one: Kind, other: Kind) -> bool:
    """Return whether the plan of two changes needs no decision of the user; see the README."""
    for first, second in (one, other), (other, one):
        is_rescale = first is KINDS["input needs more partitions"]
        if (is_rescale or "gap_s" in first.after) and second.method_max == REBUILD:
            return False
        if is_rescale and second.before.get("state") in ("timers", "join", "session"):
            return False
        is_reshaped = {"closing", "size_s", "step_s"} & second.after.keys()
        if first is KINDS["event time changed"] and (
            is_reshaped or second is KINDS["window type changed"]
        ):
            return False
        if (first, second) in (
            (KINDS["table removed"], KINDS["table added"]),
            (KINDS["table renamed"], KINDS["kind of table changed"]),
        ):
            return False
    return True


def loses_sink(old: Part, new: Part) -> bool:
    is_kept = new.is_present and (old.sink, old.sink_name) == (new.sink, new.sink_name)
    return bool(old.sink) and not is_kept


def needs_rescale(parts: list[Part]) -> bool:
    return any(each.partitions == 4 and not each.grouping for each in parts)


def _draw_part(random: Random, name: str, changes: list[Kind]) -> tuple[Part, Part] | None:
    """Return a part before and after the changes, or None if they do not fit into one part."""
    if len(changes) == 2 and (_interferes(*changes) or _interferes(*reversed(changes))):
        return None
    for _ in range(_ATTEMPTS):
        before, after = _choose(random, _FREE_FEATURES), {}
        for each in changes:
            before |= _choose(random, each.before)
            after |= _choose(random, each.after)
        old = Part(name, **before)
        new = replace(old, **after)
        if old.is_valid and new.is_valid and all(_has(old, each.before) for each in changes):
            return old, new
    return None


def _interferes(one: Kind, other: Kind) -> bool:
    """Return whether one change would turn the other into a different kind of change."""
    changed = {*one.after}
    return "is_present" in changed or not changed.isdisjoint(other.before | other.after)


def _choose(random: Random, features: dict) -> dict:
    return {k: random.choice(v) if isinstance(v, tuple) else v for k, v in features.items()}


def _has(part: Part, features: dict) -> bool:
    return all(
        getattr(part, k) in (v if isinstance(v, tuple) else (v,)) for k, v in features.items()
    )

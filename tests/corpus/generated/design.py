"""Draws the design of a generated application: its parts, their features, and one hold-up.

Each choice is independent of the others, except where the manual rules out a combination.
"""

from __future__ import annotations

from dataclasses import dataclass, fields, replace
from random import Random

NAMES = ("orders", "mails", "clicks")

DATABASES = ("two_phase", "outbox")
OUTPUTS = ("send", "send", "topic", "agent", "function", "function", *DATABASES)
POLICIES = ("retry", "wait", "wait", "dead_letter")
CLIENTS = ("module", "task", "host", "agent", "lifespan")
FEATURES = {
    "route": ("group_by", "app.group_by", "send", "through", "deduplicate", "join"),
    "count": ("alone", "alone", "shared"),
    "window": ("tumbling", "hopping", "session", "sliding", "aggregate"),
    "timeout": ("timer", "ttl"),
    "reference": ("plain", "versioned", "global", "global", "rekeyed"),
    "call": ("inline", "after a write", "ahead", "batch", "ahead by key", "key order"),
    "neighbour": ("input", "reference", "own topic"),
}
"""The forms of each feature. A part has two or three features."""


@dataclass(frozen=True)
class Part:
    """Agents with their topics and tables, none of which another part uses.

    Attributes:
        route: How the records get from the input topic to the main agent.
        count: Whether the main agent has a table of totals alone, or shares it with a second one.
        reference: The kind of table that follows a second topic.
        reader: How the main agent reads that table. With ``view``, only a web view reads it.
        call: How the main agent calls a service.
        has_cache: Whether an ``ahead=`` function first looks up a table that its agent fills.
        neighbour: The topic of a further agent, which only calls a service.
        client: Where the clients of the services are created.
        has_reports: Whether the code that creates them also gives the tables to a report service.
        output: Where the main agent's results go; ``callback_output`` is for those of callbacks.
        traffic: Whether the input is live, waits at the first start, or arrives all at once.
    """

    name: str
    route: str | None = None
    count: str | None = None
    window: str | None = None
    timeout: str | None = None
    reference: str | None = None
    reader: str | None = None
    call: str | None = None
    has_cache: bool = False
    at_once: int | None = None
    call_option: str | None = None
    neighbour: str | None = None
    client: str = "module"
    has_reports: bool = False
    output: str = "send"
    callback_output: str = "send"
    on_error: str | None = None
    is_ordered: bool = False
    traffic: str = "live"

    def __str__(self):
        chosen = (each for each in fields(self)[1:] if getattr(self, each.name) != each.default)
        return f"{self.name}: " + ", ".join(f"{e.name}={getattr(self, e.name)}" for e in chosen)

    @property
    def is_ahead(self):
        return self.call in {"ahead", "batch", "ahead by key"}

    @property
    def is_in_key_order(self):
        """Whether the main agent runs concurrently, which some features rule out."""
        is_sequential = self.is_ordered or self.route == "deduplicate"
        return self.call == "key order" and not (is_sequential or self.reference == "versioned")

    @property
    def callbacks(self):
        """The features that have a callback."""
        has_window = self.window in {"tumbling", "hopping", "session"}
        return ["window"] * has_window + ["timeout"] * bool(self.timeout)

    @property
    def outputs(self):
        """Maps the name of each output to its form."""
        callbacks = {f"{self.name}-{each}s": self.callback_output for each in self.callbacks}
        return {f"{self.name}-results": self.output, **callbacks}

    @property
    def services(self):
        names = {"service": self.call, "neighbour": self.neighbour}
        return [f"{self.name}-{name}" for name, form in names.items() if form]

    @property
    def inputs(self):
        names = {
            "input": True,
            "replies": self.route == "join",
            "refunds": self.count == "shared",
            "reference": self.reference,
            "notes": self.neighbour == "own topic",
        }
        return [f"{self.name}-{name}" for name, is_used in names.items() if is_used]

    def get_key(self, topic, user):
        """Return the key of a user's records in a topic, which may need a repartition."""
        if topic.endswith("-input") and self.route in {"group_by", "app.group_by"}:
            return f"card-{user}"
        return (
            f"row-{user}" if topic.endswith("-reference") and self.reference == "rekeyed" else user
        )


@dataclass(frozen=True)
class HoldUp:
    """What holds up the first part until the recovery.

    Attributes:
        kind: ``lag``, ``silence`` or ``load`` for a topic; ``outage`` for a service or a sink;
            ``bad key`` for a service that fails for one key.
        target: The name of that topic, service or sink.
        has_retry_after: Whether a failure is a 429 with that header, instead of a lost connection.
        is_from_start: Whether it begins before the worker starts, or amid the traffic.
    """

    kind: str
    target: str
    has_retry_after: bool = False
    is_from_start: bool = True


@dataclass(frozen=True)
class Design:
    parts: tuple[Part, ...]
    hold_up: HoldUp | None
    partitions: int
    on_error: str

    def __str__(self):
        head = f"partitions={self.partitions}, on_error={self.on_error}, {self.hold_up}"
        return "\n".join([head, *map(str, self.parts)])


def draw_design(seed):
    rng = Random(f"design {seed}")
    parts = tuple(_draw_part(name, rng) for name in NAMES[: rng.choice((2, 2, 2, 3))])
    hold_up = _draw_hold_up(parts[0], rng)
    return Design(parts, hold_up, rng.choice((1, 2, 2, 3)), rng.choice(POLICIES))


def _draw_part(name, rng):
    features = rng.sample([*FEATURES, "call", "window"], rng.choice((2, 3, 3)))
    part = Part(
        name,
        **{each: rng.choice(FEATURES[each]) for each in features},
        reader=rng.choice(("agent", "after", "view")),
        has_cache=rng.random() < 0.5,
        at_once=rng.choice((None, 1, 2, 10)),
        call_option=rng.choice((None, None, "transient", "rate_limit")),
        client=rng.choice(CLIENTS),
        has_reports=rng.random() < 0.5,
        output=rng.choice(OUTPUTS),
        callback_output=rng.choice(OUTPUTS),
        on_error=rng.choice((None, None, *POLICIES)),
        is_ordered=rng.random() < 0.25,
        traffic=rng.choice(("live", "live", "backlog", "burst")),
    )
    return _drop_unused_choices(_follow_the_manual(part, rng))


def _follow_the_manual(part, rng):
    """Replace the combinations that are rejected, or whose results are undefined."""
    if (part.is_ahead or part.call == "key order") and part.route in {"group_by", "through"}:
        part = replace(part, route="app.group_by")
    if part.call == "key order":
        part = replace(part, window=None, timeout=None, is_ordered=False)
    if part.reference == "versioned" and part.reader == "agent":
        part = replace(part, reader="after")
    if part.reference == "global" and part.reader == "after":
        part = replace(part, reader=rng.choice(("after", "agent")))
    if part.reference == "rekeyed":
        part = replace(part, is_ordered=True)
    if part.neighbour == "reference" and not part.reference:
        part = replace(part, neighbour="own topic")
    return part


def _drop_unused_choices(part):
    is_used = {
        "reader": part.reference,
        "has_cache": part.call in {"ahead", "ahead by key"},
        "at_once": part.is_ahead,
        "call_option": part.is_ahead or (part.call and part.call_option == "transient"),
        "client": part.services,
        "has_reports": part.services and part.client in {"task", "lifespan"},
        "callback_output": part.callbacks,
    }
    return replace(part, **{name: getattr(Part, name) for name in is_used if not is_used[name]})


def _draw_hold_up(part, rng):
    sinks = [name for name, form in part.outputs.items() if form in {"function", *DATABASES}]
    targets = {
        "lag": part.inputs,
        "silence": part.inputs,
        "load": [f"{part.name}-reference"] * bool(part.reference),
        "outage": part.services + sinks,
        "bad key": part.services,
    }
    kinds = ("lag", "silence", "load", *["outage"] * 3, *["bad key"] * 2)
    kind = rng.choice([each for each in kinds if targets[each]])
    target = rng.choice(targets[kind])
    has_retry_after = rng.random() < 0.5 and kind in {"outage", "bad key"}
    is_database = part.outputs.get(target) in DATABASES  # A worker needs them all for its start.
    is_from_start = kind != "outage" or (rng.random() < 0.5 and not is_database)
    return HoldUp(kind, target, has_retry_after and not is_database, is_from_start)

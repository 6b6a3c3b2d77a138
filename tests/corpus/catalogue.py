"""The releases, and the registry of the programs that run on them.

Every release imports this module and the programs, so their imports must exist in all releases.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from enum import StrEnum
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import NamedTuple

RELEASES = ("0.1.0", "0.1.1", "0.1.2", "0.1.3", "0.2.0", "0.3.0", "0.4.0", "0.5.0", "0.6.0")
"""Oldest first. The working tree continues from the data of each."""
LAST = RELEASES[-1]
"""The release whose programs keep their results, and to which a rollback is supported."""

T0_S = 1_767_225_600
"""2026-01-01T00:00:00Z, from which the programs count their timestamps."""

USERS = ("ann", "bob", "zoë")


class Input(NamedTuple):
    """An input record. It is given as bytes, so that it is the same for every release."""

    topic: str
    key: bytes | None
    value: bytes | None
    timestamp_s: float
    headers: dict[str, bytes] | None = None


class Program(NamedTuple):
    """A user program.

    Attributes:
        declare: Declares topics, tables and agents on an app, and returns the input.
        since: The first release that supports the program. It may be the next one.
        has_failures: Whether the program is meant to produce dead letters.
        module: The name of the module that defines the program.
    """

    declare: Callable[..., list[Input]]
    since: str
    has_failures: bool
    module: str

    @property
    def releases(self):
        return RELEASES[RELEASES.index(self.since) :] if self.since in RELEASES else ()


_PROGRAMS: dict[str, Program] = {}


class Workload(NamedTuple):
    """The input of a progress program, and what the program achieves with it.

    Attributes:
        backlogs: The records of each backlog are fed together, when the previous one is processed.
        milestones: Maps a description to a function that says in the end whether it was reached.
    """

    backlogs: list[list[Input]]
    milestones: dict[str, Callable[[], bool]]


class Deployment(StrEnum):
    """A way to run a progress program."""

    NEW = "new"
    FAUST = "faust"
    """As a new ``faust.App``, of which only the broker URL has changed."""


class ProgressProgram(NamedTuple):
    """A user program whose milestones are compared. Its output may depend on timing."""

    declare: Callable[..., Workload]
    deployments: tuple[Deployment, ...]
    module: str


_PROGRESS_PROGRAMS: dict[str, ProgressProgram] = {}


def program(since=RELEASES[0], *, variants=None, has_failures=False):
    """Register a function as a program, or as one program for each of its variants.

    ``variants`` maps a name to the arguments that the function gets after the app.
    """

    def register(function):
        for name, declare in _expand(function, variants):
            _PROGRAMS[name] = Program(declare, since, has_failures, function.__module__)
        return function

    return register


def progress_program(*, variants=None, deployments=tuple(Deployment)):
    """Like `program`, for a function that returns a `Workload`.

    ``deployments`` are those in which the working tree must reach all milestones.
    """

    def register(function):
        for name, declare in _expand(function, variants):
            _PROGRESS_PROGRAMS[name] = ProgressProgram(declare, deployments, function.__module__)
        return function

    return register


def _expand(function, variants):
    named = {f"{function.__name__}.{name}": given for name, given in (variants or {}).items()}
    for name, arguments in (named or {function.__name__: ()}).items():
        assert name not in _PROGRAMS | _PROGRESS_PROGRAMS, f"two programs are named {name}"
        yield name, partial(_declare, function, arguments)


def _declare(function, arguments, app):
    return function(app, *arguments)


def programs():
    """All programs by name."""
    for path in sorted(Path(__file__).with_name("programs").glob("*.py")):
        import_module(f"corpus.programs.{path.stem}")
    return _PROGRAMS


def progress_programs():
    """All progress programs by name."""
    programs()
    return _PROGRESS_PROGRAMS


def record(topic, key, value, at_s=0, headers=None):
    """An input with a text key and a JSON value, ``at_s`` seconds after `T0_S`."""
    encoded = None if value is None else json.dumps(value).encode()
    return Input(topic, key.encode(), encoded, T0_S + at_s, headers)


def orders(count=6, step_s=1):
    """Records of the topic ``orders``, whose keys are `USERS` in turn."""
    return [
        record("orders", user, {"n": n, "user": user, "cents": 100 + n}, n * step_s)
        for n in range(count)
        for user in [USERS[n % len(USERS)]]
    ]


def shown(value):
    """The `repr` of a value, without addresses, and with pydantic's UTC shown as Python's."""
    return re.sub(r" at 0x\w+", "", repr(value)).replace("TzInfo(0)", "datetime.timezone.utc")


def json_topic(app, name, **options):
    """Declare a topic with text keys and JSON values."""
    return app.topic(name, key_type=str, value_serializer="json", **options)

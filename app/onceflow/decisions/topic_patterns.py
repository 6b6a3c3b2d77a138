"""The topics of ``app.topic(pattern=...)``, and the rules that need only their names."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable
from typing import Final
from zlib import crc32

from onceflow.ids import LATE_SUFFIX, LEADER_SUFFIX, PATTERN_SUFFIX, POSITIONS_SUFFIX

_GENERATED_SUFFIXES: Final = (LEADER_SUFFIX, PATTERN_SUFFIX, POSITIONS_SUFFIX, "-repartition")
_SUFFIXES_AFTER_ID: Final = re.compile(
    r".*-(changelog|outbox|pairs|rows|questions|answers|\d+-backlog|dead-letter(-replayed)?"
    r"|onceflow-\w+)"
)
"""The endings of internal topics that users' topics may have too."""


class MatchedTopics(list[str]):
    """The topics that a pattern reads now. All copies of its `Topic` share this list.

    The list is never empty: while nothing matches, it has the *placeholder*, an empty internal
    topic. The rest of the engine therefore sees an ordinary list of topics.
    """

    def __init__(self, regex: re.Pattern[str], placeholder: str) -> None:
        super().__init__([placeholder])
        self.regex, self.placeholder = regex, placeholder
        self._registered = [placeholder]
        self._registrations: list[Callable[[str], object]] = []

    def add_registration(self, register: Callable[[str], object]) -> None:
        for name in self._registered:
            register(name)
        self._registrations.append(register)

    def register(self, name: str) -> None:
        """Give a topic the options of the pattern. Raise `ConfigError` if it has other ones."""
        if name not in self._registered:
            for register in self._registrations:
                register(name)
            self._registered.append(name)


def for_each_topic(topics: Iterable[str], register: Callable[[str], object]) -> None:
    """Call ``register`` once for each topic. For a pattern, that includes its future topics."""
    if isinstance(topics, MatchedTopics):
        topics.add_registration(register)
    else:
        for name in topics:
            register(name)


def format_placeholder_name(app_id: str, regex: re.Pattern[str], partitions: int | None) -> str:
    identity = f"{regex.pattern} {regex.flags} {partitions or 0}"
    return f"{app_id}-{crc32(identity.encode()):08x}{PATTERN_SUFFIX}"


def matches_any(patterns: Iterable[tuple[str, int]] | None, name: str) -> bool:
    """Return whether a topic matches one of the stored patterns, each with its flags."""
    return any(re.match(text, name, flags) for text, flags in patterns or ())


def find_app_ids(topics: Iterable[str]) -> set[str]:
    """Return the onceflow applications that have run on a cluster with these topics."""
    return {e.removesuffix(POSITIONS_SUFFIX) for e in topics if e.endswith(POSITIONS_SUFFIX)}


def is_late_topic(name: str, app_ids: Collection[str]) -> bool:
    """Return whether a topic has the name of an application's default late topic."""
    return name.endswith(LATE_SUFFIX) and name.removesuffix(LATE_SUFFIX) in app_ids


def is_internal_topic(name: str, app_ids: Collection[str]) -> bool:
    """Return whether a topic belongs to Kafka, or is an internal topic of an application."""
    if name.startswith("__") or name.endswith(_GENERATED_SUFFIXES):
        return True
    return bool(_SUFFIXES_AFTER_ID.fullmatch(name)) and any(
        name.startswith(f"{each}-") for each in app_ids
    )

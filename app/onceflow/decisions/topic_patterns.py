"""The topics of ``app.topic(pattern=...)``, and the rules that need no request to Kafka."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable
from typing import Final
from zlib import crc32

from msgspec import Struct

from onceflow.ids import (
    LATE_SUFFIX,
    LEADER_SUFFIX,
    PATTERN_REPARTITION_SUFFIX,
    PATTERN_SUFFIX,
    POSITIONS_SUFFIX,
)

_RESERVED_SUFFIXES: Final = (
    LEADER_SUFFIX,
    PATTERN_SUFFIX,
    PATTERN_REPARTITION_SUFFIX,
    POSITIONS_SUFFIX,
)
_RESERVED_AFTER_ID: Final = re.compile(r"(.*)-(?:dead-letter(?:-replayed)?|onceflow-\w+)")
_INTERNAL_SUFFIX: Final = re.compile(
    r".*-(?:(changelog|repartition|outbox|pairs|rows|questions|answers)|\d+-(backlog))"
)
"""The endings of internal topics that users' topics may have too."""


class _Registrations:
    """Calls each function once for each topic, whichever is added first."""

    def __init__(self, placeholder: str) -> None:
        self._topics = [placeholder]
        self._functions: list[Callable[[str], object]] = []

    def add_function(self, register: Callable[[str], object]) -> None:
        for name in self._topics:
            register(name)
        self._functions.append(register)

    def add_topic(self, name: str) -> None:
        if name not in self._topics:
            for register in self._functions:
                register(name)
            self._topics.append(name)

    def has_affected(self, name: str) -> bool:
        return bool(self._functions) and name in self._topics


class MatchedTopics(list[str]):
    """The topics that a pattern reads now. All copies of its `Topic` share this list.

    The list is never empty: while nothing matches, it has the *placeholder*, an empty internal
    topic. The rest of the engine therefore sees an ordinary list of topics.

    Attributes:
        forwarded: The topics that are read through `repartition_topic`, which takes their place in
            this list. It is None until a topic needs that.
    """

    def __init__(self, regex: re.Pattern[str], placeholder: str) -> None:
        super().__init__([placeholder])
        self.regex, self.placeholder = regex, placeholder
        self.repartition_topic = (
            placeholder.removesuffix(PATTERN_SUFFIX) + PATTERN_REPARTITION_SUFFIX
        )
        self.forwarded: MatchedTopics | None = None
        self.options, self.readers = _Registrations(placeholder), _Registrations(placeholder)

    @property
    def inputs(self) -> list[str]:
        """The matching topics that are read, directly or not."""
        return sorted({*self, *(self.forwarded or ())} - {self.placeholder, self.repartition_topic})

    def register(self, name: str, *, is_forwarded: bool = False) -> None:
        """Give a topic the options of the pattern. Raise `ConfigError` if it has other ones."""
        self.options.add_topic(name)
        if not is_forwarded:
            self.readers.add_topic(name)


def for_each_topic(
    topics: Iterable[str], register: Callable[[str], object], *, is_reader: bool = False
) -> None:
    """Call ``register`` once for each topic. For a pattern, that includes its future topics.

    ``is_reader`` leaves out the topics whose records an agent gets only through a repartition.
    """
    if isinstance(topics, MatchedTopics):
        (topics.readers if is_reader else topics.options).add_function(register)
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


def is_reserved_topic(name: str, app_ids: Collection[str]) -> bool:
    """Return whether a topic belongs to Kafka, or has a name that every application keeps."""
    if name.startswith("__") or name.endswith(_RESERVED_SUFFIXES):
        return True
    found = _RESERVED_AFTER_ID.fullmatch(name)
    return found is not None and found[1] in app_ids


def find_internal_suffix(name: str) -> str:
    """Return the last word of a name that an internal topic may have, or else ""."""
    found = _INTERNAL_SUFFIX.fullmatch(name)
    return found[1] or found[2] if found else ""


def list_possible_owners(name: str, app_ids: Collection[str]) -> list[str]:
    """Return the applications that may have an internal topic of this name."""
    if not (suffix := find_internal_suffix(name)):
        return []
    stem = name.removesuffix(f"-{suffix}")
    owners = [each for each in app_ids if stem.startswith(f"{each}-")]
    # The name of a repartition topic may lack the id, as in Faust.
    return [*app_ids] if suffix == "repartition" and not owners else owners


class ReadProgress(Struct, frozen=True):
    """How far one worker had got with a topic when that was deleted.

    Attributes:
        partitions: The number, committed offset and last known end of each partition that it had.
    """

    topic: str
    topic_id: str
    partition_count: int
    partitions: tuple[tuple[int, int, int], ...]


def name_loss(topic: str, topic_id: str) -> str:
    """Return the subject that accepts the loss of a topic, but not that of its next namesake."""
    return f"{topic}@{crc32(topic_id.encode()):08x}"


def describe_loss(reports: Collection[ReadProgress]) -> str:
    """Say what a deleted topic may have lost, or return "" if it was processed to its end."""
    unread, unwatched = list[str](), list[str]()
    for number in range(max((each.partition_count for each in reports), default=0)):
        looks = [(at, end) for each in reports for n, at, end in each.partitions if n == number]
        if not looks:
            unwatched.append(str(number))
            continue
        offset, end = map(max, zip(*looks, strict=True))
        if offset < end:
            unread.append(f"{offset} to {end - 1} of partition {number}")
    if unread:
        return f"the topic disappeared before the offsets {', '.join(unread)} were processed"
    if reports and not unwatched:
        return ""
    part = f"partition {', '.join(unwatched)}" if reports else "it"
    return (
        f"the topic disappeared while no worker was reading {part}, or that worker stopped before "
        "it could report. So the topic may have had unprocessed records"
    )

"""Versions of a key's value: which one was valid at a time, and which rows hold them.

A version is valid from its own time until that of the next one. The latest has no end, and is in
the *head* of its key. The others are sorted by their ends, and are in *leaves*. A leaf takes the
versions that end up to a moment, and is deleted as a whole when that moment is older than the time
that is kept. So old versions are deleted by time alone, also those of keys that never change again.

The head has the ends of the key's leaves. If there are many, nodes above the leaves have them. So
a change writes the head and one short leaf, and a look into the past of a busy key reads a few
rows, however many versions there are. Versions may come in any order.

Times are whole milliseconds since 1970.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final, NamedTuple, TypeAlias

from onceflow.decisions.event_time.grace_period import NOTHING_LATE, LateBounds
from onceflow.errors import ConfigError

ENTRIES_MAX: Final = 32
"""Versions in a leaf, or ends in a node. More are slower to write, fewer make more rows."""

BYTES_MAX: Final = 64_000
"""Largest size of a leaf with several versions. A larger version is soon alone in its leaf: with
others it might exceed the size limit of a record."""

LEAF: Final = 0
GRAVE: Final = -1
"""Levels of rows: nodes stand above leaves. A grave stands for the head of a deleted key."""


@dataclass(frozen=True, slots=True)
class History:
    """How long a version is kept after the next one has replaced it."""

    grace_ms: int

    def __post_init__(self) -> None:
        if self.grace_ms <= 0:
            raise ConfigError(
                f"a history of {self.grace_ms / 1000} s would retain no versions. Set history= to "
                "how far back in time values are looked up."
            )

    def due_ms(self, end_s: float) -> int:
        """Return the clock at which a row can be deleted whose last version ended then."""
        return round(end_s * 1000) + self.grace_ms

    def bounds(self, clock_ms: int | None) -> LateBounds:
        """Return which rows can be deleted at a clock; none if the clock is unknown."""
        if clock_ms is None:
            return NOTHING_LATE
        kept_from_ms = clock_ms - self.grace_ms
        return LateBounds(kept_from_ms / 1000, (kept_from_ms + 1) / 1000)

    def leaf_end_ms(self, end_ms: int, clock_ms: int | None) -> int:
        """Return the end of a new leaf whose first version ends at ``end_ms``.

        So the leaf is deleted later than that version could be, by an eighth of its time at most.
        """
        stays_ms = self.grace_ms + max(0, end_ms - (end_ms if clock_ms is None else clock_ms))
        step_ms = max(1, 1 << stays_ms.bit_length() >> 4)
        return end_ms - end_ms % step_ms + step_ms


class Version(NamedTuple):
    """The value of a key from a time on; ``row`` is None if the key was deleted then."""

    since_ms: int
    row: bytes | None


NOTHING: Final = Version(0, None)


class Place(NamedTuple):
    """Names a row of a key: the time up to which its versions end, and its level."""

    end_ms: int
    level: int


@dataclass(slots=True)
class Node:
    """The content of a row other than the head.

    Attributes:
        ends_ms: the ends of its versions, or of the nodes below it; ascending.
        versions: in the order of their ends; none in a node above leaves.
    """

    ends_ms: list[int] = field(default_factory=list[int])
    versions: list[Version] = field(default_factory=list[Version])

    def is_full(self) -> bool:
        """Return whether the node has to be split."""
        count = len(self.ends_ms)
        if count > ENTRIES_MAX:
            return True
        size_bytes = sum([len(row) for _, row in self.versions if row is not None])
        return count > 1 and size_bytes > BYTES_MAX

    def split(self, at: int) -> Node:
        """Remove and return the earlier part: all but the last entry if that (``at``) is new."""
        cut = at if at == len(self.ends_ms) - 1 else len(self.ends_ms) // 2
        earlier = Node(self.ends_ms[:cut], self.versions[:cut])
        del self.ends_ms[:cut], self.versions[:cut]
        return earlier


@dataclass(slots=True)
class Head:
    """The row from which all others of a key are found.

    Attributes:
        latest: the version with the largest time.
        levels: ends of the leaves, then of the nodes above them, each ascending. Those of a higher
            level are earlier.
    """

    latest: Version
    levels: list[list[int]] = field(default_factory=lambda: [[]])

    def forget(self, before_ms: int) -> None:
        """Remove the rows that ended before a time: they are deleted."""
        for ends in reversed(self.levels):
            del ends[: bisect_left(ends, before_ms)]
            if ends:
                return

    def is_over(self, kept_from_ms: int) -> bool:
        """Return whether the key is deleted, and its earlier versions are too old to be kept."""
        return self.latest.row is None and self.last_end_ms() <= kept_from_ms

    def last_end_ms(self) -> int:
        """Return when the last row of the key ends."""
        return max([self.latest.since_ms, *[ends[-1] for ends in self.levels if ends]])


Read: TypeAlias = "Callable[[Place], Node | None]"
"""Returns a row of a key; None if it does not exist, or no longer."""


def version_at(head: Head | None, at_ms: int, kept_from_ms: float, read: Read) -> Version | None:
    """Return the version that was valid at a time, with no row if there was no value.

    Args:
        head: of the key; None if it has none.
        at_ms: the time.
        kept_from_ms: for earlier times only a version that is still valid is known.
        read: returns other rows.

    Returns:
        None if it is not known any more.
    """
    if head is not None and head.latest.since_ms <= at_ms:
        return head.latest
    if at_ms < kept_from_ms:
        return None
    found = None if head is None else _ending_from(head, at_ms + 1, read)
    return NOTHING if found is None or found[1].since_ms > at_ms else found[1]


def _ending_from(head: Head, end_ms: int, read: Read) -> tuple[int, Version] | None:
    """Return the first version that ends at a time or later, after its end."""
    for level in reversed(range(len(head.levels))):
        found = _ending_below(level, head.levels[level], end_ms, read)
        if found is not None:
            return found
    return None


def _ending_below(
    level: int, ends_ms: list[int], end_ms: int, read: Read
) -> tuple[int, Version] | None:
    for each in ends_ms[bisect_left(ends_ms, end_ms) :]:
        node = read(Place(each, level))
        if node is None:
            continue
        if level > LEAF:
            found = _ending_below(level - 1, node.ends_ms, end_ms, read)
            if found is not None:
                return found
        elif node.ends_ms[-1] >= end_ms:
            at = bisect_left(node.ends_ms, end_ms)
            return node.ends_ms[at], node.versions[at]
    return None


@dataclass(frozen=True, slots=True)
class Changes:
    """Writes versions into the rows of a key."""

    history: History
    clock_ms: int | None
    read: Read
    write: Callable[[Place, Node], None]

    def add(self, head: Head | None, version: Version) -> Head:
        """Add a version, in place of one with the same time; return the head, which is changed."""
        if head is None:
            head = Head(version)
        elif version.since_ms >= head.latest.since_ms:
            if version.since_ms > head.latest.since_ms:
                self._put(head, version.since_ms, head.latest)
            head.latest = version
        else:
            self._add_before_latest(head, version)
        if head.latest.row is None:
            end_ms = self.history.leaf_end_ms(head.last_end_ms(), self.clock_ms)
            self.write(Place(end_ms, GRAVE), Node())
        return head

    def _add_before_latest(self, head: Head, version: Version) -> None:
        at_ms = version.since_ms
        found = _ending_from(head, at_ms + 1, self.read)
        if found is None:
            self._put(head, head.latest.since_ms, version)
            return
        end_ms, present = found
        if present.since_ms > at_ms:
            self._put(head, present.since_ms, version)
            return
        self._put(head, end_ms, version)
        if present.since_ms < at_ms:
            self._put(head, at_ms, present)

    def _put(self, head: Head, end_ms: int, version: Version) -> None:
        """Store a version with this end, in place of the one that has it."""
        levels = head.levels
        for level in reversed(range(len(levels))):
            if levels[level] and end_ms <= levels[level][-1]:
                self._put_below(level, levels[level], end_ms, version)
                break
        else:
            levels[LEAF].append(self.history.leaf_end_ms(end_ms, self.clock_ms))
            self._put_below(LEAF, levels[LEAF], end_ms, version)
        for level, ends_ms in enumerate(levels):
            if len(ends_ms) > ENTRIES_MAX:
                earlier = Node(ends_ms).split(0)
                self.write(Place(earlier.ends_ms[-1], level + 1), earlier)
                if level + 1 == len(levels):
                    levels.append([])
                levels[level + 1].append(earlier.ends_ms[-1])

    def _put_below(self, level: int, ends_ms: list[int], end_ms: int, version: Version) -> None:
        """Put a version into one of several rows; if that has to be split, there is one more."""
        which = bisect_left(ends_ms, end_ms)
        place = Place(ends_ms[which], level)
        node = self.read(place) or Node()
        at = bisect_left(node.ends_ms, end_ms)
        if level > LEAF:
            if at == len(node.ends_ms):  # It was deleted, and is made again for a late version.
                node.ends_ms.append(place.end_ms)
            below = len(node.ends_ms)
            self._put_below(level - 1, node.ends_ms, end_ms, version)
            if len(node.ends_ms) == below > 1:
                return
        elif node.ends_ms[at : at + 1] == [end_ms]:
            node.versions[at] = version
        else:
            node.ends_ms.insert(at, end_ms)
            node.versions.insert(at, version)
        if node.is_full():
            earlier = node.split(at)
            self.write(Place(earlier.ends_ms[-1], level), earlier)
            ends_ms.insert(which, earlier.ends_ms[-1])
        self.write(place, node)

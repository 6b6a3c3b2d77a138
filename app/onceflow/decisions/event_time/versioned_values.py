"""Stores the versions of a key's value, and looks up the version at a given time.

A version is valid from its own timestamp until the timestamp of the next version, which is its
*end time*. Each key has a tree of versions. The root of the tree, called the *head*, holds the
latest version, which has no end time. The older versions are sorted by their end times, and stored
in *leaves*.

Each leaf has an end time too, and none of its versions ends later. The whole leaf is deleted once
its end time is older than the retention period. So old versions expire by time alone, even for keys
that never change again.

The head lists the end times of the key's leaves. If there are many leaves, inner nodes list them
instead. With this layout, a change writes only the head and one short leaf. A historical lookup
reads only a few rows, even if the key has many versions. Versions may arrive in any order.

Times are whole milliseconds since 1970.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from onceflow.decisions.event_time.window_closing_rules import NOTHING_LATE, LatenessCutoffs
from onceflow.errors import ConfigError

ENTRIES_MAX: Final = 32
"""The maximum number of entries in one node of the tree that stores a key's historical values.

A higher limit slows writes, and a lower limit needs more rows.
"""

BYTES_MAX: Final = 64_000
"""The maximum total size of the values in one leaf of a version tree.

A version tree stores the historical values of one key. Each leaf is written as one Kafka
record, so it must stay below Kafka's record size limit. A leaf that exceeds ``BYTES_MAX``
is split, unless it holds only one value.
"""

LEAF: Final = 0
TOMBSTONE_LEVEL: Final = -1
"""The level number of the tree node that marks a key as deleted.

The versions of each key are stored in a tree, whose leaves have level 0. Deleting the key
writes an empty node with this special level. When that node expires, the root of the tree
is removed, unless the key has newer versions.
"""


@dataclass(frozen=True, slots=True)
class HistoryRetention:
    """How long a table keeps a key's old value after a newer value has replaced it."""

    grace_ms: int

    def __post_init__(self) -> None:
        if self.grace_ms <= 0:
            raise ConfigError(
                f"a history of {self.grace_ms / 1000} s would retain no versions. Set history= to "
                "how far back in time values are looked up."
            )

    def due_ms(self, end_s: float) -> int:
        """Return the watermark at which a stored row of a key's old values can be deleted.

        A row holds several old values, which expire together. ``end_s`` is the row's end time:
        every value in the row was replaced at or before that time.
        """
        return round(end_s * 1000) + self.grace_ms

    def bounds(self, watermark_ms: int | None) -> LatenessCutoffs:
        """Return the cutoff time of the history at the given watermark.

        An old value has expired if a newer value replaced it before the cutoff. If
        ``watermark_ms`` is None, nothing has expired.
        """
        if watermark_ms is None:
            return NOTHING_LATE
        retained_from_ms = watermark_ms - self.grace_ms
        return LatenessCutoffs(retained_from_ms / 1000, (retained_from_ms + 1) / 1000)

    def choose_new_leaf_end_ms(self, end_ms: int, watermark_ms: int | None) -> int:
        """Choose the end time of a new leaf in the tree that stores a key's historical values.

        Every value in a leaf was replaced no later than the leaf's end time. All values of a
        leaf expire together.

        ``end_ms`` is the time at which the new leaf's first value was replaced. The result is
        ``end_ms`` rounded up, so that the leaf can also hold values that are replaced slightly
        later. Rounding delays the first value's expiry by at most an eighth of its remaining
        retention time.
        """
        stays_ms = self.grace_ms + max(
            0, end_ms - (end_ms if watermark_ms is None else watermark_ms)
        )
        step_ms = max(1, 1 << stays_ms.bit_length() >> 4)
        # Round up, so that values that are replaced later can share the leaf.
        return end_ms - end_ms % step_ms + step_ms


class ValueVersion(NamedTuple):
    """One version of a key's value, which is valid from ``since_ms`` until the next version.

    ``row`` is the encoded value. It is None if the key was deleted at ``since_ms``.
    """

    since_ms: int
    row: bytes | None


NO_VERSION: Final = ValueVersion(0, None)


class VersionNodeAddress(NamedTuple):
    """Identifies a node in the tree that stores the historical values (versions) of one key.

    Attributes:
        end_ms: the node holds versions that end at or before this time.
        level: the node's height in the tree. Leaves have level 0.
    """

    end_ms: int
    level: int


@dataclass(slots=True)
class VersionNode:
    """A leaf or inner node of the tree that stores the historical values (versions) of one key.

    Attributes:
        ends_ms: the end time of each version or child node, ascending. A version ends when the next
            version replaces it.
        versions: the versions, ordered by end time. The list is empty in an inner node.
    """

    ends_ms: list[int] = field(default_factory=list[int])
    versions: list[ValueVersion] = field(default_factory=list[ValueVersion])

    def is_full(self) -> bool:
        """Return whether the node has to be split."""
        count = len(self.ends_ms)
        if count > ENTRIES_MAX:
            return True
        size_bytes = sum([len(row) for _, row in self.versions if row is not None])
        return count > 1 and size_bytes > BYTES_MAX

    def split(self, at: int) -> VersionNode:
        """Move the earlier entries of this node to a new node, and return the new node.

        ``at`` is the index of the entry that was just written. If that entry is the last one,
        all other entries move, so that writes in time order leave full nodes behind. Otherwise
        the first half moves.
        """
        cut = at if at == len(self.ends_ms) - 1 else len(self.ends_ms) // 2
        earlier = VersionNode(self.ends_ms[:cut], self.versions[:cut])
        del self.ends_ms[:cut], self.versions[:cut]
        return earlier


@dataclass(slots=True)
class VersionTreeHead:
    """The root of the tree that stores the current and historical values (versions) of one key.

    The root can have children at several levels. It points directly to the leaves with recent
    versions, and reaches older versions through inner nodes.

    Attributes:
        latest: the version with the newest timestamp.
        levels: the end times of the root's children, in one ascending list per level.
            ``levels[0]`` lists leaves, and the further lists hold inner nodes. Higher levels
            hold older versions.
    """

    latest: ValueVersion
    levels: list[list[int]] = field(default_factory=lambda: [[]])

    def drop_expired_nodes(self, before_ms: int) -> None:
        """Remove the root's references to tree nodes that end before ``before_ms``.

        These nodes have expired, and are already deleted from the store.
        """
        for ends in reversed(self.levels):
            del ends[: bisect_left(ends, before_ms)]
            if ends:
                return

    def is_expired(self, retained_from_ms: int) -> bool:
        """Return whether the key is deleted, and none of its history needs to be kept.

        ``retained_from_ms`` is the start of the period for which historical values are kept.
        """
        return self.latest.row is None and self.get_latest_end_time_ms() <= retained_from_ms

    def get_latest_end_time_ms(self) -> int:
        """Return a time after which none of this key's versions began or ended.

        This is the newest version's timestamp or the highest end time of a node, whichever is
        later.
        """
        return max([self.latest.since_ms, *[ends[-1] for ends in self.levels if ends]])


type NodeReader = "Callable[[VersionNodeAddress], VersionNode | None]"
"""A function that reads one node from the tree of a key's historical values.

It returns None if the node is missing or has expired.
"""


def find_version_at(
    head: VersionTreeHead | None, at_ms: int, retained_from_ms: float, read: NodeReader
) -> ValueVersion | None:
    """Return the version of a key's value that was valid at time ``at_ms``.

    Args:
        head: the root of the key's version tree; None if nothing is stored for the key.
        at_ms: the time to look up.
        retained_from_ms: the start of the retained history. For earlier times, only the latest
            version can be found.
        read: reads the other nodes of the tree.

    Returns:
        The version, or None if the history for that time has expired. If the key had no value at
        that time, the version's ``row`` is None.
    """
    if head is not None and head.latest.since_ms <= at_ms:
        return head.latest
    if at_ms < retained_from_ms:
        return None
    found = None if head is None else _find_first_version_ending_from(head, at_ms + 1, read)
    return NO_VERSION if found is None or found[1].since_ms > at_ms else found[1]


def _find_first_version_ending_from(
    head: VersionTreeHead, end_ms: int, read: NodeReader
) -> tuple[int, ValueVersion] | None:
    """Find the oldest version of a key's value that was replaced at or after ``end_ms``.

    Return ``(time of the replacement, version)``, or None if there is no such version.
    """
    for level in reversed(range(len(head.levels))):
        found = _find_version_in_subtrees(level, head.levels[level], end_ms, read)
        if found is not None:
            return found
    return None


def _find_version_in_subtrees(
    level: int, ends_ms: list[int], end_ms: int, read: NodeReader
) -> tuple[int, ValueVersion] | None:
    for each in ends_ms[bisect_left(ends_ms, end_ms) :]:
        node = read(VersionNodeAddress(each, level))
        if node is None:
            continue
        if level > LEAF:
            found = _find_version_in_subtrees(level - 1, node.ends_ms, end_ms, read)
            if found is not None:
                return found
        elif node.ends_ms[-1] >= end_ms:
            at = bisect_left(node.ends_ms, end_ms)
            return node.ends_ms[at], node.versions[at]
    return None


@dataclass(frozen=True, slots=True)
class VersionTreeWriter:
    """Inserts values into the tree that stores the history (versions) of one key."""

    history: HistoryRetention
    watermark_ms: int | None
    read: NodeReader
    write: Callable[[VersionNodeAddress, VersionNode], None]

    def add(self, head: VersionTreeHead | None, version: ValueVersion) -> VersionTreeHead:
        """Add a value to a key's history, and return the updated root of the key's tree.

        ``head`` is the current root, or None if the key has no history yet. If the history already
        has a version with the same timestamp, ``version`` replaces it.
        """
        if head is None:
            head = VersionTreeHead(version)
        elif version.since_ms >= head.latest.since_ms:
            if version.since_ms > head.latest.since_ms:
                self._store_version(head, version.since_ms, head.latest)
            head.latest = version
        else:
            self._add_out_of_order_version(head, version)
        if head.latest.row is None:
            end_ms = self.history.choose_new_leaf_end_ms(
                head.get_latest_end_time_ms(), self.watermark_ms
            )
            self.write(VersionNodeAddress(end_ms, TOMBSTONE_LEVEL), VersionNode())
        return head

    def _add_out_of_order_version(self, head: VersionTreeHead, version: ValueVersion) -> None:
        at_ms = version.since_ms
        found = _find_first_version_ending_from(head, at_ms + 1, self.read)
        if found is None:
            self._store_version(head, head.latest.since_ms, version)
            return
        end_ms, present = found
        if present.since_ms > at_ms:
            self._store_version(head, present.since_ms, version)
            return
        self._store_version(head, end_ms, version)
        if present.since_ms < at_ms:
            self._store_version(head, at_ms, present)

    def _store_version(self, head: VersionTreeHead, end_ms: int, version: ValueVersion) -> None:
        """Store a historical version of the key's value. The version was valid until ``end_ms``.

        A stored version with the same end time is overwritten.
        """
        levels = head.levels
        for level in reversed(range(len(levels))):
            if levels[level] and end_ms <= levels[level][-1]:
                self._store_in_subtree(level, levels[level], end_ms, version)
                break
        else:
            levels[LEAF].append(self.history.choose_new_leaf_end_ms(end_ms, self.watermark_ms))
            self._store_in_subtree(LEAF, levels[LEAF], end_ms, version)
        for level, ends_ms in enumerate(levels):
            if len(ends_ms) > ENTRIES_MAX:
                earlier = VersionNode(ends_ms).split(0)
                self.write(VersionNodeAddress(earlier.ends_ms[-1], level + 1), earlier)
                if level + 1 == len(levels):
                    levels.append([])
                levels[level + 1].append(earlier.ends_ms[-1])

    def _store_in_subtree(
        self, level: int, ends_ms: list[int], end_ms: int, version: ValueVersion
    ) -> None:
        """Store a historical version of the key's value in the subtree that covers its end time.

        A key's historical versions form a tree that is sorted by end time. Each call descends from
        a parent node to one child. If that child becomes too large, it is split, and the new
        child's end time is inserted into ``ends_ms``.

        Args:
            level: the level of the parent's children.
            ends_ms: the end times of the parent's children.
            end_ms: the time at which ``version`` ends.
            version: the version to store.
        """
        child_index = bisect_left(ends_ms, end_ms)
        address = VersionNodeAddress(ends_ms[child_index], level)
        node = self.read(address) or VersionNode()
        at = bisect_left(node.ends_ms, end_ms)
        if level > LEAF:
            if at == len(node.ends_ms):  # It had expired; a late version recreates it.
                node.ends_ms.append(address.end_ms)
            child_count = len(node.ends_ms)
            self._store_in_subtree(level - 1, node.ends_ms, end_ms, version)
            if len(node.ends_ms) == child_count > 1:
                return
        elif node.ends_ms[at : at + 1] == [end_ms]:
            node.versions[at] = version
        else:
            node.ends_ms.insert(at, end_ms)
            node.versions.insert(at, version)
        if node.is_full():
            earlier = node.split(at)
            self.write(VersionNodeAddress(earlier.ends_ms[-1], level), earlier)
            ends_ms.insert(child_index, earlier.ends_ms[-1])
        self.write(address, node)

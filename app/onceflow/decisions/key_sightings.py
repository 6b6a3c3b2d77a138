"""Finds a key that two partitions use, from bounded memory.

A *sighting* says that a partition number has used a key. It holds a digest instead of the key, so
that it has a fixed size, and can be published without the data of records.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from hashlib import blake2b
from itertools import starmap
from struct import Struct
from typing import Final, NamedTuple, Protocol

REMEMBERED_KEYS_MIN: Final = 50_000
"""How many of the last distinct keys are remembered at least. Twice as many take about 12 MB."""

PUBLISHED_KEYS_MAX: Final = 512
"""How many of its last new keys a worker publishes. They take 11 kB."""

NO_ORIGIN: Final = 0
"""The origin of a sighting that excuses no other."""

_SIGHTING: Final = Struct(">8sQ")
"""The stored format: the key's digest, and the partition number above the 32 bits of the origin."""

_ORIGIN_BITS: Final = 32
_ORIGIN_MASK: Final = (1 << _ORIGIN_BITS) - 1


class SplitKey(NamedTuple):
    """The evidence that two partitions use one key. ``key`` is None if only its digest is known."""

    key: bytes | None
    partitions: tuple[int, int]


class KeySightings:
    """Remembers the partition of each key that this process has recently used.

    Evidence always involves such a key. What others have published proves nothing by itself,
    because the program may have been corrected since.

    Two sightings with the same *origin*, a 32-bit hash of what has chosen their partitions, never
    conflict. Such a key has only moved, for example because partitions were added.

    Attributes:
        layout: Identifies how keys are partitioned. Sightings of other layouts prove nothing.
        split: The first evidence, if there is any.
        has_news: Whether the result of `pack` has changed since `mark_published`.
    """

    def __init__(self, layout: str) -> None:
        self.layout = layout
        self.split: SplitKey | None = None
        self.has_news = False
        self._recent: dict[bytes, int] = {}
        self._older: dict[bytes, int] = {}
        self._foreign: dict[bytes, list[int]] = {}
        self._accepted = deque[tuple[bytes, int]](maxlen=PUBLISHED_KEYS_MAX)
        self._pending: dict[bytes, int] = {}
        """The new sightings since the last `accept`."""
        self._is_pending_published = False

    def add(self, key: bytes, number: int, origin: int) -> None:
        """Note that the partition ``number`` uses ``key``."""
        digest = blake2b(key, digest_size=8).digest()
        place = number << _ORIGIN_BITS | origin
        known = self._recent.get(digest)
        if known == place or self.split is not None:
            return
        if known is None and (known := self._older.get(digest)) is None:
            self._pending[digest] = place
            self.has_news = True
        elif _is_conflict(known, place):
            self._set_split(key, digest, known, place)
        for other in self._foreign.get(digest, ()):
            if _is_conflict(place, other):
                self._set_split(key, digest, place if known is None else known, other)
        if len(self._recent) >= REMEMBERED_KEYS_MIN:
            self._older = self._recent
            self._recent = {}
        self._recent[digest] = place

    def has_conflict(self, key: bytes, number: int, origin: int) -> bool:
        """Return whether `add` would find that another partition uses ``key``."""
        digest = blake2b(key, digest_size=8).digest()
        place = number << _ORIGIN_BITS | origin
        known = self._recent.get(digest, self._older.get(digest, place))
        return any(_is_conflict(place, each) for each in (known, *self._foreign.get(digest, ())))

    def set_foreign(self, packs: Iterable[bytes]) -> None:
        """Compare with what other processes have published, now and in later calls of `add`."""
        self._foreign = {}
        for digest, other in _SIGHTING.iter_unpack(b"".join(packs)):
            self._foreign.setdefault(digest, []).append(other)
            known = self._recent.get(digest, self._older.get(digest))
            if known is not None and _is_conflict(known, other):
                self._set_split(None, digest, known, other)

    def inherit(self, packed: bytes) -> None:
        """Go on publishing the sightings of a record that this process is about to replace."""
        self._accepted = deque(
            [*_SIGHTING.iter_unpack(packed), *self._accepted], PUBLISHED_KEYS_MAX
        )

    def _set_split(self, key: bytes | None, digest: bytes, own: int, other: int) -> None:
        """Withdraw the sightings that will not be committed, and publish one that was."""
        if self.split is None:
            self.split = SplitKey(key, (own >> _ORIGIN_BITS, other >> _ORIGIN_BITS))
            self.has_news = self._is_pending_published or digest not in self._pending
            if digest not in self._pending:
                self._accepted.append((digest, own))
            self._pending.clear()

    def pack(self) -> bytes:
        """Return the last new sightings, for `set_foreign`."""
        sightings = [*self._accepted, *self._pending.items()][-PUBLISHED_KEYS_MAX:]
        return b"".join(starmap(_SIGHTING.pack, sightings))

    def mark_published(self) -> None:
        self.has_news = False
        self._is_pending_published = bool(self._pending)

    def accept(self) -> None:
        """Note that the transaction with the pending sightings may commit."""
        self._accepted += self._pending.items()
        self._pending.clear()
        self._is_pending_published = False


class KeyWatch(Protocol):
    """Watches the keys of one sink, topic or table."""

    @property
    def has_keys(self) -> bool:
        """Whether there are keys that `collect` has not returned yet."""
        ...

    def collect(self) -> KeySightings:
        """Return the sightings, including those of the transaction that is about to commit."""
        ...

    def report(self, split: SplitKey) -> None: ...


def _is_conflict(one: int, other: int) -> bool:
    has_moved = one & _ORIGIN_MASK == other & _ORIGIN_MASK != NO_ORIGIN
    return one >> _ORIGIN_BITS != other >> _ORIGIN_BITS and not has_moved

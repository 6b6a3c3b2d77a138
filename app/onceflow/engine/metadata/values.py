"""The types of those metadata keys and values that `decisions` does not define."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Mapping
from typing import NamedTuple

from msgspec import UNSET, Struct, UnsetType

from onceflow.decisions.dataflow import Access
from onceflow.decisions.upgrade.cutover import WindowClosingProgress
from onceflow.ids import Incarnation, Partition


class WorkerRecord(NamedTuple):
    """What a worker publishes in its claims; see `WorkerEndpoint`.

    ``revision`` shows the worker's release; see `stored_facts`.
    """

    incarnation: str
    url: str
    web_url: str
    tables: tuple[str, ...] | None = None
    revision: int = 2


class StoredRelease(NamedTuple):
    """The release under whose rules an application last ran, and whether that was only assumed."""

    release: str
    is_assumption: bool


class Hold(Struct, frozen=True):
    """Asks the workers to begin no epoch for ``length_ms``, from the Unix time ``start_ms`` on."""

    start_ms: int
    length_ms: int


class PublishedSightings(Struct, frozen=True):
    """The packed `KeySightings` of one worker at the Unix time ``at_ms``."""

    incarnation: str
    layout: str
    at_ms: int
    sightings: bytes


class SinkKey(NamedTuple):
    """Identifies a two-phase sink or an outbox sink."""

    name: str
    is_outbox: bool


class DeadLetterRange(NamedTuple):
    """The offsets from ``first`` to ``last`` in one partition of a version's dead-letter queue."""

    version: str
    queue_id: str
    number: int
    first: int
    last: int


class DeadLetterBitmap(NamedTuple):
    """The dead-lettered offsets in one block of an outbox partition."""

    topic_id: str
    bits: int


class KeyFormatRecord(NamedTuple):
    """The form of the keys under which an application's state is partitioned and stored.

    Attributes:
        is_quoted: Whether typed keys, such as UUIDs, are written with JSON quotes.
        is_inherited: Whether keys behind ``group_by()`` are converted to the source's type.
    """

    is_quoted: bool
    is_inherited: bool


class EncodingRecord(Struct, frozen=True):
    """The `StoredFacts` that the `KeyFormatRecord` has no room for. This is a stored format."""

    has_unconverted_entries: bool = False
    has_ids_without_private_fields: bool = False
    may_have_quoted_topics: bool = False


class KeyRanges(Struct, frozen=True):
    """The offsets of a partition whose idempotency keys are shared; see `key_ranges`.

    Attributes:
        bounds: The first offset of each range and the one after its last, in ascending order.
    """

    topic_id: str
    bounds: tuple[int, ...] = ()

    @property
    def is_open(self) -> bool:
        """Whether the last range has no end, so that future records get shared keys."""
        return len(self.bounds) % 2 == 1

    def is_shared(self, offset: int) -> bool:
        return bisect_right(self.bounds, max(0, offset)) % 2 == 1

    def share_from(self, offset: int) -> KeyRanges:
        below = KeyRanges(self.topic_id, tuple(each for each in self.bounds if each < offset))
        return below if below.is_open else below.switch_at(offset)

    def switch_at(self, offset: int) -> KeyRanges:
        """Return the ranges in which the other kind of key begins at the end offset."""
        if self.bounds and self.bounds[-1] >= offset:
            return KeyRanges(self.topic_id, self.bounds[:-1])
        return KeyRanges(self.topic_id, (*self.bounds, offset))


class KeyScope(Struct, frozen=True, omit_defaults=True):
    """The names from which an agent's idempotency keys derive; see `key_scopes`.

    Attributes:
        topics: The agent's input, by which it is recognized under another name.
        candidates: The removed agents of which it may be one. With any, the scope is undecided.
    """

    app: str
    agent: str
    topics: tuple[str, ...] = ()
    candidates: tuple[str, ...] = ()

    @property
    def names(self) -> tuple[str, str]:
        return self.app, self.agent


class WorkerUpgradeReport(NamedTuple):
    """One worker's report of its progress in a blue/green upgrade.

    Fields:
        incarnation: The id of the worker instance.
        number: The sequence number of the role that the worker has adopted (`UpgradeRole.number`).
        is_done: Whether the worker has completed the work that this role requires.
        between: The topics through which the application sends records only to itself.
        closed: Maps each table to how far its windows are closed.
        waiting: The tables that stay behind the other version because of `UpgradeRole.unsettled`.
            None if the worker disregards that field.
    """

    incarnation: str
    number: int
    is_done: bool
    between: tuple[str, ...] = ()
    closed: Mapping[str, WindowClosingProgress] = {}
    waiting: tuple[str, ...] | None = None


class AppVersionInfo(NamedTuple):
    """Describes an application version for the other version in a blue/green upgrade.

    A worker publishes the description whenever it takes ownership of partitions.

    Fields:
        after: The application id of the version that this version replaces, or "" if there is no
            predecessor.
        sends: The topics to which this version's code sends.
        renamed: Maps this version's renamed tables and agents to their names in the predecessor.
    """

    after: str = ""
    sends: frozenset[str] = frozenset()
    renamed: Mapping[str, str] = {}


class PatternTopic(Struct, frozen=True):
    """A topic that matches a pattern.

    Attributes:
        joined_ms: When the topic joined, or 0 if that was at the application's first start.
        is_output: Whether the topic is never read, because a version of the application writes it.
        is_forwarded: Whether the topic is repartitioned. That outlasts any change of the partition
            counts, so that no record overtakes those in the repartition topic.
    """

    topic_id: str
    joined_ms: int = 0
    is_output: bool = False
    is_forwarded: bool | UnsetType = UNSET


class StateCorrection(Struct, frozen=True):
    """Describes the last time that an operator manually changed a table entry.

    Attributes:
        key: The entry's key in the state store.
        at_ms: The Unix time of the change.
        role_number: The application's count of blue/green role changes (`UpgradeRole.number`) at
            the time of the change.
    """

    key: bytes
    at_ms: int
    role_number: int = 0


class Fingerprint(NamedTuple):
    """A record's Kafka timestamp, and a hash of its key and value if a dead letter holds them."""

    timestamp_ms: int
    digest: str = ""


class DeadLetterLocation(Struct, frozen=True, array_like=True):
    """A reference to a dead-letter record and its original, without the record's content.

    Attributes:
        version: The id of the application version whose dead-letter queue holds the record.
        queue_id: The topic id of that queue.
        place: The record's partition number and offset in that queue.
        source, offset: The partition and offset of the original input record.
        agents: The agents that failed on the record, by their names in ``version``.
        is_shadow: Whether the agents failed while the version was in shadow mode.
        was_replayed: Whether the record has been replayed from the queue. Only CLI commands set
            this field.
        replayed_ms: The Unix time of that replay. It is 0 if 0.5.0 or earlier has stored this item.
        original: Identifies the original if its topic is recreated. It is stored only if known.
    """

    version: str
    queue_id: str
    place: tuple[int, int]
    source: Partition
    offset: int
    agents: tuple[str, ...]
    is_shadow: bool = False
    was_replayed: bool = False
    replayed_ms: int = 0
    original: Fingerprint | None = None


class SinkBaseline(Struct, frozen=True):
    """The record of a sink's baseline. This is a stored format.

    Fields:
        scope: The scope of the rows. It is empty if a reset has requested a new baseline.
        role: The `UpgradeRole.number` at that time. It is the offset in an outbox sink's row.
        rows: The ids of a two-phase sink's marker rows, oldest first. Any one of them suffices.
    """

    scope: str = ""
    role: int = 0
    rows: tuple[Incarnation, ...] = ()


class StartRejection(Struct, omit_defaults=True):
    """The setting ``topic_partitions`` of a rejected worker, and the counts of its topics.

    ``refused`` is the worker's incarnation, if an error about misplaced keys has stopped it.
    """

    default_count: int
    internal: dict[str, int]
    inputs: dict[str, int]
    refused: str = ""


class IdleNotice(NamedTuple):
    """Says that a worker has no records, and no entry that is due at the watermark ``due_ms``."""

    incarnation: str
    due_ms: int


class PartitionAccess(NamedTuple):
    """Says that records of ``topic`` use the same partition number of a table or topic."""

    topic: str
    access: Access
    target: str

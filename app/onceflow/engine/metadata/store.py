"""Reads metadata records by kind, and collects those that a worker's transactions must write."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import orjson

from onceflow.decisions.commit.offset_metadata_codec import OffsetBackupRecord
from onceflow.engine.metadata.records import (
    Kind,
    MetadataRecord,
    decode_backup_value,
    encode_backup_record,
)
from onceflow.ids import Partition

if TYPE_CHECKING:
    from onceflow.kafka.records import RecordRun


@dataclass(frozen=True)
class MetadataRecords:
    """An immutable snapshot of an offset backup topic. Iteration yields its serialized records."""

    _stored: Mapping[Partition, OffsetBackupRecord] = field(
        default_factory=dict[Partition, OffsetBackupRecord], hash=False
    )

    __contains__ = None  # Iteration would make every key look absent. Use `get`.

    def __len__(self) -> int:
        return len(self._stored)

    def __iter__(self) -> Iterator[MetadataRecord]:
        return (encode_backup_record(*each) for each in self._stored.items())

    def __or__(self, other: MetadataRecords) -> MetadataRecords:
        return MetadataRecords({**self._stored, **other._stored})

    def get[K, V](self, kind: Kind[K, V], key: K = None) -> V | None:
        """Return the value of a key, or None. A kind with a single record needs no key."""
        stored = self._stored.get(kind.encode_key(key))
        return None if stored is None else kind.values.decode(stored)

    def scan[K, V](self, kind: Kind[K, V]) -> dict[K, V]:
        """Return all keys and values of a kind, in the order of their last writes."""
        return {
            kind.keys.decode(key.topic[len(kind.prefix) :], key.number): kind.values.decode(at)
            for key, at in self._stored.items()
            if kind.has_key(key)
        }

    def select(self, *kinds: Kind[Any, Any]) -> MetadataRecords:
        """Return the snapshot with only these kinds."""
        stored = self._stored.items()
        return MetadataRecords(
            {key: at for kind in kinds for key, at in stored if kind.has_key(key)}
        )

    def with_records(self, records: Iterable[tuple[bytes | None, bytes | None]]) -> MetadataRecords:
        """Return the snapshot after these keys and values have been written."""
        stored = dict(self._stored)
        _apply_records(stored, records)
        return MetadataRecords(stored)

    def with_runs(self, runs: Iterable[RecordRun]) -> MetadataRecords:
        """Return the snapshot after these records have been read from the topic."""
        stored = dict(self._stored)
        for run in runs:
            _apply_records(stored, zip(run.keys, run.values, strict=True), run.partition.topic)
        return MetadataRecords(stored)


NO_METADATA = MetadataRecords()


def _apply_records(
    stored: dict[Partition, OffsetBackupRecord],
    records: Iterable[tuple[bytes | None, bytes | None]],
    own_topic: str = "",
) -> None:
    for key, value in records:
        # A reset of an earlier release may have taken the topic itself for an input.
        if key is not None and (partition := Partition(*orjson.loads(key))).topic != own_topic:
            stored.pop(partition, None)  # The latest record comes last.
            if value is not None:
                stored[partition] = decode_backup_value(value)


class MetadataStore:
    """A worker's view of its application's metadata. `OffsetBackup` connects it to Kafka.

    Reads show the ``snapshot`` of the last read from Kafka, and never an uncommitted write. The
    transaction thread collects the writes, so their containers are replaced instead of changed.
    """

    def __init__(self) -> None:
        self.snapshot = NO_METADATA
        self._puts: Mapping[bytes, MetadataRecord] = {}
        self._for_claim: tuple[MetadataRecord, ...] = ()
        self._for_attempt: Mapping[bytes, MetadataRecord] = {}
        self._uncommitted: Mapping[bytes, MetadataRecord] = {}
        self._committed: Mapping[bytes, MetadataRecord] = {}

    def get[K, V](self, kind: Kind[K, V], key: K = None) -> V | None:
        return self.snapshot.get(kind, key)

    def scan[K, V](self, kind: Kind[K, V]) -> dict[K, V]:
        return self.snapshot.scan(kind)

    def put[K, V](self, kind: Kind[K, V], key: K, value: V | None) -> None:
        """Write a value in this transaction, and in later ones until one commits. None deletes."""
        record = kind.encode(key, value)
        self._puts = {**self._puts, record.key: record}

    def withdraw[K, V](self, kind: Kind[K, V], key: K) -> None:
        """Stop writing the value of an earlier `put`, because another worker may own the key."""
        withdrawn = kind.encode(key, None).key
        self._puts = {each: record for each, record in self._puts.items() if each != withdrawn}

    def has_put[K, V](self, kind: Kind[K, V], key: K) -> bool:
        """Return whether this worker has called `put` for the key."""
        return kind.encode(key, None).key in self._puts

    def put_once[K, V](self, kind: Kind[K, V], key: K, value: V | None) -> None:
        """Write a value that is true only if the current transaction commits. None deletes."""
        record = kind.encode(key, value)
        self._for_attempt = {**self._for_attempt, record.key: record}

    def set_claim_records(self, records: Iterable[MetadataRecord]) -> None:
        """Replace the records that the next claim writes before all others."""
        self._for_claim = tuple(records)

    def begin_transaction(self) -> None:
        self._for_attempt = {}

    def collect_writes(
        self, derived: Iterable[MetadataRecord] = (), claimant: MetadataRecord | None = None
    ) -> list[MetadataRecord]:
        """Return the records for the transaction that is about to commit.

        Args:
            derived: Further records to write, unless this worker has committed them before.
            claimant: The worker's own record, if the transaction is a claim.
        """
        first = self._omit_committed(self._for_claim if claimant else ())
        last = sorted(self._omit_committed([*derived, *self._puts.values()]))
        self._uncommitted = {each.key: each for each in (*first, *last)}
        return [*first, *self._for_attempt.values(), *filter(None, [claimant]), *last]

    def mark_committed(self) -> None:
        """Note that the result of the last `collect_writes` is committed."""
        if self._uncommitted:
            self._committed = {**self._committed, **self._uncommitted}

    def _omit_committed(self, records: Iterable[MetadataRecord]) -> list[MetadataRecord]:
        return [each for each in records if self._committed.get(each.key) != each]

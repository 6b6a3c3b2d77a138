"""Warns about partitioning and key type mistakes that make table values seem lost.

- Several partitions write the same key, such as ``totals["all"]``. Each partition then has a
  separate, partial value (`MultiPartitionKeyDetector`).
- An agent looks up a key that is stored in another partition, and does not find it
  (`MisroutedReadDetector`).
- An agent's topic and a table have different partition counts (`MisroutedReadDetector`).
- An agent iterates over a table and sees only one partition (`MisroutedReadDetector`).
- No known partitioner explains all topics of a table. Related records then end up in different
  partitions (`warn_if_keys_in_wrong_partition`).
- The application's keys have a different type than the stored keys. For example, adding a
  ``key_type`` changes a topic's keys from bytes to strings (`warn_if_key_type_changed`).

For each table, only the first affected key or scan is logged.

The checks do not slow down lookups. A lookup that finds nothing leaves an entry in the table's
cache anyway. The newest of these entries are checked later, before the commit.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from itertools import islice
from typing import Any, Final

from onceflow.engine.context.partitioner_comparison import PARTITIONER_ADVICE, SAMPLE_KEYS
from onceflow.engine.context.worker_context import WorkerContext
from onceflow.engine.stores.cache_entry import ABSENT
from onceflow.engine.stores.changelog_flush import PartitionRowChanges
from onceflow.engine.stores.table_partition import TablePartition
from onceflow.kafka.partitioner import find_count_of_placement, partition_for, partitions_for
from onceflow.kafka.records import RecordRun
from onceflow.limits import WATCHED_KEYS_MAX
from onceflow.observe.diagnostic_kinds import DiagnosticKind
from onceflow.observe.diagnostics import DiagnosticReporter
from onceflow.observe.source_lines import SourceLine, find_calling_line
from onceflow.schemas.registered_schema import strip_schema_prefix
from onceflow.state.set_table_codec import BYTES_REPR_PREFIXES
from onceflow.state.window_key_codec import GRACE_KEY, to_changelog_key, to_record_key

_PER_PARTITION_KEY = to_changelog_key(GRACE_KEY)


class MultiPartitionKeyDetector:
    """Warns, once per table, if records from different partitions write the same key.

    Each partition then keeps its own value for the key, so no partition has the total. The
    usual fix is a ``group_by`` on the table's key.
    """

    def __init__(self, table: str, diagnostics: DiagnosticReporter) -> None:
        self.write_line: SourceLine | None = None
        self._table = table
        self._diagnostics = diagnostics
        self._writers: dict[bytes, int] | None = {}

    def warn_if_partitions_share_key(
        self,
        sealed: Mapping[int, PartitionRowChanges],
        text_of: Callable[[bytes], bytes] = bytes,
        rows_max: int | None = None,
    ) -> None:
        """Log a warning if several partitions of the table write the same key.

        ``sealed`` holds one transaction's changes, by partition number. ``text_of`` extracts the
        user's key from a changelog key, for the warning.
        """
        writers = self._writers
        if writers is None:
            return
        if len(writers) > WATCHED_KEYS_MAX:
            writers.clear()
        for number, rows in sealed.items():
            pairs = zip(rows.changelog_keys, rows.get_changelog_values(), strict=True)
            for key, value in islice(pairs, rows_max):
                if value is None:
                    writers.pop(key, None)
                elif writers.setdefault(key, number) != number and key != _PER_PARTITION_KEY:
                    self._warn_split_key(text_of(key), writers[key], number)
                    return

    def _warn_split_key(self, key: bytes, first: int, second: int) -> None:
        self._writers = None
        self._diagnostics.report(
            DiagnosticKind.TABLE_KEY_SPLIT,
            table=self._table,
            code=self.write_line,
            key=key.decode(errors="backslashreplace"),
            partitions=[first, second],
            meaning="records from several partitions write this key, and each partition keeps its "
            "own value, so no partition has the total over all records",
        )


PLACEMENT_SAMPLE_SIZE: Final = 64
"""The number of record keys sampled to detect a producer with a different partitioner.

With two partitions, the chance of missing such a producer is 1 in 10^19.
"""


def iter_misplaced_records(
    run: RecordRun, count: int, first: int | None = None
) -> Iterator[tuple[int, int]]:
    """Yield the polled records that are not in the partition that their key hashes to.

    ``count`` is the topic's partition count. ``first`` limits how many records are checked.

    Yields:
        the record's index in ``run``, and the partition that its key hashes to.
    """
    keyed = [(index, key) for index, key in enumerate(run.keys[:first]) if key is not None]
    chosen = partitions_for([key for _, key in keyed], count)
    for (index, key), number in zip(keyed, chosen, strict=True):
        # Some producers hash a key with its Schema Registry prefix, and others without it.
        if number != run.number and partition_for(strip_schema_prefix(key), count) != run.number:
            yield index, number


def find_misplaced_key(
    run: RecordRun, count: int, earlier_counts: Collection[int] = ()
) -> tuple[str, int] | None:
    """Find a record whose key hashes to another partition than the one that it is in.

    Only the first ``PLACEMENT_SAMPLE_SIZE`` records of ``run`` are checked. ``count`` is the
    topic's partition count. Return (key as text, partition that the key hashes to), or None
    if there is no such record. A record is in place if one of ``earlier_counts`` puts it there.
    """
    for index, chosen in iter_misplaced_records(run, count, PLACEMENT_SAMPLE_SIZE):
        key = run.keys[index] or b""
        hashed = key, strip_schema_prefix(key)
        if not any(find_count_of_placement(each, run.number, earlier_counts) for each in hashed):
            return key.decode(errors="backslashreplace"), chosen
    return None


def warn_if_keys_in_wrong_partition(run: RecordRun, count: int, context: WorkerContext) -> None:
    """Warn if a topic's producer seems to use a different partitioner than onceflow.

    The warning is withheld for as long as another partitioner explains this topic, and all that
    are co-partitioned with it. ``count`` is the topic's partition count.
    """
    found = next(iter_misplaced_records(run, count, PLACEMENT_SAMPLE_SIZE), None)
    if found is None:
        return
    topic, number, key, code = run.topic, run.number, run.keys[found[0]] or b"", find_calling_line()

    def report() -> None:
        context.diagnostics.report(
            DiagnosticKind.RECORD_KEY_ELSEWHERE,
            topic=topic,
            code=code,
            key=key.decode(errors="backslashreplace"),
            partition=number,
            belongs_to=found[1],
            meaning="onceflow and other producers place these keys in other partitions, so joins "
            "and table lookups do not match their records with those of this topic",
            action=PARTITIONER_ADVICE,
        )

    context.partitioners.suspect(run, key, count, report)


def sample_stored_keys(part: TablePartition, bounds_bytes: int) -> list[tuple[bytes, bytes]]:
    """Return a few keys of a store, each as a plain and as a JSON record key."""
    start = bounds_bytes + len(part.rows_from or b"")
    keys = islice(part.store.scan_keys(part.codec.name, part.rows_from), SAMPLE_KEYS)
    return [(to_record_key(key[start:]), key[start:]) for key in keys if key != GRACE_KEY]


_SEARCHES_MAX: Final = 64
"""The approximate limit on store reads when searching other partitions for missing keys.

If a lookup does not find a key, the key may be stored in another partition. The worker searches
for the key in order to warn the user. The limit applies per table and transaction. Each read
takes a few microseconds.
"""

_CELLS_MAX: Final = 8
"""The maximum number of cache entries to check per partition before each commit.

A lookup that does not find its key leaves an entry in the cache. The check looks for such
keys among the newest cache entries. It warns the user if one of the keys is stored in
another partition.
"""

_ROWS_COMPARED: Final = 16
"""The number of entries sampled to check that a table is partitioned by key hash.

The chance that the sample misses a different partitioning is at most 1 in 65,000.
"""

_LOOKUP_ADVICE: Final = (
    "use app.GlobalTable, which replicates all entries to every worker, or repartition the stream "
    "with group_by() on the key that is looked up"
)


class MisroutedReadDetector:
    """Warns if an agent misses table entries because they are in another partition.

    An agent sees only the table partition of its current record. This causes two problems:

    - A lookup may not find a key, although the key exists.
    - An iteration covers only a part of the table.

    Each problem is logged once per table.
    """

    def __init__(self, diagnostics: DiagnosticReporter) -> None:
        self.read_line: SourceLine | None = None
        self._diagnostics = diagnostics
        self._has_warned_lookup = self._has_warned_scan = False
        self._is_keyed_by_records = True
        """Whether the table appears to be partitioned by the hash of its keys.

        It becomes False once an entry is found outside the partition that its key hashes to.
        """
        self._seen: dict[int, int] = {}
        """The number of cache entries that each partition had at the last check."""

    def warn_partition_counts(self, table: str, own: int, topic: str, count: int) -> None:
        """Warn that the records of ``topic`` use a table that has ``own`` partitions."""
        self._diagnostics.report(
            DiagnosticKind.PARTITION_COUNTS_DIFFER,
            table=table,
            code=self.read_line,
            meaning=f"the table's partition count is {own}, but that of {topic}, whose records use "
            f"it, is {count}. Lookups miss the entries that are in other partitions",
            action=f"repartition the stream with group_by(..., partitions={own}) on the key that "
            'is looked up, and give the agent order="time"; or use app.GlobalTable. See '
            "'onceflow docs repartitioning'",
        )

    def warn_partial_scan(self, part: TablePartition, count: int) -> None:
        """Warn once that iterating over this table in an agent covers only one partition.

        An agent sees only the partition of its current record. ``count`` is the table's
        partition count. If it is 1, the agent sees everything, and no warning is logged.
        """
        if self._has_warned_scan or count == 1:
            return
        self._has_warned_scan = True
        self._diagnostics.report(
            DiagnosticKind.TABLE_ROWS_ELSEWHERE,
            table=part.codec.name,
            partition=part.number,
            partitions=count,
            code=find_calling_line(),
            meaning="an agent that iterates over a table sees only the entries in the partition "
            "of its current record, so a ranking, total or length omits the other partitions",
        )

    def check_missed_keys(
        self,
        parts: Mapping[int, TablePartition],
        count: int,
        missed: Callable[[Any], Iterable[bytes]] | None = None,
    ) -> None:
        """Warn if a lookup missed a key only because it searched the wrong partition.

        A lookup searches only the current record's partition. This method takes keys that
        lookups missed, and searches the table's other partitions for them. It checks a limited
        number of keys, and warns only once.

        Args:
            parts: the table's partitions on this worker.
            count: the table's partition count.
            missed: a function that takes a table partition, and returns the store keys that
                lookups missed there. By default, the keys are taken from the partition's cache.
        """
        if self._has_warned_lookup:
            return
        of_part = missed or self._iter_recent_misses
        keys = ((part, key) for part in parts.values() for key in of_part(part))
        unfound: tuple[TablePartition, bytes] | None = None
        for part, store_key in islice(keys, _SEARCHES_MAX // max(1, len(parts)) + 1):
            for number, other in parts.items():
                if other is not part and other.has_store_key(store_key):
                    self._warn_misrouted_read(
                        count, part, _extract_record_key(part, store_key), number
                    )
                    return
            unfound = part, store_key
        if unfound is not None and self._is_keyed_by_records:
            self._warn_if_key_on_other_worker(parts, count, *unfound)

    def _iter_recent_misses(self, part: TablePartition) -> Iterator[bytes]:
        """Yield the store keys that recent lookups did not find in this table partition.

        A failed lookup leaves an ABSENT entry in the partition's cache. This method checks the
        entries that were cached since its previous call, newest first, up to ``_CELLS_MAX``.
        """
        count, seen = len(part.by_store_key), self._seen.get(part.number, 0)
        self._seen[part.number] = count
        new = count - seen if count >= seen else count
        for cell in islice(reversed(part.by_store_key.values()), min(new, _CELLS_MAX)):
            if cell.fresh and cell.value is ABSENT and not cell.dirty:
                if cell.owner is bytes and part.has_store_key(b'"%b"' % cell.store_key):
                    self._warn_bytes_key(part)
                yield cell.store_key

    def _warn_bytes_key(self, part: TablePartition) -> None:
        self._diagnostics.report(
            DiagnosticKind.KEY_FORMAT_MISMATCH,
            table=part.codec.name,
            code=self.read_line,
            meaning="a lookup with a bytes key missed an entry that has the same key as a string",
            action="declare the agent's topic with key_type=str",
        )

    def _warn_if_key_on_other_worker(
        self,
        parts: Mapping[int, TablePartition],
        count: int,
        part: TablePartition,
        store_key: bytes,
    ) -> None:
        """Warn if a key was not found here, and hashes to another worker's partition.

        The hash says where a key belongs only if the table is keyed by the keys of its input
        records. To test that, a sample of the keys in ``part`` is hashed. The warning is logged
        only if every sampled key hashes to ``part``.
        """
        key = _extract_record_key(part, store_key)
        chosen = partition_for(key, count)
        if chosen is None or chosen in parts:
            return
        rows = list(islice(part.store.scan(part.codec.name, part.rows_from), _ROWS_COMPARED))
        if len(rows) < _ROWS_COMPARED:
            return
        places = {partition_for(_extract_record_key(part, each), count) for each, _ in rows}
        self._is_keyed_by_records = places == {part.number}
        if self._is_keyed_by_records:
            self._warn_misrouted_read(count, part, key, chosen)

    def _warn_misrouted_read(
        self, count: int, part: TablePartition, key: bytes, found: int
    ) -> None:
        self._has_warned_lookup = True
        is_chosen = partition_for(key, count) == part.number
        self._diagnostics.report(
            DiagnosticKind.TABLE_KEY_ELSEWHERE,
            table=part.codec.name,
            key=key.decode(errors="backslashreplace"),
            partition=part.number,
            row_in_partition=found,
            code=self.read_line,
            meaning="an agent sees only the entries in the partition of its current record, so "
            "the lookup did not find this key",
            action=PARTITIONER_ADVICE if is_chosen else _LOOKUP_ADVICE,
        )


def _extract_record_key(part: TablePartition, store_key: bytes) -> bytes:
    """Convert a store key to the corresponding record key."""
    return to_record_key(store_key[len(part.rows_from or b"") :])


_TEXT, _BEHIND_TEXT = b'"', b"#"
"""The bounds of the store key range that contains all JSON string keys.

`_TEXT` is the start of the range, and `_BEHIND_TEXT` is its exclusive end.
"""

_COMPOSITE_PREFIXES: Final = (b"[", b"{", b"null")
"""The prefixes that mark an encoded table key as a JSON array, an object or null.

Composite keys and metadata keys begin this way. The check for a changed key type ignores them.
"""


def warn_if_key_type_changed(
    part: TablePartition,
    rows: PartitionRowChanges,
    bounds_bytes: int,
    diagnostics: DiagnosticReporter,
) -> bool:
    """Warn if a table's new keys have a different type than the keys in its store.

    This can happen after a topic's ``key_type`` has changed. Lookups then miss the existing
    entries.

    Args:
        part: the table partition to check.
        rows: the first writes to that partition since the worker opened it.
        bounds_bytes: the length of the window bounds at the start of each store key, or 0
            for a table without windows.
        diagnostics: receives the warning.

    Returns:
        whether a warning was logged.
    """
    table, store = part.codec.name, part.store
    before_metadata = GRACE_KEY[:-1] if bounds_bytes else None
    found = [store.first_key(table), store.last_key(table, before_metadata)]
    if not bounds_bytes:
        found += islice(store.scan_keys(table, _TEXT, _BEHIND_TEXT), 1)
    stored = _sample_keys_by_type([each[bounds_bytes:] for each in found if each is not None])
    pairs = zip(rows.store_keys, rows.values, strict=True)
    written = _sample_keys_by_type([key[bounds_bytes:] for key, row in pairs if row is not None])
    if len(stored) != 1 or len(written) != 1 or stored.keys() == written.keys():
        return False
    [before], [now] = stored.values(), written.values()
    diagnostics.report(
        DiagnosticKind.TABLE_KEYS_CHANGED,
        table=table,
        stored=before.decode(errors="backslashreplace"),
        written=now.decode(errors="backslashreplace"),
        meaning="the stored keys have a different type than the keys that the application now "
        "writes, so existing values are not found and new entries are created",
    )
    return True


def _sample_keys_by_type(keys: list[bytes]) -> dict[bool, bytes]:
    """Pick one string key and one non-string key from ``keys``, as examples.

    The result is ``{True: string key, False: non-string key}``. An entry is omitted if there is no
    such key. Composite keys are ignored.
    """
    return {
        key.startswith(_TEXT) and not key.startswith(BYTES_REPR_PREFIXES): key
        for key in keys
        if not key.startswith(_COMPOSITE_PREFIXES)
    }

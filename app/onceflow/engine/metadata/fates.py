"""Builds the records with which commands apply the fates in the table of `kinds`."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final

from onceflow.decisions.progress.initial_load import InitialLoad
from onceflow.decisions.upgrade.table_manifest import ShadowPlan
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.first_topic_ids import iter_merged_id_records
from onceflow.engine.metadata.key_ranges import iter_restored_range_records
from onceflow.engine.metadata.key_scopes import iter_restored_scope_records
from onceflow.engine.metadata.records import Command, Fate, Kind, MetadataRecord
from onceflow.engine.metadata.renaming import Renaming
from onceflow.engine.metadata.store import MetadataRecords
from onceflow.engine.metadata.stored_facts import build_history_records, find_history
from onceflow.ids import Partition

_RESTORED: Final = Fate.COPIED, Fate.MERGED, Fate.MERGED_IF_SAME_ID
_READ_BY_RESTORE: Final = (
    kinds.POSITION,
    kinds.TOPIC,
    kinds.FIRST_TOPIC_ID,
    kinds.KEY_RANGES,
    kinds.KEY_PROGRESS,
    kinds.KEY_SCOPE,
    kinds.CALLBACK_NAMES,
    kinds.MANIFEST,
    kinds.OBSOLETE_DEAD_LETTERS,
    kinds.VERSION_INFO,
)


def can_write(command: Command, kind: Kind[Any, Any], *, is_tombstone: bool) -> bool:
    """Return whether the table lets a command write a value or a tombstone of a kind.

    Only tests ask, because a command that stopped halfway would leave the workers locked out.
    """
    fate = kind.fates[command]
    if fate in (Fate.REWRITTEN, Fate.COPIED):
        return True
    if is_tombstone:
        return fate in (Fate.DELETED, Fate.DELETED_WITH_TABLES, Fate.DELETED_WITH_STANDBY)
    return fate in (Fate.MERGED, Fate.MERGED_IF_SAME_ID, Fate.MERGED_AT_FINISH)


def build_reset_tombstones(
    metadata: MetadataRecords, *, empties_tables: bool, is_standby: bool
) -> list[MetadataRecord]:
    applies = {
        Fate.DELETED: True,
        Fate.DELETED_WITH_TABLES: empties_tables,
        Fate.DELETED_WITH_STANDBY: empties_tables and is_standby,
    }
    return _build_tombstones(metadata, [each for each in kinds.ALL if applies.get(each.reset)])


def build_rescale_tombstones(metadata: MetadataRecords) -> list[MetadataRecord]:
    return _build_tombstones(metadata, [each for each in kinds.ALL if each.rescale is Fate.DELETED])


def iter_cutover_records(active: MetadataRecords, plan: ShadowPlan) -> Iterator[MetadataRecord]:
    """Yield the records that a standby inherits with the tables that it has copied."""
    merged = [each for each in kinds.ALL if each.cutover is Fate.MERGED]
    for name, table in plan.carried.items():
        renaming = Renaming(tables={table.source: name}, copied_tables={table.source})
        yield from _iter_copies(active, merged, renaming)


def select_records_kept_after_retirement(metadata: MetadataRecords) -> MetadataRecords:
    """Return the records that ``upgrade finish`` moves to the active version."""
    return metadata.select(*[each for each in kinds.ALL if each.cutover is Fate.MERGED_AT_FINISH])


def select_saved_records(metadata: MetadataRecords) -> MetadataRecords:
    """Return the records that belong in a savepoint: those that a restore copies or reads."""
    restored = [each for each in kinds.ALL if each.restore in _RESTORED]
    return _add_implied_records(metadata).select(*restored, *_READ_BY_RESTORE)


def build_restore_records(
    saved: MetadataRecords, target: MetadataRecords, renaming: Renaming
) -> list[MetadataRecord]:
    """Return the records that a restore writes, after those of a reset, in one transaction."""
    fates = _RESTORED if renaming.is_same_app_id else (Fate.COPIED, Fate.MERGED)
    saved = _add_implied_records(saved)
    copies = [*_iter_copies(saved, [e for e in kinds.ALL if e.restore in fates], renaming)]
    copies += iter_merged_id_records(saved, target)
    copies += iter_restored_range_records(saved, target)
    copies += iter_restored_scope_records(saved, target, renaming.agents)
    deleted = [each for each in kinds.ALL if each.restore in (Fate.DELETED, Fate.COPIED)]
    return [*{each.key: each for each in (*_build_tombstones(target, deleted), *copies)}.values()]


def find_unfinished_loads(
    saved: MetadataRecords, offsets: Mapping[Partition, int]
) -> list[Partition]:
    """Return the partitions whose initial load goes on at their first unprocessed ``offsets``.

    Such a load can be restored only if the partition and its sources keep their offsets.
    """
    ends = saved.scan(kinds.INITIAL_LOAD)
    return sorted(p for p, at in offsets.items() if InitialLoad(ends.get(p, 0)).extends_to(at))


def _add_implied_records(metadata: MetadataRecords) -> MetadataRecords:
    """Add the facts that only the records of workers, which no savepoint has, may imply."""
    history = find_history(metadata)
    return metadata if history is None else metadata.with_records(build_history_records(history))


def _build_tombstones(
    metadata: MetadataRecords, deleted: Iterable[Kind[Any, Any]]
) -> list[MetadataRecord]:
    return [MetadataRecord(key, None) for key, _ in metadata.select(*deleted)]


def _iter_copies(
    source: MetadataRecords, copied: Iterable[Kind[Any, Any]], renaming: Renaming
) -> Iterator[MetadataRecord]:
    for kind in copied:
        if kind.rename is None:
            yield from source.select(kind)
        else:
            renamed = [kind.rename(renaming, *each) for each in source.scan(kind).items()]
            yield from (kind.encode(*each) for each in renamed if each is not None)

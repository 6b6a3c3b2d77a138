"""Reports the mismatches of key types and partition counts that make table entries seem lost."""

from __future__ import annotations

from itertools import islice
from typing import TYPE_CHECKING, Any, Final, Protocol

from onceflow.engine.execution.record_event import current_record
from onceflow.engine.stores.changelog_flush import PartitionRowChanges
from onceflow.engine.stores.table_partition import TablePartition
from onceflow.observe.diagnostic_kinds import DiagnosticKind
from onceflow.observe.diagnostics import DiagnosticReporter
from onceflow.serialization.topics.json_codec import is_json_serializer
from onceflow.state.set_table_codec import BYTES_REPR_PREFIXES
from onceflow.state.window_key_codec import GRACE_KEY

if TYPE_CHECKING:
    from onceflow.engine.context.worker_context import WorkerContext


class _KeyedTable(Protocol):
    name: str
    key_type: Any
    key_serializer: Any
    materialized_key_type: Any

    @property
    def context(self) -> WorkerContext: ...


def report_partition_counts(
    diagnostics: DiagnosticReporter, table: str, own: int, topic: str, count: int
) -> None:
    """Report that the records of ``topic`` use a table that has ``own`` partitions."""
    diagnostics.report(
        DiagnosticKind.PARTITION_COUNTS_DIFFER,
        table=table,
        meaning=f"the table's partition count is {own}, but that of {topic}, whose records use "
        f"it, is {count}. Lookups would miss the entries that are in other partitions",
        action=f"repartition the stream with group_by(..., partitions={own}) on the key that is "
        "looked up, or use app.GlobalTable. Or start with an empty table by giving it a new name "
        f"and partitions={count}. See 'onceflow docs repartitioning'",
    )


def check_bytes_miss(table: _KeyedTable, part: TablePartition, key: bytes, as_text: Any) -> None:
    """Refuse a lookup of an undecoded record key that has missed, if the table has string keys.

    ``as_text`` is the key of the partition that has a string in place of ``key``.
    """
    record = current_record()
    is_json = is_json_serializer(table.key_serializer)
    if record is None or not record.live or not is_json or table.key_type not in (None, str):
        return
    has_text = table.materialized_key_type is str or part.has_store_key(
        part.codec.store_key(as_text)
    )
    if has_text and key in record.batch.run.keys:
        table.context.diagnostics.refuse(
            DiagnosticKind.KEY_FORMAT_MISMATCH,
            table=table.name,
            meaning="a lookup with a bytes key misses the entry that has the same key as a string",
            action="declare the agent's topic with key_type=str",
        )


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
    if len(stored) != 1:
        return False
    pairs = zip(rows.store_keys, rows.values, strict=True)
    written = _sample_keys_by_type([key[bounds_bytes:] for key, row in pairs if row is not None])
    if len(written) != 1 or stored.keys() == written.keys():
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

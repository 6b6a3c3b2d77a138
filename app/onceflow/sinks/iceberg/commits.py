"""Sends commits to an Iceberg catalog, and prevents two kinds of damage that pyiceberg does.

It takes times from the local clock, but Iceberg Java cannot load a table whose history goes back by
more than a minute. And it replaces a table's entry in Glue with one that lacks the documentation.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, Final

from pyiceberg.exceptions import CommitFailedException
from pyiceberg.table import Table
from pyiceberg.table.metadata import TableMetadata
from pyiceberg.table.update import AddSnapshotUpdate, AssertTableUUID, TableRequirement, TableUpdate

_KEPT_GLUE_FIELDS: Final = ("Description", "Owner", "Retention")


def send_commit(
    table: Table, requirements: Sequence[TableRequirement], updates: Sequence[TableUpdate]
) -> TableMetadata | None:
    """Send one commit, and return the new metadata, or None after a conflict.

    The table's catalog must have been passed to `install_commit_hooks`.
    """
    catalog: Any = table.catalog
    conditions = (AssertTableUUID(uuid=table.metadata.table_uuid), *requirements)
    try:
        response = catalog.commit_table(table, conditions, _stamp_snapshots(table, updates))
    except CommitFailedException:
        return None
    # Only if the table asks for it, with write.metadata.delete-after-commit.enabled.
    catalog._delete_old_metadata(table.io, table.metadata, response.metadata)  # noqa: SLF001
    return response.metadata


def install_commit_hooks(catalog: Any) -> None:
    """Correct the commits of a catalog whose client builds the metadata, unlike a REST client."""
    if stage := getattr(catalog, "_update_and_stage_table", None):
        vars(catalog)["_update_and_stage_table"] = partial(_stage_in_time_order, stage)
    if update := getattr(catalog, "_update_glue_table", None):
        vars(catalog)["_update_glue_table"] = partial(_update_glue_entry, catalog, update)


def get_last_update_ms(table: Table) -> int:
    """Return the time that the table's next version must not precede."""
    metadata = table.metadata
    entries = [*metadata.snapshot_log[-1:], *metadata.metadata_log[-1:], table.current_snapshot()]
    return max([metadata.last_updated_ms, *(each.timestamp_ms for each in entries if each)])


def _stamp_snapshots(table: Table, updates: Sequence[TableUpdate]) -> tuple[TableUpdate, ...]:
    # With equal times, a query as of a time could not tell the snapshots apart.
    earliest_ms = get_last_update_ms(table) + 1
    return tuple(
        AddSnapshotUpdate(snapshot=each.snapshot.model_copy(update={"timestamp_ms": earliest_ms}))
        if isinstance(each, AddSnapshotUpdate) and each.snapshot.timestamp_ms < earliest_ms
        else each
        for each in updates
    )


def _stage_in_time_order(
    stage: Any,
    current_table: Table | None,
    table_identifier: object,
    requirements: object,
    updates: Sequence[TableUpdate],
) -> Table:
    """Build the version after ``current_table``, which may be newer than the sink's version."""
    if current_table is None:
        return stage(None, table_identifier, requirements, updates)
    updates = _stamp_snapshots(current_table, updates)
    staged = stage(current_table, table_identifier, requirements, updates)
    last_ms = get_last_update_ms(current_table)
    if staged.metadata.last_updated_ms < last_ms and staged.metadata != current_table.metadata:
        staged.metadata = staged.metadata.model_copy(update={"last_updated_ms": last_ms + 1})
    return staged


def _update_glue_entry(
    catalog: Any,
    update: Any,
    database_name: str,
    table_name: str,
    table_input: dict[str, Any],
    version_id: str,
) -> None:
    """Replace a table's entry in Glue, but keep what does not come from Iceberg's metadata."""
    entry = catalog._get_glue_table(database_name, table_name)  # noqa: SLF001
    if entry.get("VersionId") != version_id:
        raise CommitFailedException(f"The Glue entry of {table_name} has changed.")
    old, new = entry.get("StorageDescriptor", {}), table_input["StorageDescriptor"]
    known = {_identify_column(each): each for each in old.get("Columns", ())}
    for column in new["Columns"]:
        name, field_id = _identify_column(column)
        if before := known.get((name, field_id)) or known.get((name, None)):
            column["Parameters"] = before.get("Parameters", {}) | column["Parameters"]
            if comment := before.get("Comment"):
                column["Comment"] = comment
    kept = {name: entry[name] for name in _KEPT_GLUE_FIELDS if entry.get(name)}
    storage = {name: value for name, value in old.items() if value} | new
    merged = table_input | kept | {"StorageDescriptor": storage}
    update(database_name, table_name, merged, version_id)


def _identify_column(column: Mapping[str, Any]) -> tuple[str, str | None]:
    """Return a column's name in lower case, as Glue stores it, and its field id if it has one."""
    return column["Name"].lower(), column.get("Parameters", {}).get("iceberg.field.id")

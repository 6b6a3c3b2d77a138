"""Reads a file as ``onceflow state import`` does, without Kafka."""

from __future__ import annotations

from contextlib import closing

import onceflow
from onceflow.operate.state.scratch_store import ScratchStore
from onceflow.operate.state_import.entries import ColumnChoice, EntryBuilder, infer_entry_types
from onceflow.operate.state_import.file_rows import FileOptions, open_row_file
from onceflow.operate.state_import.scalar_parsing import CellFormat
from onceflow.operate.state_import.staging import Entry, ExistingEntries, StagedEntries, iter_rows


def import_entries(path, kind, *, key=str, values=(), types=None, file=None, **form):
    """Return the entries that a table with these types has after the import. The key is ``id``."""
    table = onceflow.App("files").Table(
        "entries", key_type=key, value_type=kind, default=form.pop("default", None)
    )
    codec, columns = table.create_codec(), ColumnChoice(["id"], values, None, types or {})
    cells = CellFormat(**form)
    with (
        ScratchStore() as scratch,
        open_row_file(FileOptions(path, **file or {}), "id", cells) as rows,
    ):
        kinds, staged = infer_entry_types(table, [], []), StagedEntries(scratch, codec, rows, 1)
        builder = EntryBuilder(table, kinds, columns, cells, rows.delimiter)
        with closing(rows.read_rows(builder.is_imported)) as numbered:
            for line, row in numbered:
                found, *stored = builder.build(row)
                staged.add(found, Entry(line, 0, *stored))
        [*staged.compare([], ExistingEntries.REFUSE)]
        written = iter_rows(staged.writes[0])
        return {codec.decode_key(k, row): codec.decode_value(row) for k, row in written}

"""Finds the records of pending topics that had taken effect ahead of the committed offsets."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from itertools import chain
from typing import Any

from onceflow.engine.calls.earlier_offsets import is_earlier_offset
from onceflow.engine.execution.batch_slicing import slice_record_run
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.engine.tables.row_decoders import create_row_decoder
from onceflow.ids import Partition
from onceflow.kafka.changelog_reader import read_to_end
from onceflow.kafka.records import RecordRun
from onceflow.operate.state.changelog_entries import fold_changelog_to_rows


def list_key_orders(app: Any) -> list[Any]:
    return [each.key_order for each in app.agents.values() if each.key_order is not None]


def read_finished_offsets(
    app: Any, starts: Mapping[Partition, int], ends: Mapping[Partition, int]
) -> dict[Partition, set[int]]:
    """Return the records that got their marks between these changelog offsets, and still had them.

    This call does blocking I/O.
    """
    config, found = get_runtime(app).clients.config, dict[Partition, set[int]]()
    tables = {each.finished.changelog_topic_name: each.finished for each in list_key_orders(app)}
    for changelog, start in starts.items():
        if (table := tables.get(changelog.topic)) is None or start == ends[changelog]:
            continue
        decoder, marks = create_row_decoder(table), dict[bytes, bytes | None]()
        read = read_to_end(config, changelog, start, until=ends[changelog])
        for run in chain.from_iterable(runs for runs, _ in read):
            marks |= fold_changelog_to_rows(table.layout, run.keys, run.values)
            marks = {key: row for key, row in marks.items() if row is not None}
        for key in marks:
            if not is_earlier_offset(text := decoder.format_key(decoder.split_key(key).inner)):
                topic, number, offset = text.rsplit("-", 2)
                found.setdefault(Partition(topic, int(number)), set()).add(int(offset))
    return found


def select_offsets(runs: Iterable[RecordRun], offsets: Collection[int]) -> list[RecordRun]:
    return [
        slice_record_run(run, index, index + 1)
        for run in runs
        for index, offset in enumerate(run.offsets)
        if offset in offsets
    ]

"""Presents the backlog of a rescale as the head of an input partition.

Kafka cannot move unread records to other partitions, and the input may have other consumers. So a
rescale copies those records to a *backlog topic*. Workers read each copy at a negative offset of
the input partition, and then go on with that partition itself. To the engine, this is one log with
a gap.

Kafka's clients reserve negative offsets. Such an offset is therefore committed as 0, with the true
value at the start of the metadata.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import replace
from typing import Final

from onceflow.decisions.rescale_plan import Backlog
from onceflow.errors import DataAtRisk, invariant
from onceflow.ids import Partition
from onceflow.kafka.admin import LogStartAndEndOffsets
from onceflow.kafka.changelog_reader import ChangelogReader
from onceflow.kafka.configuration import ClientConfig
from onceflow.kafka.records import Headers, RecordRun

ORIGIN_HEADER: Final = "onceflow-origin"
"""The first header of a backlog record: ``<partition> <offset>`` of its original."""

_BACKLOG_METADATA: Final = re.compile(r"of3:(-[0-9]{1,19}):(.*)", re.DOTALL)


def encode_offset(offset: int, metadata: str) -> tuple[int, str]:
    """Return an offset and its metadata as Kafka can store them."""
    return (offset, metadata) if offset >= 0 else (0, f"of3:{offset}:{metadata}")


def decode_offset(offset: int, metadata: str) -> tuple[int | None, str]:
    """Undo `encode_offset`. The offset is None if none was committed."""
    if offset == 0 and (found := _BACKLOG_METADATA.fullmatch(metadata)):
        return int(found[1]), found[2]
    return (offset if offset >= 0 else None), metadata


def find_origin(run: RecordRun, index: int) -> tuple[int, int]:
    """Return the partition number and the offset at which a record was produced."""
    offset, headers = run.get_log_offset(index), run.headers[index] if run.headers else None
    if offset < 0 and headers and headers[0][0] == ORIGIN_HEADER:
        number, offset = map(int, (headers[0][1] or b"").split())
        return number, offset
    return run.number, offset


def get_original_headers(run: RecordRun, index: int) -> Headers:
    """Return the headers with which a record was produced.

    ``deduplicate()`` has a header of the same name as the backlog's, which must be kept.
    """
    headers = (run.headers[index] if run.headers else None) or []
    is_copy = run.get_log_offset(index) < 0 and headers and headers[0][0] == ORIGIN_HEADER
    return headers[1:] if is_copy else headers


class BacklogReader:
    """Reads input partitions at negative offsets. All methods do blocking I/O."""

    def __init__(self, config: ClientConfig, backlogs: Mapping[Partition, Backlog]) -> None:
        self._config, self._backlogs = config, backlogs
        self._reader: ChangelogReader | None = None
        self._positions: Mapping[Partition, int] = {}

    def poll(
        self, positions: Mapping[Partition, int], records_max: int, timeout_s: float
    ) -> tuple[list[RecordRun], dict[Partition, int]]:
        """Return some records from ``positions`` on, and the positions after them.

        At the end of a backlog, the position is the offset at which the input itself continues.
        """
        backlogs = {each: self._get_backlog(each, at) for each, at in positions.items()}
        inputs = {Partition(at.topic, each.number): each for each, at in backlogs.items()}
        starts = {copy: positions[each] + backlogs[each].shift for copy, each in inputs.items()}
        if self._reader is None:
            marks = {copy: LogStartAndEndOffsets(0, backlogs[e].end) for copy, e in inputs.items()}
            self._reader = ChangelogReader(self._config, starts, watermarks=marks)
        elif positions != self._positions:
            self._reader.reassign(starts, {copy: backlogs[e].end for copy, e in inputs.items()})
        self._positions = positions
        runs: list[RecordRun] = []
        for run in self._reader.poll(records_max, timeout_s):
            invariant(
                run.offsets[0] >= starts[run.partition],
                "INV-EPOCH-3: a backlog is read from the requested offset",
                partition=run.partition,
            )
            shift = backlogs[inputs[run.partition]].shift
            offsets = [each - shift for each in run.offsets]
            runs.append(replace(run, partition=inputs[run.partition], offsets=offsets))
        after = {
            e: backlogs[e].to_input_offset(self._reader.position(c)) for c, e in inputs.items()
        }
        self._positions = after
        if min(after.values()) >= 0:
            self.close()
        return runs, after

    def _get_backlog(self, partition: Partition, offset: int) -> Backlog:
        backlog = self._backlogs.get(partition)
        if backlog is None or not backlog.start <= offset + backlog.shift <= backlog.end:
            raise DataAtRisk(
                f"Offset {offset} of {partition.topic}[{partition.number}] refers to the backlog "
                "of a rescale that the offset backup topic does not record. No records were read "
                "from this partition. Restore that topic. See 'onceflow docs rescaling'."
            )
        return backlog

    def close(self) -> None:
        """Close the consumer. The next poll creates another one."""
        reader, self._reader = self._reader, None
        if reader is not None:
            reader.close()

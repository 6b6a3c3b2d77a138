"""Finds manual table edits that were made with earlier onceflow releases.

Those releases did not record such edits, and in the changelog an edit looks like any other
write. Only its timestamp sets it apart, because it was made while all workers were stopped.

This module finds these downtimes in the offset backup topic. It can miss a downtime in two
cases:

- The records that show the downtime are over four hours old, and have been compacted away.
- The downtime began because a worker was killed.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from contextlib import closing
from itertools import chain
from typing import TYPE_CHECKING, Final, NamedTuple

from onceflow.decisions.commit.offset_metadata_codec import PartitionReleaseState, parse_marker
from onceflow.engine.context.worker_context import offset_backup_topic_name
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.store import NO_METADATA
from onceflow.engine.metadata.values import StateCorrection
from onceflow.errors import DataAtRisk
from onceflow.ids import Partition
from onceflow.kafka.changelog_reader import LOG_START, poll_until_end
from onceflow.kafka.records import RecordRun

if TYPE_CHECKING:
    from onceflow.engine.clients.kafka_clients import KafkaClients

_SKEW_MS: Final = 250
"""The tolerated difference between the clocks of workers and brokers.

A changelog record counts as a manual edit if its timestamp falls into a downtime, when all
workers were stopped. To allow for clock skew, each downtime is shortened by this much at
both ends. No edit is missed, because stopping the workers and making an edit takes longer.
"""


class AppDowntime(NamedTuple):
    """A period in which all workers of an application were stopped, in Unix milliseconds."""

    from_ms: int
    until_ms: float


def find_downtimes(clients: KafkaClients, app_id: str) -> list[AppDowntime]:
    """Return the periods in which all workers of an application were stopped.

    These periods reveal manual table edits, which earlier onceflow releases did not record.
    If a changelog record was written while no worker was running, it is a manual edit.

    The search covers only the time when the application ran on those earlier releases. It
    skips periods that contain a reset or a rescale, because both also write to changelogs.
    This call does blocking I/O.
    """
    found, held, since_ms = list[AppDowntime](), set[Partition](), None
    for key, metadata, at_ms in _read_backed_up_markers(clients, app_id):
        try:
            marker = parse_marker(metadata)
        except DataAtRisk:  # the guard of a reset or a rescale, which write to changelogs too
            since_ms = None
            continue
        if marker is not None and marker.released is PartitionReleaseState.HELD:
            if since_ms is not None:
                found.append(AppDowntime(since_ms + _SKEW_MS, at_ms - _SKEW_MS))
            held.add(key)
            since_ms = None
        elif key in held:
            held.remove(key)
            since_ms = None if held else at_ms
    return found if since_ms is None else [*found, AppDowntime(since_ms + _SKEW_MS, math.inf)]


def _read_backed_up_markers(
    clients: KafkaClients, app_id: str
) -> Iterator[tuple[Partition, str, int]]:
    """Yield the offset backups that earlier onceflow releases wrote.

    Each item is ``(partition, offset metadata, timestamp)``.
    """
    manifest_key = kinds.MANIFEST.encode(None, None).key
    start = {Partition(offset_backup_topic_name(app_id), 0): LOG_START}
    with closing(clients.open_reader(start)) as reader:
        for run in chain.from_iterable(poll_until_end(reader)):
            for key, value, at_ms in zip(run.keys, run.values, run.kafka_timestamps, strict=True):
                # Earlier releases never wrote a manifest.
                if key == manifest_key:
                    return
                read = NO_METADATA.with_records([(key, value)])
                for partition, at in read.scan(kinds.POSITION).items():
                    yield partition, at.metadata, at_ms


def find_corrections_during(
    downtimes: Sequence[AppDowntime], run: RecordRun
) -> Iterator[StateCorrection]:
    """Yield the manual table edits among the changelog records in ``run``.

    A downtime is a period in which all workers were stopped. No worker can have written a
    record with a timestamp in such a period, so that record is a manual edit. The changelog
    must belong to a non-windowed table.
    """
    times_ms = run.kafka_timestamps
    for from_ms, until_ms in downtimes:
        if from_ms < max(times_ms) and min(times_ms) < until_ms:
            for key, at_ms in zip(run.keys, times_ms, strict=True):
                if key is not None and from_ms < at_ms < until_ms:
                    yield StateCorrection(key, at_ms)

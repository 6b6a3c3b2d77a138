"""Finds the manual corrections that earlier releases made without recording them.

Their changelog records look like any other, except that they were written while all workers were
stopped. The offset backup topic shows those periods until it is compacted, which takes four hours
or more. It does not show a period that began with a killed worker.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from contextlib import closing
from itertools import chain
from typing import TYPE_CHECKING, Final, NamedTuple

import orjson

from onceflow.decisions.commit.marker import Handover, parse
from onceflow.decisions.upgrade.manifest import Manifest
from onceflow.engine.clients.context import positions_topic
from onceflow.engine.clients.offset_backup import record_of
from onceflow.engine.clients.state_provenance import Correction
from onceflow.engine.clients.upgrade_metadata import manifest_note
from onceflow.errors import DataAtRisk
from onceflow.ids import Partition
from onceflow.kafka.changelog_reader import LOG_START, poll_on
from onceflow.kafka.records import Run

if TYPE_CHECKING:
    from onceflow.engine.clients.kafka_clients import Clients

_SKEW_MS: Final = 250
"""The tolerated difference between the clocks of workers and brokers. A command takes longer."""


class Downtime(NamedTuple):
    """A period in which no worker owned a partition, in Unix time."""

    from_ms: int
    until_ms: float


def downtimes_of(clients: Clients, app_id: str) -> list[Downtime]:
    """Return the downtimes without a reset or rescale, until this release first ran. Blocks."""
    found, held, since_ms = list[Downtime](), set[bytes](), None
    for key, metadata, at_ms in _positions(clients, app_id):
        try:
            marker = parse(metadata)
        except DataAtRisk:  # the guard of a reset or a rescale, which write to changelogs too
            since_ms = None
            continue
        if marker is not None and marker.released is Handover.HELD:
            if since_ms is not None:
                found.append(Downtime(since_ms + _SKEW_MS, at_ms - _SKEW_MS))
            held.add(key)
            since_ms = None
        elif key in held:
            held.remove(key)
            since_ms = None if held else at_ms
    return found if since_ms is None else [*found, Downtime(since_ms + _SKEW_MS, math.inf)]


def _positions(clients: Clients, app_id: str) -> Iterator[tuple[bytes, str, int]]:
    """Yield the key, marker and time of each backed-up offset before the first manifest."""
    manifest_key = record_of(*manifest_note(Manifest())).key
    start = {Partition(positions_topic(app_id), 0): LOG_START}
    with closing(clients.open_reader(start)) as reader:
        for run in chain.from_iterable(poll_on(reader)):
            for key, value, at_ms in zip(run.keys, run.values, run.kafka_timestamps, strict=True):
                if key == manifest_key:
                    return
                if key is not None and value is not None and b" " not in key:
                    yield key, orjson.loads(value)["marker"], at_ms


def corrections_during(downtimes: Sequence[Downtime], run: Run) -> Iterator[Correction]:
    """Yield the records of a plain table's changelog that were written in these downtimes."""
    times_ms = run.kafka_timestamps
    for from_ms, until_ms in downtimes:
        if from_ms < max(times_ms) and min(times_ms) < until_ms:
            for key, at_ms in zip(run.keys, times_ms, strict=True):
                if key is not None and from_ms < at_ms < until_ms:
                    yield Correction(key, at_ms)

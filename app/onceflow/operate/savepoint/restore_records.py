"""Adapts the offsets and names inside saved rows and records to the restored application.

Offsets in a mirror or in a new internal topic can be lower than the saved ones. New records would
then sort before saved ones, or take the names of their timers.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

import orjson

from onceflow.decisions.order.sort_state import (
    SORT_HEADER,
    get_key_source,
    get_key_time_ms,
    get_source_id,
    pack_sort_key,
)
from onceflow.engine.execution.topic_subscription import RESTORE_HEADER
from onceflow.engine.failures.dead_letters import READERS
from onceflow.ids import Partition
from onceflow.kafka.cli_transaction_writer import OutgoingRecord
from onceflow.kafka.records import Headers, RecordRun
from onceflow.operate.savepoint.restore_plan import RestorePlan
from onceflow.operate.topic_headers import readdress_header

_TIMER_NAME: Final = re.compile(rb'"(left|right)/([^/"]+)/([-0-9.]+)"')
"""The name of an outer join's timer: the side, topic and offset of its record."""

_Rows = tuple[Sequence[bytes], Sequence[bytes]]


def _mark_as_copy(run: RecordRun, offset: int, headers: Headers | None) -> Headers:
    """Put the header first, because a sort key must be last."""
    others = [each for each in headers or () if each[0] != RESTORE_HEADER]
    return [(RESTORE_HEADER, f"{run.topic}/{run.number}/{offset}".encode()), *others]


class RecordAdapter:
    """Rewrites what a savepoint says about the partitions whose offsets have changed."""

    def __init__(self, plan: RestorePlan) -> None:
        self._plan = plan
        self._moved = {
            get_source_id(at.saved.partition): (get_source_id(partition), at)
            for partition, at in plan.inputs.items()
            if at.is_moved
        }

    def adapt_source(self, source: int, offset: int) -> tuple[int, int]:
        """Translate the source id and offset in a sort key, keeping their distance from the cut."""
        if source not in self._moved:
            return source, offset
        source, at = self._moved[source]
        return source, max(0, at.offset + min(0, offset - (at.saved.offset or 0)))

    def adapt_run(self, run: RecordRun, target: Partition) -> list[OutgoingRecord]:
        found = run.headers or [None] * len(run)
        headers = [
            each
            and [
                (name, value and self._adapt_header(run.topic, name, value)) for name, value in each
            ]
            for each in found
        ]
        if self._plan.repeats_records_in(target):
            headers = [_mark_as_copy(run, *each) for each in zip(run.offsets, headers, strict=True)]
        columns = zip(run.keys, run.values, run.kafka_timestamps, headers, strict=True)
        return [OutgoingRecord(*target, *each) for each in columns]

    def _adapt_header(self, topic: str, name: str, value: bytes) -> bytes:
        plan, target = self._plan, self._plan.topics[topic]
        if name == SORT_HEADER and (source := get_key_source(value))[0] in self._moved:
            return pack_sort_key(get_key_time_ms(value), *self.adapt_source(*source))
        if name == READERS and value.startswith(f'["{topic}"'.encode()):
            rest = orjson.loads(value)[1:]
            rest = [plan.new_names.get(e, e) if isinstance(e, str) else e for e in rest]
            ids = plan.savepoint.manifest.app_id, plan.app_id
            old, new = (b'"app":' + orjson.dumps(each) for each in ids)
            return orjson.dumps([target, *rest]).replace(old, new)
        return readdress_header(name, value, topic, target)

    def adapt_join_timers(self, batches: Iterable[_Rows]) -> Iterator[_Rows]:
        for keys, values in batches:
            yield [_TIMER_NAME.sub(self._rename_timer, each) for each in keys], values

    def adapt_join_buffer(self, batches: Iterable[_Rows]) -> Iterator[_Rows]:
        for keys, values in batches:
            parts = (each.partition(b"\n") for each in values)
            yield keys, [_TIMER_NAME.sub(self._rename_timer, head) + b + c for head, b, c in parts]

    def _rename_timer(self, found: re.Match[bytes]) -> bytes:
        """Add a dot, which no new name has. It does not change the order of the names."""
        side, topic, offset = found.groups()
        target = self._plan.topics.get(topic.decode(), topic.decode())
        return b'"%b/%b/%b."' % (side, target.encode(), offset)

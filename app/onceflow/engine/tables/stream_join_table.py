"""The table that buffers the records of a stream-stream join.

Each record first searches the buffer for matches, and is then added to the buffer. Records arrive
in batches from one partition. `join_buffer` defines how they are stored.

An outer join must emit a record even if it has no match. Such a record also gets a timer (see
`timers`). The record's first match cancels that timer.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Collection, Iterable, Mapping
from functools import partial
from itertools import chain, repeat
from operator import itemgetter
from typing import TYPE_CHECKING, Any, Final, cast

import orjson
from faust.types import AppT
from faust.windows import TumblingWindow

from onceflow.decisions.joins.stream_join import JoinInterval, JoinKind, JoinSide
from onceflow.engine.context.component_registry import get_component_registry
from onceflow.engine.event_time.late_records import divert_late_record
from onceflow.engine.event_time.windowed_table import CLOSING_WINDOWED_KIND, WindowedCodec
from onceflow.engine.execution.engine_faults import report_engine_fault
from onceflow.engine.execution.record_event import RecordEvent
from onceflow.engine.intake.topic_registry import TopicRegistry
from onceflow.engine.joins.join_buffer import (
    ExpiredJoinBufferBlocks,
    JoinBufferPartition,
    JoinSideLookupPlan,
    JoinSideSpec,
    build_join_side_spec,
    is_row_full,
)
from onceflow.engine.joins.key_formats import JoinKeyFormats
from onceflow.engine.joins.restored_join_records import RestoredJoinRecords
from onceflow.engine.output.oversized_records import RecordTooLarge, find_large_records
from onceflow.engine.stores.changelog_flush import PartitionRowChanges
from onceflow.engine.tables.table import Table
from onceflow.kafka.records import RecordRun
from onceflow.observe import metric_definitions
from onceflow.schemas.registered_schema import strip_schema_prefix
from onceflow.state.join_buffer_codec import (
    BufferedRecord,
    BufferedRecordBlock,
    pack_buffered_records,
    pack_joined_values,
    unpack_buffered_records,
)

if TYPE_CHECKING:
    from onceflow.engine.stores.table_partition import TablePartition
    from onceflow.engine.tables.timers import Timers

_RECORDS_PER_STEP: Final = 2_048
_PAIRS_PER_STEP: Final = 1_024
"""A join yields to the event loop each time it has matched this many pairs.

It also yields after ``_RECORDS_PER_STEP`` input records. The work between two yields (a step) takes
about 10 ms. Larger steps cost less per record.
"""

_UNESCAPED_BYTES: Final = bytes(range(0x20, 0x7F)).translate(None, b'"\\')
"""The ASCII characters that need no escaping in a JSON string."""

_get_timer_name: Final = itemgetter(1)


class StreamJoinResults:
    """A batch of stream-stream join results, as parallel lists.

    Each result is a matched pair or an unmatched record.

    Fields:
        keys: the record keys.
        lefts, rights: the left and right values. The missing side of an unmatched record is None.
        times_ms: the timestamp of each result. For a pair, it is the later of the two timestamps.
        offsets: the offsets of the records that produced the results.
    """

    __slots__ = ("keys", "lefts", "offsets", "rights", "times_ms")

    def __init__(self) -> None:
        self.keys: list[bytes | None] = []
        self.lefts: list[bytes | None] = []
        self.rights: list[bytes | None] = []
        self.times_ms: list[int] = []
        self.offsets: list[int] = []

    def get_own_and_other_values(
        self, side: JoinSide
    ) -> tuple[list[bytes | None], list[bytes | None]]:
        """Return ``(lefts, rights)`` for the left side, or ``(rights, lefts)`` for the right."""
        return (self.lefts, self.rights) if side is JoinSide.LEFT else (self.rights, self.lefts)

    def add_pairs(
        self, side: JoinSide, run: RecordRun, indexes: list[int], matches: list[BufferedRecord]
    ) -> None:
        """Append matched pairs of new and buffered records to the results.

        ``run`` is a batch of new records from the join side ``side``. Its record at ``indexes[i]``
        is paired with ``matches[i]``.
        """
        own, others = self.get_own_and_other_values(side)
        for index, (match_ms, _, value) in zip(indexes, matches, strict=True):
            at_ms = run.event_times[index]
            own.append(run.values[index])
            others.append(value)
            self.keys.append(run.keys[index])
            self.times_ms.append(at_ms if at_ms > match_ms else match_ms)  # noqa: FURB136 - `max` is slow
            self.offsets.append(run.offsets[index])


def encode_join_key(key: bytes) -> bytes:
    """Encode a record key as JSON, so that different keys never get the same encoding.

    A valid UTF-8 key becomes a JSON string. Any other key becomes ``{"hex": "..."}``.
    """
    if key.isalnum():  # ASCII letters and digits, which need no escaping in JSON
        return b'"%b"' % key
    try:
        return orjson.dumps(key.decode())
    except UnicodeDecodeError:
        return orjson.dumps({"hex": key.hex()})


def encode_join_keys(keys: list[bytes]) -> list[bytes]:
    """Encode a column of keys as `encode_join_key` does."""
    if b"".join(keys).translate(None, _UNESCAPED_BYTES):
        return [*map(encode_join_key, keys)]
    return [*map(bytes.join, keys, repeat((b'"', b'"')))]  # Each key separates the two quotes.


class StreamJoinBufferTable(Table):
    """The table that buffers the records of a stream-stream join.

    An outer join sets timers to emit the records that find no match. If a later deployment
    changes it to an inner join, these timers remain. The inner join must still cancel a
    record's timer when the record finds a match. Otherwise, changing back to an outer join
    would emit the record as unmatched.

    Args:
        app: The application.
        interval: The time range within which records match.
        sides: Maps each topic to the sides of the join that it feeds: left, right or both.
        unmatched_timers: The timers that emit records without a match; None for an inner
            join.
        kind: The join type.
        options: Further table options.

    Fields:
        sides: The ``sides`` argument.
        former_timers: Returns the timers that an earlier outer join left behind. Only an
            inner join calls this function.
    """

    former_timers: Callable[[], Timers]
    key_formats: JoinKeyFormats

    def __init__(
        self,
        app: AppT,
        interval: JoinInterval,
        sides: Mapping[str, Collection[JoinSide]],
        unmatched_timers: Timers | None,
        kind: JoinKind,
        **options: Any,
    ) -> None:
        super().__init__(app, value_type=bytes, **options)
        self.using_window(TumblingWindow(interval.block_ms / 1000))
        self.is_internal = True
        self.sides = {topic: [*played] for topic, played in sides.items()}
        self.fed_by = frozenset(sides)
        if unmatched_timers is not None:
            unmatched_timers.fed_by, unmatched_timers.unmatched_join = self.fed_by, self
        part = partial(JoinBufferPartition, self.sides, interval)
        codec = partial(WindowedCodec, encode=pack_buffered_records, decode=unpack_buffered_records)
        self.set_kind(
            CLOSING_WINDOWED_KIND._replace(
                part=part, codec=codec, grace=interval, due=ExpiredJoinBufferBlocks
            )
        )
        self._roles = {
            topic: tuple([build_join_side_spec(side, kind, interval) for side in played])
            for topic, played in sides.items()
        }
        self.unmatched_timers = unmatched_timers
        naming = get_component_registry(app)[TopicRegistry].schema_topics
        self._registry_keyed_topics = {
            topic for topic, each in naming.items() if each.keys is not None
        }
        self._pair_count = 0
        self._interval = interval
        self._restored: dict[int, RestoredJoinRecords] = {}

    def open_part(self, number: int, store: Any) -> TablePartition:
        part = super().open_part(number, store)
        if self.unmatched_timers is not None:
            self._restored[number] = RestoredJoinRecords(store, part.codec.name)
        return part

    def close_part(self, number: int) -> None:
        super().close_part(number)
        self._restored.pop(number, None)

    def find_unmatched_time_ms(self, number: int, timer: str, key: bytes, set_ms: int) -> int:
        """Return when the record whose timer was set for ``set_ms`` counts as unmatched.

        The result is later than ``set_ms`` only if a deployment has since widened ``within``.
        """
        side_name, topic, _ = timer.split("/")
        side = JoinSide(side_name)
        wait_ms = max(0, self._interval.match_range_ms(side)[1]) + 1
        if topic in self._registry_keyed_topics:
            key = strip_schema_prefix(key)
        at_ms = self._restored[number].find_time_ms(
            side, encode_join_key(key), timer, set_ms - wait_ms, set_ms
        )
        return set_ms if at_ms is None else max(set_ms, at_ms + wait_ms)

    def join_records(self, event: RecordEvent, stop: int) -> tuple[int, StreamJoinResults]:
        """Match new records against the join buffer, and then buffer them for later matches.

        The call works through the batch that contains ``event``. It starts at ``event`` and ends
        before the index ``stop``. It ends earlier if it reaches its limit on records or on
        results.

        Late records are not joined, and go to the late topic. Tombstones are ignored.

        Returns:
            The batch index of the first record that was not processed, and the join results.

        Raises:
            StaleAttempt, TopologyError: writing to the table is not allowed now; see
                `part_for_write`.
        """
        part = cast("JoinBufferPartition", self.part_for_write())
        run, index, results = event.batch.run, event.index, StreamJoinResults()
        self.key_formats.check_keys(run)
        stop = min(stop, index + _RECORDS_PER_STEP)
        unmatchable = {*_find_unmatchable_records(run, index, stop, part.late.late_before_s)}
        if part.floors is not None:
            unmatchable.update(each for each in range(index, stop) if _is_late(part, run, each))
        large = find_large_records(
            run.keys[index:stop], run.values[index:stop], part.size_limit.safe_bytes
        )
        for other in sorted({*unmatchable, *(index + each for each in large), stop}):
            if index < other:
                index = self._join_record_range(part, run, index, other, results)
            if index == stop or len(results.keys) >= _PAIRS_PER_STEP:
                break
            if index in unmatchable:
                self._handle_unmatchable_record(part, event, index, results)
            else:
                self._join_large_record(part, run, index, results)
            index += 1
        return index, results

    def _join_large_record(
        self, part: JoinBufferPartition, run: RecordRun, index: int, results: StreamJoinResults
    ) -> None:
        """Join one record, and raise `RecordTooLarge` if its buffer row does not fit into Kafka.

        The record has had effects by then, so its failure aborts the transaction.
        """
        try:
            self._join_record_range(part, run, index, index + 1, results)
            [text] = self._encode_keys(run, index, index + 1)
            [(plan, _)] = part.plan_lookups(self._roles[run.topic], [run.event_times[index]])
            for search in plan.searches:
                part.check_newest_rows(search.own, text)
        except RecordTooLarge as error:
            raise error.attribute_to(run.partition, index, run.offsets[index]) from None

    def _encode_keys(self, run: RecordRun, start: int, stop: int) -> list[bytes]:
        keys = cast("list[bytes]", run.keys[start:stop])
        if run.topic in self._registry_keyed_topics:
            keys = [strip_schema_prefix(key) for key in keys]
        return encode_join_keys(keys)

    def _handle_unmatchable_record(
        self, part: JoinBufferPartition, event: RecordEvent, index: int, results: StreamJoinResults
    ) -> None:
        """Handle a record that cannot match: a tombstone, a late record, or one without a key."""
        run = event.batch.run
        value, at_ms, roles = run.values[index], run.event_times[index], self._roles[run.topic]
        if value is None:
            return
        if _is_late(part, run, index):
            missed = [((at_ms + r.first_ms) / 1000, (at_ms + r.last_ms) / 1000) for r in roles]
            late = RecordEvent(event.channel, event.batch, index, None)
            divert_late_record(self, part, late, missed)
            return
        # The record has no key. As in SQL, that equals no other key.
        for role in roles:
            if role.emits_unmatched:
                own, matches = results.get_own_and_other_values(role.side)
                own.append(value)
                matches.append(None)
                results.keys.append(None)
                results.times_ms.append(at_ms)
                results.offsets.append(run.offsets[index])

    def _join_record_range(
        self,
        part: JoinBufferPartition,
        run: RecordRun,
        start: int,
        stop: int,
        results: StreamJoinResults,
    ) -> int:
        """Join the records ``run[start:stop]``, and add the joined pairs to ``results``.

        Joining stops early once ``results`` holds `_PAIRS_PER_STEP` results. Return the index of
        the first record that was not processed, or ``stop`` if all records were processed.
        """
        roles, index = self._roles[run.topic], start
        texts = self._encode_keys(run, start, stop)
        try:
            plans = part.plan_lookups(roles, run.event_times[start:stop])
            part.prefetch_rows(plans, texts)
            for plan, count in plans:
                plan_keys = texts[index - start : index - start + count]
                index = self._join_in_segments(plan.searches, run, index, plan_keys, results)
                if len(results.keys) >= _PAIRS_PER_STEP:
                    break
            values = cast("list[bytes]", run.values[start:index])
            part.account_for_buffered_records(
                index - start, (sum(map(len, values)) + index - start) * len(roles)
            )
        except Exception as error:
            report_engine_fault(error)
            raise
        return index

    def _join_in_segments(
        self,
        searches: tuple[JoinSideLookupPlan, ...],
        run: RecordRun,
        index: int,
        texts: list[bytes],
        results: StreamJoinResults,
    ) -> int:
        """Join new records with the buffered records, and add the new records to the buffer.

        The join buffer is divided into time spans (segments). The method stops early if there
        are many matches.

        Args:
            searches: the segments to search, and the segment that stores the new records. Pass
                only records that all need the same segments.
            run: the batch that contains the new records.
            index: the index of the first new record in ``run``.
            texts: the encoded keys of the new records.
            results: receives the matches.

        Returns:
            The index in ``run`` of the first record that was not processed.
        """
        # In a self-join, each record must also match the earlier records of the same run.
        step = len(texts) if len(searches) == 1 else 1
        for start in range(0, len(texts), step):
            step_keys = texts[start : start + step]
            timer_names = [
                self._find_matches(search, run, index, step_keys, results) for search in searches
            ]
            stop = index + len(timer_names[0])
            for search, names in zip(searches, timer_names, strict=True):
                waiting = zip(
                    run.event_times[index:stop], names, run.values[index:stop], strict=True
                )
                search.own.buffer_records(step_keys, cast("Iterable[BufferedRecord]", waiting))
            index = stop
            if len(results.keys) >= _PAIRS_PER_STEP:
                break
        return index

    def _find_matches(
        self,
        search: JoinSideLookupPlan,
        run: RecordRun,
        start: int,
        texts: list[bytes],
        results: StreamJoinResults,
    ) -> list[str]:
        """Match new records against buffered records, and add the pairs to ``results``.

        The new records begin at index ``start`` of the batch ``run``, and ``texts`` holds their
        encoded keys. Once ``results`` has `_PAIRS_PER_STEP` pairs, the remaining records are left
        unprocessed.

        In an outer join, a record without a match may get a timer. The timer emits the record if
        no match arrives in time.

        Returns:
            The timer name of each processed record, or "" for a record without a timer.
        """
        role, timers, times_ms = search.role, self.unmatched_timers, run.event_times
        segments = [segment for segment in search.others if segment.rows]
        room, stop = _PAIRS_PER_STEP - len(results.keys), start + len(texts)
        indexes: list[int] = []
        matches: list[BufferedRecord] = []
        names: list[str] = []
        for index, text in enumerate(texts, start):
            for segment in segments:
                block = segment.rows.get(text)
                if block is None:
                    continue
                first_ms, last_ms = times_ms[index] + role.first_ms, times_ms[index] + role.last_ms
                for record in chain(*segment.get_rows(text)) if is_row_full(block) else block:
                    if first_ms <= record[0] <= last_ms:
                        indexes.append(index)
                        matches.append(record)
            if timers is not None:
                own_matches = matches[bisect_left(indexes, index) :]
                names.append(self._update_unmatched_timers(search, run, index, text, own_matches))
            if len(matches) >= room:
                stop = index + 1
                break
        if matches:
            results.add_pairs(role.side, run, indexes, matches)
            self._pair_count += len(matches)
        return names or [""] * (stop - start)

    def _update_unmatched_timers(
        self,
        search: JoinSideLookupPlan,
        run: RecordRun,
        index: int,
        text: bytes,
        matches: list[BufferedRecord],
    ) -> str:
        """Set or cancel an outer join's timers after a new record has searched for matches.

        An outer join also emits records that never find a match, from one side or from both. On
        such a side, each buffered record that is waiting for its first match has a timer.

        If the new record has ``matches``, the timers of those records are cancelled. If it has
        none, and its side of the join emits unmatched records, it gets a timer itself. The new
        record is at ``index`` in ``run``, and ``text`` is its encoded key.

        Returns:
            The name of the new record's timer, or "" if it needs none.
        """
        role = search.role
        if not matches:
            return self._set_unmatched_timer(role, run, index) if role.emits_unmatched else ""
        if any(map(_get_timer_name, matches)):
            timers, at_ms = cast("Timers", self.unmatched_timers), run.event_times[index]
            for segment in search.others:
                for block in segment.get_rows(text):
                    self._cancel_unmatched_timers(
                        timers, block, at_ms + role.first_ms, at_ms + role.last_ms
                    )
        return ""

    def _cancel_unmatched_timers(
        self, timers: Timers, block: BufferedRecordBlock, first_ms: int, last_ms: int
    ) -> None:
        """Cancel the timers of buffered records that have just found their first match.

        The timers would otherwise emit these records as unmatched.
        """
        for place, (at_ms, name, value) in enumerate(block):
            if name and first_ms <= at_ms <= last_ms:
                timers.cancel(name)
                # The row in the store may keep the name: a cancelled timer does not fire.
                block[place] = (at_ms, "", value)

    def _set_unmatched_timer(self, role: JoinSideSpec, run: RecordRun, index: int) -> str:
        """Set an outer join's timer for a record without a match, and return the timer's name.

        The timer emits the record as unmatched once no match can arrive.
        """
        name = f"{role.side}/{run.topic}/{run.offsets[index]}"
        at_ms = run.event_times[index]
        reach_ms = max(at_ms, at_ms + role.last_ms)
        value = run.values[index]
        pair = (
            pack_joined_values(value, None)
            if role.side is JoinSide.LEFT
            else pack_joined_values(None, value)
        )
        content = pack_joined_values(run.keys[index], pair)
        cast("Timers", self.unmatched_timers).set_first_timer_of_key(name, reach_ms + 1, content)
        return name

    def seal(self) -> dict[int, PartitionRowChanges]:
        sealed = {
            number: part.seal()
            for number, part in self.select_parts(self.context.visited_numbers).items()
            if part.is_dirty or (part.closed is not None and part.closed.is_new)
        }
        return {number: rows for number, rows in sealed.items() if len(rows)}

    def on_commit(self) -> None:
        """Mark the pending changes as committed, and update the metric of joined pairs."""
        super().on_commit()
        if self._pair_count:
            self.context.metrics.update(
                metric_definitions.PAIRS_JOINED, self._pair_count, self.name
            )
            self._pair_count = 0

    def on_abort(self) -> None:
        super().on_abort()
        self._pair_count = 0


def _is_late(part: JoinBufferPartition, run: RecordRun, index: int) -> bool:
    late = part.late
    if part.floors is not None:
        floor_ms = part.floors.find_for_key(run.partition, run.keys[index])
        late = max(late, part.grace.bounds(floor_ms))
    return run.event_times[index] / 1000 < late.late_before_s


def _find_unmatchable_records(
    run: RecordRun, start: int, stop: int, late_before_s: float
) -> list[int]:
    """Return the indexes of the records that cannot match anything in a join.

    These are tombstones, records without a key, and late records, whose event time is before
    ``late_before_s``. Only the indexes in ``range(start, stop)`` are checked.
    """
    keys, values, times_ms = run.keys, run.values, run.event_times
    if (
        None not in keys[start:stop]
        and None not in values[start:stop]
        and min(times_ms[start:stop]) / 1000 >= late_before_s
    ):
        return []
    return [
        index
        for index in range(start, stop)
        if keys[index] is None or values[index] is None or times_ms[index] / 1000 < late_before_s
    ]

"""Keeps a record late that was late in its key's partition before a shuffle.

See `decisions.event_time.old_partition_times`. A table partition has floors only until its own
watermark has passed them all.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from msgspec import structs

from onceflow.decisions.event_time.watermarks import WatermarkState, max_ignoring_none
from onceflow.engine.clients.old_partition_lookup import find_old_partition
from onceflow.engine.execution.record_event import RecordEvent
from onceflow.state.set_table_codec import unquote_raw_bytes
from onceflow.state.window_key_codec import to_record_key

if TYPE_CHECKING:
    from onceflow.decisions.event_time.old_partition_times import OldPartitionTimes
    from onceflow.decisions.event_time.watermarks import FeedingTopics
    from onceflow.decisions.rescale_plan import RescaleState


class WatermarkFloors:
    """The watermarks that one table had in the old partitions. It is valid for one epoch.

    Args:
        compute_watermark_ms: Returns the table's watermark for given watermarks of its inputs.
    """

    def __init__(
        self,
        rescale: RescaleState,
        table: str,
        grace_ms: int,
        current: WatermarkState,
        compute_watermark_ms: Callable[[WatermarkState], int | None],
    ) -> None:
        self._rescale, self._table, self._grace_ms = rescale, table, grace_ms
        self._current, self._compute_watermark_ms = current, compute_watermark_ms
        self._shuffles = [each for each in rescale.old_times if table in each.closed_ms]
        self._floors_ms: dict[tuple[int, int], int | None] = {}

    def may_exceed(self, watermark_ms: int | None, feeds: FeedingTopics) -> bool:
        """Return whether any key may have a floor above the table's watermark."""
        return any(
            at_ms > (watermark_ms or 0)
            for old in self._shuffles
            for at_ms in (
                old.last_closed_ms[self._table] + self._grace_ms,
                min([old.highest_ms.get(each, 0) for each in feeds], default=0),
            )
        )

    def find_for_key(self, partition: tuple[str, int], key: bytes | None) -> int | None:
        """Return the floor of a record key in an input partition."""
        return max_ignoring_none(*[self._find(old, partition, key) for old in self._shuffles])

    def find_for_event(self, event: object) -> int | None:
        """Return the floor of an input record. A callback has none: it runs at its due time."""
        if not isinstance(event, RecordEvent) or hasattr(event.batch, "due_ms"):
            return None
        return self.find_for_key(event.batch.partition, event.batch.run.keys[event.index])

    def find_for_table_key(self, text: bytes) -> int | None:
        """Return the floor of a table key, given as JSON."""
        raw = unquote_raw_bytes(text)
        key = to_record_key(text) if raw is text else raw
        is_json = self._table in self._shuffles[-1].json_keyed
        return self.find_for_key(("", 0), text if is_json else key)

    def _find(
        self, old: OldPartitionTimes, partition: tuple[str, int], key: bytes | None
    ) -> int | None:
        number = find_old_partition(self._rescale, old.count, partition, key)
        if (old.count, number) not in self._floors_ms:
            inputs = {
                each: structs.replace(at, watermark_ms=old.inputs[each.topic][number].watermark_ms)
                for each, at in self._current.inputs.items()
                if each.topic in old.inputs
            }
            closed_ms = old.closed_ms[self._table][number]
            self._floors_ms[old.count, number] = max_ignoring_none(
                self._compute_watermark_ms(WatermarkState({**self._current.inputs, **inputs})),
                None if closed_ms is None else closed_ms + self._grace_ms,
            )
        return self._floors_ms[old.count, number]


def create_floors_of_close_times(
    rescale: RescaleState | None, table: str, expires_ms: int
) -> WatermarkFloors | None:
    """Return the floors of a table with ``expires=``, which has close times but no watermark."""
    if rescale is None or not rescale.old_times:
        return None
    return WatermarkFloors(rescale, table, expires_ms, WatermarkState({}), lambda _: None)

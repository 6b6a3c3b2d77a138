"""The calls with which readers reach the layers above `RecordDeliveryGate`.

Those layers need the gate themselves, so they cannot be its constructor arguments. No hook has a
default: without ``on_exhausted``, for example, a record would be skipped without a dead letter.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from onceflow.decisions.dataflow import Access
    from onceflow.engine.execution.merge_protocol import MergeParticipant
    from onceflow.engine.execution.stream_reader import InFlightBatch
    from onceflow.ids import Partition


@dataclass(frozen=True, slots=True, kw_only=True)
class GateHooks:
    """The argument of `RecordDeliveryGate.connect`.

    Attributes:
        get_cursors: Returns the subscriptions that read a partition.
        find_merge_reader: Returns a subscription's place in the merge of a partition, if any.
        has_punctuator: Returns whether callbacks may have to run before any record.
        on_batch_finished: All readers of a batch have read it.
        on_reader_idle: The reader of a subscription has run out of records.
        on_misrouted: A reader has reached a record that belongs in another partition.
        on_exhausted: An agent has reached a record for which it has no retries left.
        on_missing_time: An agent has reached a record without an event time.
        check_oversized: A record has ended while a table entry is too large for Kafka.
        on_first_access: A record is the first of its subscription to use a table or topic.
        on_table_used: The same for a table, once its edge is in the dataflow graph.
        on_record_passed: For a request, a subscription of a merge passes a record in flight.
        on_partition_access: A record uses state, or names a partition, so that its result may
            depend on the partition count.
    """

    get_cursors: Callable[[Partition], Sequence[Any]]
    find_merge_reader: Callable[[Any, Partition], MergeParticipant | None]
    has_punctuator: Callable[[], bool]
    on_batch_finished: Callable[[InFlightBatch], None]
    on_reader_idle: Callable[[Any], None]
    on_misrouted: Callable[[InFlightBatch], None]
    on_exhausted: Callable[[InFlightBatch, str], None]
    on_missing_time: Callable[[InFlightBatch, str], None]
    check_oversized: Callable[[], None]
    on_first_access: Callable[[Any, Access, str], None]
    on_table_used: Callable[[Any, str], None]
    on_record_passed: Callable[[Any], None]
    on_partition_access: Callable[[Any, Access, str], None]


def _ignore(*_: object) -> None:
    pass


NO_HOOKS: Final = GateHooks(
    get_cursors=lambda _: (),
    find_merge_reader=_ignore,
    has_punctuator=bool,
    on_batch_finished=_ignore,
    on_reader_idle=_ignore,
    on_misrouted=_ignore,
    on_exhausted=_ignore,
    on_missing_time=_ignore,
    check_oversized=_ignore,
    on_first_access=_ignore,
    on_table_used=_ignore,
    on_record_passed=_ignore,
    on_partition_access=_ignore,
)
"""The hooks of a gate whose records belong to no transaction, such as the replies of ``ask``."""

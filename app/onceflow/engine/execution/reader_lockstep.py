"""Keeps several agents that read the same partition close to the same offset.

A commit needs all readers of a partition to be at the same offset. If a fast agent were
thousands of records ahead, the commit would wait for the slow agent to catch up. Polled
records are therefore cut into slices (``InputPartition.piece``). A slice is at most about one
second of work for the slowest reader. The next slice is delivered when every reader has
finished the previous slice. `RecordIntake` queues the records in the meantime. For slow agents,
`reader_pacing` also bounds the lead across partitions.

A reader that has recently failed on a record gets each slice before the other readers. If it
fails again, the others have not yet sent or written anything for the failing record. The
transaction can then commit up to that record.
"""

from __future__ import annotations

from collections.abc import Iterable
from math import log
from operator import attrgetter
from typing import TYPE_CHECKING, Final

from onceflow.engine.execution.input_partition import InputPartition
from onceflow.environment import env
from onceflow.kafka.records import RecordRun
from onceflow.limits import PIECE_RECORDS_MAX

if TYPE_CHECKING:
    from onceflow.engine.execution.cursor import SubscriptionCursor
    from onceflow.ids import Partition

PIECE_S_LONG = 1.0
"""A chunk of records is too large if the agents take longer than this to process it.

Agents that share a partition get its records in chunks. A slow chunk delays commits.
"""

PIECE_S_SHORT = 0.1
"""The processing time below which a chunk of records counts as fast.

Agents that share a partition get its records in chunks. After a fast chunk, the chunk size
may grow.
"""


_PRIORITY_S: Final = 60.0
"""How many seconds an agent keeps priority after one of its records has failed.

An agent with priority gets each record before the other agents on that partition. If it
fails again, the other agents have not seen the failing record yet, so the transaction can
commit without that record. The time is limited, because the other agents have to wait.
"""


def prioritize_reader(reader: SubscriptionCursor) -> None:
    """Deliver each record to ``reader`` before the other readers, for a limited time.

    Call this function when ``reader`` has failed on a record. If it then fails on another
    record, the other readers have not seen that record yet. So the transaction can commit
    up to that record. The priority lasts for ``_PRIORITY_S`` seconds.
    """
    reader.first_until_s = max(reader.first_until_s, env.monotonic() + _PRIORITY_S)


def make_readers_wait_for_priority(
    partition: Partition, readers: Iterable[SubscriptionCursor]
) -> None:
    """If one reader of a partition has priority, pause the other readers until it is done.

    A reader has priority for a while after it has failed on a record. It then processes the
    queued records first. If it fails again, the other readers have not seen the failing
    record yet, so they have no sends or writes to undo.
    """
    *others, first = sorted(readers, key=attrgetter("first_until_s"))
    if others and first.first_until_s > env.monotonic():
        first.followers[partition] = others
        # Another one may have gone first until now, and they would wait for each other.
        first.paused.discard(partition)
        first.waiters.wake_all()
        for each in others:
            each.followers.pop(partition, None)
            each.paused.add(partition)
            each.requeue_if_blocked(None)


def let_other_readers_catch_up(
    reader: SubscriptionCursor, partition: Partition, others: Iterable[SubscriptionCursor]
) -> None:
    """Wake a partition's other readers, because ``reader`` must wait for them to catch up.

    Readers that were paused to let ``reader`` go first are resumed.
    """
    for each in reader.followers.pop(partition, ()):
        each.paused.discard(partition)
    for each in others:
        if each is not reader:
            each.is_awaited = any(held.partition == partition for held in each.collected)
            each.waiters.wake_all()


def start_lockstep_slice(at: InputPartition, piece: RecordRun) -> None:
    """Make the records ``piece`` the partition's current slice.

    A slice is a small batch. All agents must finish it before any agent gets the next slice.
    """
    at.piece = piece, env.monotonic()


def finish_lockstep_slice(at: InputPartition, run: RecordRun, last_s: float) -> bool:
    """If ``run`` is the partition's current slice, end the slice and return True.

    A slice is a small batch that all agents must finish before they get more records. Its
    processing time determines the size of the next slice.

    ``last_s`` is the time when the agents finished the previous slice of this topic, in any
    partition. Before ``last_s``, ``run`` was only waiting for its turn. That wait does not count
    as processing time.
    """
    if at.piece is None or at.piece[0] is not run:
        return False
    # Until `last_s`, the slice was only waiting for its turn.
    began_s, at.piece = max(at.piece[1], last_s), None
    _adapt_slice_size_to_duration(at, len(run), env.monotonic() - began_s)
    return True


def _adapt_slice_size_to_duration(at: InputPartition, records: int, seconds: float) -> None:
    """Set the size of a partition's next slice, based on how long the last slice took.

    A slice is a small batch that all agents must finish before they get more records. The
    last slice had ``records`` records, and took ``seconds`` to process.

    Slices grow if they are fast, and shrink if they are slow. Slow slices also grow if their
    duration hardly depends on their size, because smaller slices would not be faster.
    """
    if seconds > PIECE_S_LONG:
        before = at.slow
        if before is not None and before[0] == records > 1 and seconds < 2 * before[1]:
            return  # no new information: the last piece had the same size
        at.slow = records, seconds
        if before is None:  # the next piece shows whether that helps
            at.piece_records = max(1, records // 2)
            return
        exponent = _estimate_time_exponent(before, at.slow)
        if exponent < 1 / 2:
            at.piece_records = min(PIECE_RECORDS_MAX, records * (8 if exponent < 1 / 8 else 2))
        else:
            at.piece_records = max(1, min(at.piece_records, records) // 4)
    elif seconds < PIECE_S_SHORT and records == at.piece_records:
        at.piece_records = min(PIECE_RECORDS_MAX, records * 2)


def _estimate_time_exponent(before: tuple[int, float], now: tuple[int, float]) -> float:
    """Estimate how an agent's processing time grows with the number of records in a slice.

    ``before`` and ``now`` are two (records, seconds) measurements. The result is the exponent
    in ``seconds ~ records ** exponent``:

    - 1 means that twice as many records take twice as long.
    - 0 means that every slice takes the same time, as with a bulk insert. Smaller slices would
      then only lower the throughput.
    """
    size, taken = now[0] / before[0], now[1] / before[1]
    if size == 1:
        # After two single-record samples, 0 makes the caller try larger slices again.
        return 0 if now[0] == 1 else 1
    return log(taken) / log(size)

"""Keeps the readers of one partition together where there are several.

An epoch ends when all readers of a partition stand at the same offset. If a fast agent read
thousands of records ahead, the closing gate would wait for the slow one. So runs are cut into
pieces that the slowest reader reads in about a second, and the next piece is handed out when every
reader has read the one before. `Intake` has the queues of what waits for that.

A reader whose records fail reads a piece before the others get it. So these have had
no effects of a record that fails, and the epoch can end without it.
"""

from __future__ import annotations

from collections.abc import Iterable
from math import log
from operator import attrgetter
from typing import TYPE_CHECKING, Final

from onceflow.engine.execution.input_partition import Input
from onceflow.environment import env
from onceflow.kafka.records import Run
from onceflow.limits import PIECE_RECORDS_MAX, PIECE_S_LONG, PIECE_S_SHORT

if TYPE_CHECKING:
    from onceflow.engine.execution.gate import Cursor
    from onceflow.ids import Partition

_FIRST_S: Final = 60.0
"""How long a reader goes first after a failure. Readers that take turns wait for each other."""


def go_first(reader: Cursor) -> None:
    """Let a reader go first for a while: one of its records has failed."""
    reader.first_until_s = max(reader.first_until_s, env.monotonic() + _FIRST_S)


def order(partition: Partition, readers: Iterable[Cursor]) -> None:
    """Let the readers of a partition wait for the one that goes first, if there is one."""
    *others, first = sorted(readers, key=attrgetter("first_until_s"))
    if others and first.first_until_s > env.monotonic():
        first.followers[partition] = others
        # Another one may have gone first until now, and they would wait for each other.
        first.resting.discard(partition)
        first.waiters.wake_all()
        for each in others:
            each.followers.pop(partition, None)
            each.resting.add(partition)
            each.set_aside(None)


def let_catch_up(reader: Cursor, partition: Partition, others: Iterable[Cursor]) -> None:
    """Let the other readers of a partition come as far as one that has to wait for them."""
    for each in reader.followers.pop(partition, ()):
        each.resting.discard(partition)
    for each in others:
        if each is not reader:
            each.is_awaited = any(held.partition == partition for held in each.collected)
            each.waiters.wake_all()


def began(at: Input, piece: Run) -> None:
    """Record that the readers of a partition get a piece now."""
    at.piece = piece, env.monotonic()


def finished(at: Input, run: Run, last_s: float) -> bool:
    """Return whether a run that all readers have read was the piece under way.

    ``last_s`` is when the readers had read the last piece, of any partition: until then this one
    has waited for them.
    """
    if at.piece is None or at.piece[0] is not run:
        return False
    began_s, at.piece = max(at.piece[1], last_s), None
    _measure(at, len(run), env.monotonic() - began_s)
    return True


def _measure(at: Input, records: int, seconds: float) -> None:
    """Set the size of the next piece."""
    if seconds > PIECE_S_LONG:
        before = at.slow
        if before is not None and before[0] == records > 1 and seconds < 2 * before[1]:
            return  # nothing new is known: the last piece had as many
        at.slow = records, seconds
        if before is None:  # the next piece shows whether that helps
            at.piece_records = max(1, records // 2)
            return
        growth = _growth(before, at.slow)
        if growth < 1 / 2:
            at.piece_records = min(PIECE_RECORDS_MAX, records * (8 if growth < 1 / 8 else 2))
        else:
            at.piece_records = max(1, min(at.piece_records, records) // 4)
    elif seconds < PIECE_S_SHORT and records == at.piece_records:
        at.piece_records = min(PIECE_RECORDS_MAX, records * 2)


def too_long(inputs: Iterable[Input]) -> None:
    """Make pieces smaller after a drain that ran out of time."""
    for at in inputs:
        if at.piece is not None:
            at.piece_records = max(1, at.piece_records // 4)


def _growth(before: tuple[int, float], now: tuple[int, float]) -> float:
    """Return how the time of a piece grows with its records, from two pieces (records, seconds).

    1 means twice as long for twice as many. 0 means as long for any number, as a bulk insert takes,
    or any piece on a busy machine: smaller ones would only be slower. After two single records it
    returns 0, so that larger pieces are tried again.
    """
    size, taken = now[0] / before[0], now[1] / before[1]
    if size == 1:
        return 0 if now[0] == 1 else 1
    return log(taken) / log(size)

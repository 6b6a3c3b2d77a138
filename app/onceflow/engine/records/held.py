"""Records in hand that move on into the next epoch, because they have had no effects yet.

An agent that awaits a service keeps its record in hand for as long as the service takes. If every
commit waited for that, one call that hangs would stop all agents of the worker. So an epoch is
committed without such a record, as if it was unread (`hold`). Until the next epoch is open its
agent does not go on, whatever it waits for: an effect in between would belong to neither epoch.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Generator, Iterable, Mapping
from functools import partial
from time import monotonic
from types import coroutine
from typing import TYPE_CHECKING, Any

from onceflow.engine.records.gate import Cursor, Gate, is_overtaken, limit
from onceflow.engine.records.lockstep import go_first, goes_first_again
from onceflow.engine.records.reader import HELD
from onceflow.engine.records.undo import Undo
from onceflow.errors import StaleAttempt

if TYPE_CHECKING:
    from onceflow.engine.records.event import RecordEvent


def refuse_held(event: RecordEvent, what: str) -> None:
    """Refuse an effect of a record that is on its way into the next epoch.

    Its agent does not run, but a task that the agent has started may.
    """
    if event.live is HELD:
        event.channel.cursor.gate.is_torn = True
        raise StaleAttempt(
            f"A task that an agent has started {what} while an epoch was being committed without "
            "the agent's record. This is dropped, and the record is processed again; nothing to do."
        )


def hold(gate: Gate, cursors: Iterable[Cursor]) -> None:
    """Let the closing gate wait no longer for records in hand that have had no effects yet.

    One that another agent has read already cannot move on into the next epoch. An agent that has to
    read on elsewhere is not stopped: the gate would wait for it.
    """
    for cursor in cursors:
        record = _untouched(cursor)
        if record is None or record.batch.partition not in gate.partitions:
            continue  # of a partition that has left: its attempt is dropped
        own = record.batch.partition
        if any(p != own and cursor.is_behind(p, at) for p, at in gate.limits.items()):
            continue
        cursor.held, partition = record, record.batch.partition
        limit(gate, partition)
        if gate.limits.get(partition) == record.offset:
            cursor.is_slow, record.live = True, HELD
            if cursor.followers:
                go_first(cursor)  # for as long as it is slow
        else:
            cursor.held = None
            limit(gate, partition)
            go_first(cursor)
    gate.progressed()


def in_hand(cursors: Iterable[Cursor]) -> dict[Cursor, RecordEvent]:
    """Return the records in hand that have had no effects yet."""
    found = {cursor: _untouched(cursor) for cursor in cursors}
    return {cursor: record for cursor, record in found.items() if record is not None}


def spares_others(before: Mapping[Cursor, RecordEvent], now: Mapping[Cursor, RecordEvent]) -> bool:
    """Return whether a replay helps, in which agents go first that others wait for.

    These have had the same record in hand for a while. `hold` could not leave it to the next epoch,
    because other agents have read what comes after it.
    """
    stuck = [cursor for cursor, record in now.items() if before.get(cursor) is record]
    replayed = [goes_first_again(cursor) for cursor in stuck]
    return any(replayed)


def _untouched(cursor: Cursor) -> RecordEvent | None:
    """Return the only record that an agent has in hand, if it is its last and has no effects."""
    if cursor.in_progress != 1 or cursor.collected or cursor.unacknowledged:
        return None
    in_hand = [held for reader in cursor.readers if (held := reader.in_hand()) is not None]
    if len(in_hand) != 1 or in_hand[0].blamed.records != 1:
        return None
    record: RecordEvent = in_hand[0].record
    is_carried = all(reader.is_restarted for reader in cursor.readers)
    if not (is_carried and record.live is True and record.is_untouched):
        return None
    return None if is_overtaken(cursor, record.batch.partition, record.offset) else record


def _with_undo(resume: Callable[[], Any], gate: Gate) -> Any:
    """Run an actor until it waits. If it raises, its last record keeps its savepoints."""
    undo = gate.undo = Undo()
    try:
        waited_for = resume()
    finally:
        gate.undo = None
        undo.release()
    undo.keep()
    return waited_for


@coroutine
def held_between(
    running: Awaitable[None],
    gate: Gate,
    present: Callable[[], RecordEvent | None],
    undo_until_s: float,
) -> Generator[Any, Any, None]:
    """Run an actor, which goes on only while its ``present`` record is not held.

    Until ``undo_until_s`` on the monotonic clock, its records take savepoints; see `undo`.
    """
    steps: Any = running.__await__()
    resume: Callable[[], Any] = partial(next, steps)
    while True:
        try:
            waited_for = resume() if monotonic() > undo_until_s else _with_undo(resume, gate)
        except StopIteration:
            return
        try:
            yield waited_for
            resume = partial(steps.send, None)
        except GeneratorExit:
            steps.close()
            raise
        except asyncio.CancelledError as error:
            resume = partial(steps.throw, error)
            continue
        except BaseException as error:  # noqa: BLE001 - the actor gets it
            resume = partial(steps.throw, error)
        try:
            while (record := present()) is not None and record.live is HELD:
                yield from gate.opened.wait().__await__()
        except asyncio.CancelledError as error:
            resume = partial(steps.throw, error)

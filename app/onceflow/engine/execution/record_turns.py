"""Lets records that must not overlap take turns in their task.

A record, list or batch holds a `Turn` while its reader works on it. The next record of a partition
stays unread for as long as a *rival* subscription, which may be its own, holds a turn that excludes
it. So a waiting record is not in flight: no commit waits for it, it has no processing timeout, and
an abort or a rebalance leaves nothing to repair. Its reader works on other partitions meanwhile.

A waiting record leaves a *claim*, which later records of rivals respect, so that nobody starves.
A claim whose turn has come lapses unless it is used at once, so claims cannot deadlock.

`calls.turn_planning` decides who is whose rival.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Collection, Generator, Hashable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from enum import IntEnum
from itertools import count
from typing import TYPE_CHECKING, Any, Final, Protocol

from faust import current_event

if TYPE_CHECKING:
    from onceflow.engine.execution.stream_reader import InFlightBatch
    from onceflow.ids import Partition

_OFFER_S: Final = 0.005
"""How long rivals wait for a reader that has been woken for its turn, but may have other work."""

next_sequence: Final = count(1).__next__
"""Returns a position in the serial order that is later than all before."""

_Key = bytes | None

_EVERY_KEY: Final[Collection[_Key]] = [None]
"""By its identity, stands for the keys of a record that waits for its whole task."""


class TurnScope(IntEnum):
    """Which records of a task a turn excludes. Records without a key share no key."""

    KEY = 1
    TASK = 2


class WaitingCursor(Protocol):
    """What turns need of a `SubscriptionCursor`."""

    gate: Any
    waiters: Any
    requests: int


@dataclass(slots=True, eq=False)
class Turn:
    """The processing of one record, list or batch.

    Fields:
        is_movable: Whether the turn may still take a later place in the serial order.
        sequence: That place; see `stores.access_conflicts`.
        is_passed: Whether the reader has gone on to other records.
        requests: How many replies of ``ask()`` the record is waiting for.
        sort_place: The place of its outputs in sorted topics; see `SortKeyWriter.reserve_place`.
    """

    is_movable: bool
    sequence: int = field(default_factory=next_sequence)
    keys: Collection[_Key] = ()
    is_passed: bool = False
    requests: int = 0
    sort_place: tuple[bytes, Mapping[Hashable, bytes]] | None = None


@dataclass(slots=True, eq=False)
class _HeldTurns:
    """The turns that one subscription holds in one task.

    Fields:
        last, latest_ms: The last turn, and the highest event time, since the task was last idle.
    """

    last: Turn
    latest_ms: int
    turns: dict[Turn, None] = field(default_factory=dict[Turn, None])
    by_key: dict[_Key, list[Turn]] = field(default_factory=dict[_Key, list[Turn]])


@dataclass(slots=True, eq=False)
class _Claim:
    """The place of waiting records. ``outer`` is the turn within which their reader runs."""

    keys: Collection[_Key]
    sequence: int = field(default_factory=next_sequence)
    outer: Turn | None = None
    offer: asyncio.TimerHandle | None = None

    def withdraw_offer(self) -> None:
        if self.offer is not None:
            self.offer.cancel()
            self.offer = None


@dataclass(slots=True, eq=False)
class SubscriptionTurns:
    """The turns and claims of one subscription.

    Fields:
        on_overtaken: Gets the partition of a record that ends after later ones have begun, and the
            highest event time among them.
        on_sink_used: Gets the `SharedState` of an upsert sink before a record writes to it.
        rivals: The subscriptions with which this one takes turns. The relation is symmetric.
        keeps_order: Whether records overlap, but must give the results of their offset order.
        reads_lists: Whether the reader is ``take()``, which needs a turn only for a whole list.
        holds_until_ack: Whether a turn lasts until the agent acknowledges its records itself.
    """

    cursor: WaitingCursor
    on_overtaken: Callable[[Partition, int], None]
    on_sink_used: Callable[[Any], None]
    rivals: dict[SubscriptionTurns, TurnScope] = field(default_factory=dict[Any, TurnScope])
    keeps_order: bool = False
    reads_lists: bool = False
    holds_until_ack: bool = False
    _held: dict[int, _HeldTurns] = field(default_factory=dict[int, _HeldTurns])
    _claims: dict[Partition, _Claim] = field(default_factory=dict[Any, _Claim])
    _unacknowledged: dict[Turn, Sequence[Any]] = field(default_factory=dict[Turn, Any])
    _deferred: set[tuple[Partition, int]] = field(default_factory=set[Any])

    def is_busy(self, number: int) -> bool:
        """Return whether this subscription holds a turn in a task."""
        return number in self._held

    def is_overlapped(self, number: int) -> bool:
        """Return whether a rival for a whole task holds a turn in it, and waits for no reply."""
        return any(
            scope is TurnScope.TASK and rival.is_busy(number) and not rival.cursor.requests
            for rival, scope in self.rivals.items()
            if rival is not self
        )

    def is_waiting(self, partition: Partition) -> bool:
        """Return whether the next records of a partition wait for their turn."""
        return (claim := self._claims.get(partition)) is not None and claim.offer is None

    def try_read(self, batch: InFlightBatch, index: int) -> bool:
        """Return whether a reader can do anything with a batch from ``index`` on."""
        if self.reads_lists:
            return not self.is_waiting(batch.partition)
        if self._deferred and (batch.partition, batch.run.offsets[index]) in self._deferred:
            return self.try_admit(batch.partition, _EVERY_KEY)
        return self.try_admit(batch.partition, (batch.run.keys[index],))

    def try_defer(self, record: Any, committed: Mapping[Partition, int]) -> bool:
        """Let a failed record wait for all earlier ones next time, if it has overtaken any.

        Return whether it had. It may then have failed for lack of their writes.
        """
        held, turn = self._held.get(record.batch.number), record.turn
        place = record.batch.partition, record.offset
        if not (self.keeps_order and turn and held) or place in self._deferred:
            return False
        if all(each.sequence >= turn.sequence for each in held.turns):
            return False
        kept = {each for each in self._deferred if each[1] >= committed.get(each[0], math.inf)}
        self._deferred = kept | {place}
        return True

    def try_admit(self, partition: Partition, keys: Collection[_Key]) -> bool:
        """Return whether records may begin now. If not, a reader is woken when they may."""
        claim, outer = self._claims.get(partition), _find_enclosing_turn()
        if not self._is_blocked(partition, keys, claim, outer):
            return True
        claim = claim or self._claims.setdefault(partition, _Claim(keys))
        claim.keys = keys
        claim.outer = outer
        claim.withdraw_offer()
        return False

    def find_stop(self, batch: InFlightBatch, start: int, stop: int) -> int:
        """Return the index, at most ``stop``, up to which records may begin together now."""
        partition, keys = batch.partition, batch.run.keys
        if not self.try_admit(partition, (keys[start],)):
            return start
        claim, outer = self._claims.get(partition), _find_enclosing_turn()
        if not self._is_blocked(partition, {*keys[start:stop]}, claim, outer):
            return stop
        rest = range(start + 1, stop)
        return next(n for n in rest if self._is_blocked(partition, (keys[n],), claim, outer))

    def _is_blocked(
        self, partition: Partition, keys: Collection[_Key], own: _Claim | None, outer: Turn | None
    ) -> bool:
        """A record that waits for this one, in ``ask()`` or an outer loop, does not block it."""
        is_awaited = partition.topic in self.cursor.gate.awaited_topics
        place = math.inf if own is None else own.sequence
        for rival, scope in self.rivals.items():
            for turn in rival._iter_holders(partition.number, keys, scope):  # noqa: SLF001
                if turn is not outer and not (is_awaited and turn.requests):
                    return True
            if rival is not self and outer is None and not is_awaited:
                claims = rival._list_claims(partition.number)  # noqa: SLF001
                if any(e.sequence < place and _excludes(scope, e.keys, keys) for _, e in claims):
                    return True
        return False

    def _iter_holders(
        self, number: int, keys: Collection[_Key], scope: TurnScope
    ) -> Iterator[Turn]:
        if (held := self._held.get(number)) is None:
            return
        if scope is TurnScope.TASK or keys is _EVERY_KEY:
            yield from held.turns
            return
        for key in keys:
            yield from held.by_key.get(key, ())

    def _list_claims(self, number: int) -> list[tuple[Partition, _Claim]]:
        return [each for each in self._claims.items() if each[0].number == number]

    def begin(self, batch: InFlightBatch, keys: Collection[_Key], time_ms: int) -> Turn:
        """Take the turn for admitted records, whose highest event time is ``time_ms``."""
        if (claim := self._claims.pop(batch.partition, None)) is not None:
            claim.withdraw_offer()
        is_fixed = self.keeps_order or self.rivals.get(self) is TurnScope.TASK
        turn = Turn(not is_fixed, keys=keys)
        if (held := self._held.get(batch.number)) is None:
            held = self._held[batch.number] = _HeldTurns(turn, time_ms)
        held.last = turn
        held.latest_ms = max(held.latest_ms, time_ms)
        held.turns[turn] = None
        for key in keys:
            if key is not None:
                held.by_key.setdefault(key, []).append(turn)
        self._wake()  # Another instance may be able to take the next record.
        return turn

    def end(self, turn: Turn, batch: InFlightBatch, events: Sequence[Any] = ()) -> None:
        """End a turn, unless that has happened. ``events`` are its `RecordEvent` objects."""
        turn.is_passed = True
        held = self._held.get(batch.number)
        if held is None or turn not in held.turns:
            return
        if self.holds_until_ack and not all(each.acked for each in events):
            self._unacknowledged[turn] = events
            return
        del held.turns[turn]
        for key in turn.keys:
            if key is not None:
                held.by_key[key].remove(turn)
                if not held.by_key[key]:
                    del held.by_key[key]
        if not held.turns:
            del self._held[batch.number]
        if self.keeps_order and held.last is not turn:
            self.on_overtaken(batch.partition, held.latest_ms)
        self._offer_turns(batch.number)

    def on_ack(self) -> None:
        """End the turns that lasted only because their records were not acknowledged."""
        for turn, events in [*self._unacknowledged.items()]:
            if all(each.acked for each in events):
                del self._unacknowledged[turn]
                self.end(turn, events[0].batch)

    def _offer_turns(self, number: int) -> None:
        for rival in self.rivals:
            if rival._claims:  # noqa: SLF001
                rival._offer_own_turns(number)  # noqa: SLF001

    def _offer_own_turns(self, number: int) -> None:
        for partition, claim in self._list_claims(number):
            if claim.offer is None and not self._is_blocked(
                partition, claim.keys, claim, claim.outer
            ):
                loop = asyncio.get_running_loop()
                claim.offer = loop.call_later(_OFFER_S, self._drop_claim, partition)
                self._wake()

    def _drop_claim(self, partition: Partition) -> None:
        del self._claims[partition]
        self._wake()
        self._offer_turns(partition.number)

    def _wake(self) -> None:
        if self.reads_lists:  # Only some of the readers know each list.
            self.cursor.waiters.wake_all()
        else:
            self.cursor.waiters.wake_one()

    def drop_claims(self) -> None:
        """Let all waiting records try again, because the rules have changed."""
        for claim in self._claims.values():
            claim.withdraw_offer()
        self._claims.clear()
        self.cursor.waiters.wake_all()

    def reset(self) -> None:
        """Forget all turns, because their transaction was aborted or the subscription ended."""
        self._held.clear()
        self._unacknowledged.clear()
        for each in (self, *self.rivals):
            each.drop_claims()


def _excludes(scope: TurnScope, keys: Collection[_Key], others: Collection[_Key]) -> bool:
    return scope is TurnScope.TASK or any(key is not None and key in others for key in keys)


def _find_enclosing_turn() -> Turn | None:
    """Return the turn of the record that the calling code is still working on, if any."""
    turn: Turn | None = getattr(current_event(), "turn", None)
    return None if turn is None or turn.is_passed else turn


@contextmanager
def lend_turn() -> Generator[None]:
    """Let requests pass the current record while it waits for the reply to one of them."""
    turn = _find_enclosing_turn() or Turn(is_movable=False)
    turn.requests += 1
    try:
        yield
    finally:
        turn.requests -= 1

"""Finds the dead letters that are neither replayed, discarded nor obsolete.

The receipts are read before the dead letters, so that only the waiting letters are kept. Until its
letter is read, a receipt takes about one bit.
"""

from __future__ import annotations

from collections.abc import Container
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from onceflow.engine.failures.dead_letter_receipts import parse_receipts
from onceflow.engine.failures.dead_letters import iter_agent_dead_letters
from onceflow.engine.metadata.values import DeadLetterLocation
from onceflow.kafka.records import RecordRun

type Place = tuple[int, int]
"""A dead letter's partition number and offset in its queue."""

_BLOCK_OFFSETS: Final = 4096
"""How many offsets share a bit mask. A larger one would be slower to change."""


class WaitingLetter(NamedTuple):
    """``topic`` is the input in which an agent has failed, and None for the letter of a sink."""

    topic: str | None
    is_shadow: bool = False


class _PlaceSet:
    """A set of places, as bit masks for blocks of offsets."""

    def __init__(self) -> None:
        self._masks: dict[tuple[int, int], int] = {}

    def add(self, place: Place) -> None:
        block, bit = _locate(place)
        self._masks[block] = self._masks.get(block, 0) | bit

    def try_remove(self, place: Place) -> bool:
        block, bit = _locate(place)
        mask = self._masks.get(block, 0)
        if mask == bit:
            del self._masks[block]
        elif mask & bit:
            self._masks[block] = mask ^ bit
        return bool(mask & bit)


def _locate(place: Place) -> tuple[tuple[int, int], int]:
    block, index = divmod(place[1], _BLOCK_OFFSETS)
    return (place[0], block), 1 << index


@dataclass(slots=True)
class DeadLetterTally:
    """What has been read of one version's dead-letter queue and its receipts.

    Fields:
        queue_id: The topic id of the queue.
        _replayed, _discarded: The dead letters with such a receipt that have not been read yet.
    """

    app_id: str
    queue_id: str
    waiting: dict[Place, WaitingLetter] = field(default_factory=dict[Place, WaitingLetter])
    _replayed: _PlaceSet = field(default_factory=_PlaceSet)
    _discarded: _PlaceSet = field(default_factory=_PlaceSet)

    def add_receipts(self, run: RecordRun) -> None:
        for place, is_discard, value in parse_receipts(self.queue_id, run):
            settled = self._discarded if is_discard else self._replayed
            if value is None:
                settled.try_remove(place)
            elif self.waiting.pop(place, None) is None:
                settled.add(place)

    def add_dead_letters(self, run: RecordRun, obsolete: Container[DeadLetterLocation]) -> None:
        of_agents = {e.place: e for e in iter_agent_dead_letters(self.app_id, self.queue_id, run)}
        for place in [(run.number, offset) for offset in run.offsets]:
            is_replayed = self._replayed.try_remove(place)
            if self._discarded.try_remove(place) or is_replayed:
                continue
            if (failure := of_agents.get(place)) is None:
                self.waiting[place] = WaitingLetter(None)
            elif failure not in obsolete:
                self.waiting[place] = WaitingLetter(failure.source.topic, failure.is_shadow)

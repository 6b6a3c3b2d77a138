"""Decides what happens to times whose zone or unit would have to be guessed.

A guess is harmless if all times of a source need it, and nothing else depends on it. Otherwise a
stray record fails, so that it stops no worker. But if such times are the source's usual form, the
program lacks a declaration. It is then refused, because a worker that dead-lettered the whole input
would leave records that are late by the time of their replay.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Hashable, Sequence
from enum import Enum, auto
from typing import Final

_STRAY_RATIO: Final = 100
_HALF_HOUR_MS: Final = 1_800_000
_UTC_OFFSETS_MS: Final = frozenset(
    {*(n * _HALF_HOUR_MS for n in range(-24, 29) if abs(n) > 1), 20_700_000}
)
"""The offsets that time zones have, other than zero. The last one is Nepal's."""

_CLOCK_ERROR_MS: Final = 5_000
_SEND_DELAY_MS: Final = 25_000


class GuessVerdict(Enum):
    """What to do with the records that were just counted."""

    ACCEPT = auto()
    FAIL_GUESSED = auto()
    """The records that need the guess fail."""
    FAIL_CERTAIN = auto()
    """The others fail. They are strays that cannot be compared with the source's usual times."""
    REFUSE = auto()


class GuessTally:
    """Counts the records of one source of times that this worker has seen.

    Attributes:
        certain: The number of records whose time needs no guess.
        guessed: The number of the others.
        accepted: The value of ``guessed`` at the last verdict that accepted them.
    """

    def __init__(self) -> None:
        self.certain = 0
        self.guessed = 0
        self.accepted = 0
        self._begins_partition = False
        self._last_offsets: dict[tuple[Hashable, bool], int] = {}

    def add(self, partition: Hashable, offsets: Sequence[int], *, is_guessed: bool) -> None:
        """Count records, except those that are read again after an abort."""
        last = self._last_offsets.get((partition, is_guessed), -1)
        count = len(offsets) - bisect_right(offsets, last)
        if count:
            self._last_offsets[partition, is_guessed] = offsets[-1]
        if not is_guessed:
            self.certain += count
        elif offsets:
            self.guessed = max(self.guessed + count, len(offsets))
            self._begins_partition |= offsets[0] == 0

    def judge(self, *, changes_result: bool) -> GuessVerdict:
        """``changes_result`` says whether a guess matters even if all times need it."""
        if not (self.guessed and (changes_result or self.certain)):
            self.accepted = self.guessed
            return GuessVerdict.ACCEPT
        # After a restart, the first record that a worker sees may be the one stray.
        is_alone = self.guessed == 1 and not self._begins_partition
        if self.accepted <= 1 and (is_alone or self.certain >= self.guessed):
            return GuessVerdict.FAIL_GUESSED
        if not changes_result and self.certain <= max(1, self.guessed // _STRAY_RATIO):
            self.accepted = self.guessed
            return GuessVerdict.FAIL_CERTAIN
        return GuessVerdict.REFUSE


def find_utc_offset_ms(local_ms: int, sent_ms: int) -> int | None:
    """Return the UTC offset with which a local time is the time of its send, if there is one."""
    earliest_ms = local_ms - sent_ms - _CLOCK_ERROR_MS
    latest_ms = local_ms - sent_ms + _SEND_DELAY_MS
    return next((each for each in _UTC_OFFSETS_MS if earliest_ms <= each <= latest_ms), None)

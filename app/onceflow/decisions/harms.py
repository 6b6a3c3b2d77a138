"""The harms that a command can compute before it acts, and the rule that refuses them.

A harm is a wrong result or a loss that the command itself would cause. A command that finds one
changes nothing, unless the user names it with ``--accept``.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass
from enum import StrEnum, auto
from typing import Final


class HarmName(StrEnum):
    """The names that ``--accept`` takes."""

    LOST_INPUT = auto()
    """State would be rebuilt without records that its input no longer has."""
    REPEATED_INPUT = auto()
    """Records would be applied to state that already includes them."""
    SKIPPED_INPUT = auto()
    """Records would never be processed."""
    REPEATED_ROWS = auto()
    """A sink without a key would get rows again."""
    REORDERED_INPUT = auto()
    """Records would take effect in another order, among each other or relative to callbacks."""
    REPEATED_CALLS = auto()
    """External calls would be repeated with other idempotency keys."""
    SKIPPED_CALLS = auto()
    """New external calls could get the idempotency keys of earlier ones."""
    STALE_STATE = auto()
    """A table would keep entries that are newer than the restored offsets."""
    INEXACT_START = auto()
    """It is unknown whether imported state includes the records around its start."""
    UNFILLED_TABLES = auto()
    """An import would skip records for other tables too, which are still empty."""

    EXPIRING_RECORDS = auto()
    """Kafka would delete sent records at once, because their timestamps are so old."""
    UNDELIVERED_ROWS = auto()
    """Committed rows would never reach their sink."""
    INCOMPLETE_STATE = auto()
    """Entries would be read from a changelog that has lost records."""

    SUPERSEDED = auto()
    """A replayed record would replace a newer value of its key."""
    LATE = auto()
    """A replayed record would miss its window, which has closed."""
    MISROUTED = auto()
    """A replayed record would go to another partition than the state of its key."""

    LOST_DEAD_LETTERS = auto()
    """Dead letters that were not replayed would be deleted, or could not be replayed any more."""

    LOST_ENTRIES = auto()
    """A table would continue without its entries, or without some of them."""
    LOST_WRITER = auto()
    """A rebuilt table would lack the updates of an agent or callback."""
    LOST_CORRECTIONS = auto()
    """A rebuilt table would lack the changes that an operator has made by command."""
    CARRIED_READS = auto()
    """A table would be computed from old records and later entries of another table."""
    UNMATCHED_WINDOWS = auto()
    """Records of a window or session would be in no result, or in two."""
    UNMATCHED_TIMERS = auto()
    """A timer or ``on_expire`` call would fire never, or twice."""
    MOVED_KEYS = auto()
    """Records would reach another partition than the entries of their keys."""
    MOVED_OUTPUT = auto()
    """The output would continue under other names."""
    LOST_OUTPUT = auto()
    """Records would have produced no output."""
    PAUSED_AGENT = auto()
    """A paused agent would run."""
    UNCHECKED_SINK = auto()
    """A sink that cannot be reached may still need the data that would be deleted."""


REWIND_HARMS: Final = (
    HarmName.LOST_INPUT,
    HarmName.REPEATED_INPUT,
    HarmName.SKIPPED_INPUT,
    HarmName.REPEATED_ROWS,
    HarmName.REPEATED_CALLS,
)
"""The harms that both a reset and a restore can cause."""


@dataclass(frozen=True, slots=True)
class Harm:
    """One harm. ``text`` says in full sentences what would happen, and how to avoid it."""

    name: HarmName
    text: str

    def format_refusal(self) -> str:
        return f"{self.text} If that is intended, add --accept {self.name}."


def list_refusals(harms: Iterable[Harm], accepted: Collection[str]) -> list[str]:
    """Return a refusal for each harm whose name the user has not accepted."""
    return [harm.format_refusal() for harm in harms if harm.name not in accepted]


def list_accepted_harms(harms: Iterable[Harm], accepted: Collection[str]) -> list[str]:
    """Return a line for each harm that the command will cause, because the user has accepted it."""
    return [f"Accepted {harm.name}: {harm.text}" for harm in harms if harm.name in accepted]

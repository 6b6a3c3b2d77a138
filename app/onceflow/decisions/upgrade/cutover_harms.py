"""The harms that a blue/green cutover or rollback can cause."""

from __future__ import annotations

from typing import Final

from onceflow.decisions.harms import HarmName

CUTOVER_HARMS: Final = (
    HarmName.LOST_INPUT,
    HarmName.SKIPPED_INPUT,
    HarmName.REORDERED_INPUT,
    HarmName.CARRIED_READS,
    HarmName.LOST_ENTRIES,
    HarmName.LOST_WRITER,
    HarmName.LOST_CORRECTIONS,
    HarmName.LOST_DEAD_LETTERS,
    HarmName.UNMATCHED_WINDOWS,
    HarmName.UNMATCHED_TIMERS,
    HarmName.MOVED_KEYS,
    HarmName.MOVED_OUTPUT,
    HarmName.LOST_OUTPUT,
    HarmName.PAUSED_AGENT,
)

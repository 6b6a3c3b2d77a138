"""Reports timers and ``on_expire`` callbacks that ran on the wrong side of a record."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from onceflow.observe.diagnostic_kinds import DiagnosticKind

if TYPE_CHECKING:
    from onceflow.observe.diagnostics import DiagnosticReporter

_KEYS_MAX: Final = 256
"""The number of fired entries that a table partition remembers. A slow producer misses many."""

_SAMPLE_MS: Final = 3_600_000
"""The event time after which a full sample is replaced. It must outlast a producer's delay."""


class FiredEntries:
    """A sample of the event-time timers or TTL entries of a partition whose callbacks have run.

    Fields:
        times_ms: The time of each entry, by store key. An abort must clear it.
        has_other_keys: Whether entries fire ahead of the watermark; see `overdue_entries`.
    """

    __slots__ = ("_argument", "_diagnostics", "_full_ms", "_table", "has_other_keys", "times_ms")

    def __init__(self, diagnostics: DiagnosticReporter, table: str, argument: str) -> None:
        self.times_ms: dict[bytes, int] = {}
        self.has_other_keys = False
        self._diagnostics = diagnostics
        self._table = table
        self._argument = argument
        self._full_ms = 0

    def add(self, store_key: bytes, at_ms: int) -> None:
        if len(self.times_ms) < _KEYS_MAX:
            self.times_ms[store_key] = self._full_ms = at_ms
        elif at_ms - self._full_ms > _SAMPLE_MS:
            self.times_ms = {store_key: at_ms}

    def check_access(self, store_key: bytes, record_ms: int | None) -> None:
        """Report if a record that uses one of the entries is older than its callback."""
        if record_ms is None or record_ms >= (at_ms := self.times_ms[store_key]):
            return
        cause = "the watermark had passed the record, which was delayed or out of order"
        if self.has_other_keys:
            cause = (
                "agents use other keys than those of their records, so callbacks do not wait for "
                "a slower producer, even with idle_after="
            )
        self._diagnostics.report(
            DiagnosticKind.CALLBACK_BEFORE_RECORD,
            table=self._table,
            record_s=record_ms / 1000,
            callback_s=at_ms / 1000,
            meaning=f"a key's callback ran before an older record or result for it: {cause}",
            action=f"lengthen {self._argument} by the delay between your producers, or by the "
            "grace period of the window, timer or join that the result comes from",
        )

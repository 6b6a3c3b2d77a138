"""Reports mistakes in an application that would otherwise give wrong results silently.

To add a diagnostic, define its `LogEvent` in the last section of that class, and call
`DiagnosticReporter.report` where the mistake shows. The log, the metric, the status page, the
tools and the reference page follow from that. A diagnostic is *advice*, which fails no test and
stops no worker, unless it is in `WRONG_RESULTS` or `PROBABLE_MISTAKES`.

Reporting never raises, because the application could catch the exception, or the error policy could
blame a record for it. In strict mode, the engine calls `DiagnosticReporter.raise_if_strict` at
startup and before every commit.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable
from dataclasses import dataclass
from difflib import get_close_matches
from itertools import dropwhile
from typing import TYPE_CHECKING, Final

from onceflow.errors import ConfigError
from onceflow.observe import metric_definitions
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger
from onceflow.observe.source_lines import SourceLine, find_calling_line

if TYPE_CHECKING:
    from onceflow.observe.metrics import WorkerMetrics
    from onceflow.settings import Settings

log = EventLogger(__name__)

DIAGNOSTICS: Final = tuple(dropwhile(lambda each: each is not LogEvent.AGENT_REPLACED, LogEvent))

WRONG_RESULTS: Final = frozenset(
    {
        LogEvent.LATE_RECORDS_DROPPED,
        LogEvent.FIELD_DROPPED,
        LogEvent.RECORDS_LEFT_BEHIND,
        LogEvent.UPDATE_LOST,
    }
)
"""The diagnostics that are reported only after a record, an update or a stored field was lost."""

PROBABLE_MISTAKES: Final = frozenset(
    {
        LogEvent.AGENT_REPLACED,
        LogEvent.CALLBACK_NEVER_CALLED,
        LogEvent.WEB_SERVER_EXPOSED,
        LogEvent.EDGE_OBSERVED_LATE,
        LogEvent.SUBSCRIBED_LATE,
        LogEvent.REPARTITION_TOPIC_SHARED,
        LogEvent.VALUE_NOT_ASSIGNED,
        LogEvent.ENTRY_USED_AS_VALUE,
        LogEvent.OVERLAPPING_WINDOWS_ASSIGNED,
        LogEvent.CLOSED_WINDOW_READ,
        LogEvent.WINDOW_WRITTEN_FOR_BATCH,
        LogEvent.LOOKUP_WITHOUT_WAIT,
        LogEvent.TABLE_KEY_SPLIT,
        LogEvent.TABLE_KEY_ELSEWHERE,
        LogEvent.TABLE_ROWS_ELSEWHERE,
        LogEvent.RECORD_KEY_ELSEWHERE,
        LogEvent.GLOBAL_TABLE_CONFLICT,
        LogEvent.KEY_FORMAT_MISMATCH,
        LogEvent.STATE_ABANDONED,
        LogEvent.STATE_REINTERPRETED,
        LogEvent.FIELD_RENAMED,
        LogEvent.FIELD_REMOVED,
        LogEvent.TABLE_KEYS_CHANGED,
    }
)
"""The diagnostics of code that is usually wrong or unsafe, although no loss has been observed.

They fail tests. The rare program that means it lists them in ``ignore_diagnostics``.
"""

ADVICE: Final = frozenset(DIAGNOSTICS) - WRONG_RESULTS - PROBABLE_MISTAKES

NEVER_ERRORS: Final = ADVICE | {
    LogEvent.LATE_RECORDS_DROPPED,
    LogEvent.FIELD_REMOVED,
    LogEvent.FIELD_DROPPED,
}
"""The diagnostics that remain warnings in strict mode, as a correct program can cause them.

Old code cannot avoid the last two when it meets a field that a later deployment has added.
"""

_SUBJECT_KEYS: Final = ("table", "topic", "agent", "sink")


@dataclass(frozen=True, slots=True)
class Diagnostic:
    """A probable mistake in an application.

    Attributes:
        name: The stable name, such as `"value_not_assigned"`.
        subject: The name of the affected table, topic, agent or sink; empty if there is none.
        code: The file and line in the application, or None if the mistake has no line.
        message: What is wrong.
        fix: What to do.
    """

    name: str
    subject: str
    code: str | None
    message: str
    fix: str

    @property
    def selector(self) -> str:
        """The entry of the setting `ignore_diagnostics` that silences only this diagnostic."""
        return f"{self.name}:{self.subject}" if self.subject else self.name

    @property
    def is_advice(self) -> bool:
        """Whether the diagnostic is advice, which fails no test and stops no worker."""
        return self.name in ADVICE

    @property
    def is_error_if_strict(self) -> bool:
        """Whether the diagnostic stops a worker in strict mode."""
        return self.name not in NEVER_ERRORS

    def __str__(self) -> str:
        place = f"{self.code}: " if self.code else ""
        return f"{place}{self.selector}: {self.message}. Fix: {self.fix}."


class DiagnosticReporter:
    """Collects the diagnostics of one application in this process.

    Attributes:
        found: One diagnostic per name and subject, including advice. Any thread may read it.
        is_logged: False in a command, which prints ``found`` itself.
        unfinished_records: Grows when a record fails or is interrupted, so that its code may not
            have finished its work.
    """

    def __init__(self, get_settings: Callable[[], Settings], metrics: WorkerMetrics) -> None:
        self.found: tuple[Diagnostic, ...] = ()
        self.is_logged = True
        self.unfinished_records = 0
        self._get_settings = get_settings
        self._metrics = metrics
        self._reported: set[tuple[LogEvent, str]] = set()
        self._declarations: dict[str, SourceLine | None] = {}

    def record_declaration(self, table: str) -> None:
        """Remember the calling line as the declaration of a table or aggregate."""
        self._declarations[table] = find_calling_line()

    def is_wanted(self, name: LogEvent, subject: str) -> bool:
        """Return whether a diagnostic is neither silenced nor reported already."""
        if (name, subject) in self._reported:
            return False
        ignored = self._get_settings().ignore_diagnostics
        return name not in ignored and f"{name}:{subject}" not in ignored

    def report(
        self,
        name: LogEvent,
        /,
        *,
        meaning: str,
        action: str,
        code: SourceLine | None = None,
        **keys: object,
    ) -> None:
        """Log and count a diagnostic, if it is wanted.

        The subject is the ``table``, ``topic``, ``agent`` or ``sink`` in ``keys``. The other keys
        appear only in the log, so they may hold data of records. ``code`` defaults to
        the table's declaration.
        """
        subject = next((str(keys[each]) for each in _SUBJECT_KEYS if each in keys), "")
        if not self.is_wanted(name, subject):
            return
        self._reported.add((name, subject))
        line = code or self._declarations.get(str(keys.get("table")))
        place = None if line is None else str(line)
        self.found += (Diagnostic(name.value, subject, place, meaning, action),)
        self._metrics.update(metric_definitions.DIAGNOSTICS, 1, name.value, subject)
        if self.is_logged:
            log.warning(name, **keys, code=place, meaning=meaning, action=action)

    def is_error(self, diagnostic: Diagnostic) -> bool:
        return self._get_settings().strict and diagnostic.is_error_if_strict

    def build_error(self) -> ConfigError | None:
        """Return the error that stops a worker in strict mode, or None."""
        if not (errors := [*filter(self.is_error, self.found)]):
            return None
        return ConfigError(
            f"{' '.join(map(str, errors))} The application is strict, so nothing more was "
            "committed. If the code is right, pass "
            f"ignore_diagnostics={[each.selector for each in errors]}. "
            "See 'onceflow docs diagnostics'."
        )

    def raise_if_strict(self) -> None:
        if self.found and (error := self.build_error()) is not None:
            raise error

    def warn_of_unknown_ignored_names(self) -> None:
        """Warn of unknown names in ``ignore_diagnostics``. They are harmless, so not errors."""
        for selector in self._get_settings().ignore_diagnostics:
            if (name := selector.partition(":")[0]) not in DIAGNOSTICS:
                similar = get_close_matches(name, DIAGNOSTICS, n=1)
                hint = f"Did you mean {similar[0]}?" if similar else "Remove it."
                warnings.warn(
                    f"onceflow has no diagnostic {name!r}, so that entry of ignore_diagnostics has "
                    f"no effect. {hint} See 'onceflow docs reference/diagnostics'.",
                    stacklevel=1,
                )

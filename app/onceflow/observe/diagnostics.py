"""Reports mistakes in an application that would otherwise give wrong results silently.

To add a diagnostic, give it a row in `DiagnosticKind`, and call `DiagnosticReporter.report` where
the mistake shows. The log, the metric, the status page, the tools and the reference page follow.

An application can catch an exception, so no refusal relies on one. The reporter keeps what it has
found, and the engine calls `DiagnosticReporter.raise_if_refused` at startup and before a commit.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from difflib import get_close_matches
from typing import TYPE_CHECKING, Final

from onceflow.errors import ConfigError
from onceflow.observe import metric_definitions
from onceflow.observe.diagnostic_kinds import DiagnosticKind, Severity
from onceflow.observe.logs import EventLogger
from onceflow.observe.source_lines import SourceLine, find_calling_line

if TYPE_CHECKING:
    from onceflow.observe.metrics import WorkerMetrics
    from onceflow.settings import Settings

log = EventLogger(__name__)

_SUBJECT_KEYS: Final = ("table", "topic", "agent", "sink")


@dataclass(frozen=True, slots=True)
class Diagnostic:
    """A mistake, or a probable mistake, in an application.

    Attributes:
        name: The stable name, such as `"state_abandoned"`.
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
    def severity(self) -> str:
        """`"error"`, `"suspicion"` or `"advice"`."""
        return DiagnosticKind(self.name).severity

    @property
    def is_advice(self) -> bool:
        """Whether the diagnostic is advice, which fails no test and stops no worker."""
        return self.severity == Severity.ADVICE

    @property
    def is_error_if_strict(self) -> bool:
        """Whether the diagnostic stops a worker in strict mode."""
        return self.severity in (Severity.ERROR, Severity.SUSPICION)

    def stops_worker(self, *, is_strict: bool) -> bool:
        return self.is_error_if_strict if is_strict else self.severity == Severity.ERROR

    def __str__(self) -> str:
        place = f"{self.code}: " if self.code else ""
        return f"{place}{self.selector}: {self.message}. Fix: {self.fix}."


def _get_subject(keys: Mapping[str, object]) -> str:
    return next((str(keys[each]) for each in _SUBJECT_KEYS if each in keys), "")


class DiagnosticReporter:
    """Collects the diagnostics of one application in this process.

    Attributes:
        found: One diagnostic per name and subject, including advice. Any thread may read it.
        is_logged: False in a command, which prints ``found`` itself.
    """

    def __init__(self, get_settings: Callable[[], Settings], metrics: WorkerMetrics) -> None:
        self.found: tuple[Diagnostic, ...] = ()
        self.is_logged = True
        self._get_settings = get_settings
        self._metrics = metrics
        self._reported: set[tuple[DiagnosticKind, str]] = set()
        self._declarations: dict[str, SourceLine | None] = {}

    def record_declaration(self, table: str) -> None:
        """Remember the calling line as the declaration of a table or aggregate."""
        self._declarations[table] = find_calling_line()

    def is_wanted(self, name: DiagnosticKind, subject: str) -> bool:
        """Return whether a diagnostic is neither silenced nor reported already."""
        return (name, subject) not in self._reported and not self.is_silenced(name, subject)

    def is_silenced(self, name: DiagnosticKind, subject: str) -> bool:
        """Return whether ``ignore_diagnostics`` states that the program means it."""
        ignored = self._get_settings().ignore_diagnostics
        return name in ignored or f"{name}:{subject}" in ignored

    def report(
        self,
        name: DiagnosticKind,
        /,
        *,
        meaning: str,
        action: str | None = None,
        code: SourceLine | None = None,
        subject: str = "",
        **keys: object,
    ) -> None:
        """Log and count a diagnostic, if it is wanted. After an error, nothing more is committed.

        ``subject`` defaults to the ``table``, ``topic``, ``agent`` or ``sink`` in ``keys``. The
        other keys appear only in the log, so they may hold data of records. ``action`` defaults to
        the fix in the table of diagnostics, and ``code`` to the declaration of ``table``.
        """
        subject = subject or _get_subject(keys)
        if not self.is_wanted(name, subject):
            return
        self._reported.add((name, subject))
        line = code or self._declarations.get(str(keys.get("table")))
        place = None if line is None else str(line)
        action = action or name.action
        self.found += (Diagnostic(name.value, subject, place, meaning, action),)
        self._metrics.update(metric_definitions.DIAGNOSTICS, 1, name.value, subject)
        if self.is_logged:
            write = log.error if name.severity is Severity.ERROR else log.warning
            write(name, **keys, code=place, meaning=meaning, action=action)

    def refuse(
        self,
        name: DiagnosticKind,
        /,
        *,
        meaning: str,
        action: str | None = None,
        code: SourceLine | None = None,
        **keys: object,
    ) -> None:
        """Report an error, and raise its `ConfigError` at once, so that the code does not go on.

        Return if the diagnostic is silenced. ``code`` defaults to the calling line.
        """
        if not self.is_silenced(name, subject := _get_subject(keys)):
            line = code or find_calling_line()
            self.report(name, meaning=meaning, action=action, code=line, subject=subject, **keys)
            self.raise_if_refused()

    def is_error(self, diagnostic: Diagnostic) -> bool:
        return diagnostic.stops_worker(is_strict=self._get_settings().strict)

    def build_error(self) -> ConfigError | None:
        """Return the error with which the worker must stop, or None."""
        if not (errors := [*filter(self.is_error, self.found)]):
            return None
        is_proven = any(each.severity == Severity.ERROR for each in errors)
        cause = "Nothing" if is_proven else "The application is strict, so nothing"
        return ConfigError(
            f"{' '.join(map(str, errors))} {cause} more was committed. If the code is right, pass "
            f"ignore_diagnostics={[each.selector for each in errors]}. "
            "See 'onceflow docs diagnostics'."
        )

    def raise_if_refused(self) -> None:
        if self.found and (error := self.build_error()) is not None:
            raise error

    def warn_of_unknown_ignored_names(self) -> None:
        """Warn of unknown names in ``ignore_diagnostics``. They are harmless, so not errors."""
        for selector in self._get_settings().ignore_diagnostics:
            if (name := selector.partition(":")[0]) not in set(DiagnosticKind):
                similar = get_close_matches(name, [*DiagnosticKind], n=1)
                hint = f"Did you mean {similar[0]}? If not, remove it." if similar else "Remove it."
                warnings.warn(
                    f"onceflow has no diagnostic {name!r}, so that entry of ignore_diagnostics has "
                    f"no effect. {hint} See 'onceflow docs reference/diagnostics'.",
                    stacklevel=1,
                )

"""Passes what a sink observes in its target to the worker, or to ``onceflow check``."""

from __future__ import annotations

from onceflow.observe.diagnostic_kinds import DiagnosticKind
from onceflow.observe.diagnostics import Diagnostic


def describe_target(kind: DiagnosticKind, message: str) -> Diagnostic:
    """Return a diagnostic about a sink's target. Whoever reports it adds the sink's name."""
    return Diagnostic(kind.value, "", None, message, kind.action)


class AdvisingSink:
    """A sink that inspects its target. Its thread sets ``advice``, and any thread may read it."""

    advice: Diagnostic | None = None


def get_advice(sink: object) -> Diagnostic | None:
    return sink.advice if isinstance(sink, AdvisingSink) else None

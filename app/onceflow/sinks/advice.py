"""Passes what a sink observes in its target to the worker, or to ``onceflow check``."""

from __future__ import annotations

from typing import NamedTuple

from onceflow.observe.diagnostic_kinds import DiagnosticKind


class SinkAdvice(NamedTuple):
    """The name and the texts of a diagnostic about a sink's target."""

    name: DiagnosticKind
    meaning: str
    action: str


class AdvisingSink:
    """A sink that inspects its target. Its thread sets ``advice``, and any thread may read it."""

    advice: SinkAdvice | None = None


def get_advice(sink: object) -> SinkAdvice | None:
    return sink.advice if isinstance(sink, AdvisingSink) else None

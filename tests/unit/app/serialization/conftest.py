"""Fixtures for the tests of serialization."""

import pytest

from onceflow.observe.diagnostic_kinds import DiagnosticKind


@pytest.fixture
def changes_in_transit(monkeypatch):
    """The ``problem`` of each warning that a value does not arrive as it was sent."""
    problems = []

    def note(_, event, **keys):
        if event is DiagnosticKind.VALUE_CHANGES_IN_TRANSIT:
            problems.append(keys["problem"])

    monkeypatch.setattr("onceflow.observe.logs.EventLogger.warning", note)
    return problems

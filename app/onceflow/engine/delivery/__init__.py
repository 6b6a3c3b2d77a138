"""Writes the rows that agents yield to two-phase-commit sinks and outbox sinks."""

"""Delivers each epoch's rows to two-phase-commit sinks and outbox sinks."""

"""Implements ``onceflow replay`` and ``onceflow audit``, which re-run past input."""

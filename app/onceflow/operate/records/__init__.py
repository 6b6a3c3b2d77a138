"""Reads and writes records as text, for ``onceflow topic`` and ``onceflow try``."""

"""Keeps Faust's streams and actors from formatting debug messages that nobody reads.

Each failed record replaces a stream and an actor. They log seven messages about that, and would
compute their labels for each.
"""

from __future__ import annotations

from typing import Any


def format_only_enabled_logs(service: Any) -> None:
    log = service.log
    format_message = log.formatter

    def format_if_enabled(severity: int, message: str, *args: Any, **options: Any) -> str:
        is_enabled = log.logger.isEnabledFor(severity)
        return format_message(severity, message, *args, **options) if is_enabled else message

    log.formatter = format_if_enabled

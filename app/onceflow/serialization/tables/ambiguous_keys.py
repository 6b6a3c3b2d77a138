"""Warns about keys whose JSON does not tell them apart as Python does.

Such a program may be right: a `UUID` and its text usually mean the same. So its records never fail.
"""

from __future__ import annotations

from typing import Any

from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger

log = EventLogger(__name__)


class AmbiguousKeyWarnings:
    """Logs each kind of ambiguity once. ``place`` has the log keys that name the table or topic."""

    def __init__(self, **place: object) -> None:
        self._place = place
        self._logged: set[str] = set()

    def warn_shared_entry(self, key: Any) -> None:
        self._warn(
            key,
            "a key of another type has the same JSON, so both use one entry",
            "if both mean the same, declare key_type= on the table, or convert one of them. "
            "Otherwise use separate tables, or add the type to the key",
        )

    def warn_untyped_entry(self, key: Any, stored: bytes) -> None:
        self._warn(
            key,
            f"the key uses the entry of {stored.decode(errors='replace'):.200}, which was stored "
            "as text or by Faust",
            "if both mean the same, declare key_type= on the table. Otherwise use separate "
            "tables, or add the type to the key",
        )

    def warn_read_back_changed(self, key: Any, returned: Any) -> None:
        self._warn(
            key,
            f"the key is read back as {returned!r:.200}",
            "none if both mean the same. Otherwise give each field one type, and use a class "
            "that reads what it writes",
        )

    def warn_private_fields(self, key: Any) -> None:
        """Warn of a key with private fields. The log shows none of their values."""
        self._warn(
            type(key),
            "the key's JSON omits private fields, so keys that differ only in them are one key",
            "if they do not identify the key, declare them with eq=False. Otherwise use a tuple "
            "of the fields as the key",
        )

    def warn_split(self, key: Any, other: bytes) -> None:
        self._warn(
            key,
            f"the equal key {other.decode():.200} went to another partition, so any state of "
            "this key is split",
            "make the key function return one form, for example with Decimal.quantize(), "
            "astimezone(UTC) or tuple(sorted(...))",
        )

    def _warn(self, key: Any, meaning: str, action: str) -> None:
        if action not in self._logged:
            self._logged.add(action)
            log.warning(
                LogEvent.AMBIGUOUS_KEY,
                **self._place,
                key=f"{key!r:.200}",
                meaning=meaning,
                action=f"{action}. See 'onceflow docs keys'",
            )

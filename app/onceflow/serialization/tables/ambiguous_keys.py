"""Warns about keys whose JSON does not tell them apart as Python does.

Such a program may be right: a `UUID` and its text usually mean the same. So its records never fail.
"""

from __future__ import annotations

from typing import Any, Literal

from onceflow.observe.diagnostic_kinds import DiagnosticKind
from onceflow.observe.diagnostics import DiagnosticReporter


class AmbiguousKeyWarnings:
    """Reports the first ambiguous key of a table or topic. Only the log shows keys."""

    def __init__(
        self, diagnostics: DiagnosticReporter, kind: Literal["table", "topic"], name: str
    ) -> None:
        self._diagnostics = diagnostics
        self._kind = kind
        self._name = name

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
            "a key uses the entry of another one, which was stored as text or by Faust",
            "if both mean the same, declare key_type= on the table. Otherwise use separate "
            "tables, or add the type to the key",
            stored.decode(errors="replace"),
        )

    def warn_read_back_changed(self, key: Any, returned: Any) -> None:
        self._warn(
            key,
            "a key is read back as another one",
            "none if both mean the same. Otherwise give each field one type, and use a class "
            "that reads what it writes",
            repr(returned),
        )

    def warn_private_fields(self, key: Any) -> None:
        """Warn of a key with private fields. The log shows none of their values."""
        self._warn(
            type(key),
            "the key's JSON omits private fields, so keys that differ only in them are one key",
            "if they do not identify the key, declare them with eq=False. Otherwise use a tuple "
            "of the fields as the key",
        )

    def warn_split(self, key: Any) -> None:
        self._warn(
            key,
            "an equal key went to another partition, so their records are not in order",
            "make the key function return one form, for example with Decimal.quantize(), "
            "astimezone(UTC) or tuple(sorted(...))",
        )

    def _warn(self, key: Any, meaning: str, action: str, other: object = None) -> None:
        if self._diagnostics.is_wanted(DiagnosticKind.AMBIGUOUS_KEY, self._name):
            keys: dict[str, Any] = {self._kind: self._name, "key": f"{key!r:.200}"}
            if other is not None:
                keys["other"] = f"{other!s:.200}"
            self._diagnostics.report(
                DiagnosticKind.AMBIGUOUS_KEY,
                meaning=meaning,
                action=f"{action}. See 'onceflow docs keys'",
                **keys,
            )

"""Defines `WindowType`, which describes a type of window, such as sliding or session.

Interactive queries, state inspection, upgrades, replay and the dead-letter tools use a table's
`WindowType`, and never test for a particular type. To add a type, subclass `WindowType`, set an
instance as `TableKindBehavior.window_type`, and register the class in `WINDOW_TYPES` in
`engine/tables/table.py`.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from enum import Enum, auto
from typing import TYPE_CHECKING, ClassVar, Protocol

if TYPE_CHECKING:
    from onceflow.decisions.event_time.window_closing_rules import LatenessCutoffs
    from onceflow.engine.stores.table_lookup import FoundRow


class WindowRowFormat(Enum):
    """The way in which a window type stores its windows."""

    VALUE = auto()
    """One row per key and window, which holds the window's value."""
    BLOCK = auto()
    """One entry per key and time span. It holds many values, in a table-specific format."""
    SESSIONS = auto()
    """A key's stored entries contain its open session windows, including their bounds."""


class LatenessPolicy(Protocol):
    """The rule that determines which records are late."""

    def bounds(self, watermark_ms: int, /) -> LatenessCutoffs:
        """Return the cutoff times for late records and closed windows at this watermark."""
        ...


class WindowType:
    """Describes the windows of a table to queries and operational tools.

    The defaults apply to tumbling and hopping windows, and to tables without windows.

    Some attributes concern the upgrade manifest, which is the stored description of an
    application version.

    Attributes:
        name: The kind of table, as recorded in the manifest. If this is empty, the kind is
            derived from the layout of the table's store keys.
        row_format: The format of the stored entries.
        lookback_trait: The manifest field that stores `lookback_ms`; empty if it is not stored.
    """

    name: ClassVar[str] = ""
    row_format: ClassVar[WindowRowFormat] = WindowRowFormat.VALUE
    lookback_trait: ClassVar[str] = ""

    @property
    def gap_ms(self) -> int:
        """The inactivity gap of a session window. It is 0 for windows with fixed bounds."""
        return 0

    @property
    def lookback_ms(self) -> int:
        """How far a read of the table looks back in event time, in milliseconds.

        A read at time ``t`` needs the entries from ``t - lookback_ms`` to ``t``, so entries are
        kept that much longer. The value is the window size for sliding windows, and otherwise 0.
        """
        return 0

    def manifest_traits(self) -> dict[str, str]:
        """Return the window parameters that must match for an upgrade to reuse the state."""
        return {}

    def late_before_ms(self, policy: LatenessPolicy, watermark_ms: int) -> float:
        """Return the event time before which a record is late, given the watermark.

        A record is late if at least one of the windows that contain it has closed.
        """
        return policy.bounds(watermark_ms).late_before_s * 1000

    def query_results(self, rows: Sequence[FoundRow], at_ms: int | None) -> Iterable[FoundRow]:
        """Convert the stored entries of a key into the results of an interactive query.

        Args:
            rows: The key's decoded entries between ``at_ms - lookback_ms`` and ``at_ms``.
            at_ms: The event time that the query asks for; None if the query specifies no time.
        """
        del at_ms
        return rows

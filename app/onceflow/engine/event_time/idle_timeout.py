"""How long a topic may be silent before its time goes on: ``app.topic("rides", idle_after=60)``."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

from mode.utils.times import want_seconds

from onceflow.decisions.event_time.watermarks import Patience
from onceflow.errors import ConfigError

if TYPE_CHECKING:
    from onceflow.engine.clients.context import Context


def note_patience(context: Context, topics: Iterable[str], idle_after: Any) -> None:
    """Let the time of topics go on after a silence that the application names."""
    try:
        patience = Patience(round(want_seconds(idle_after) * 1000), is_exact=True)
    except (TypeError, ValueError, OverflowError):
        patience = Patience(-1)
    if patience.idle_after_ms < 0:
        raise ConfigError(
            f"idle_after={idle_after!r} is not a valid duration. No records were processed. Pass "
            "seconds or a timedelta."
        )
    for name in topics:
        known = context.patience.setdefault(name, patience)
        if known != patience:
            both = f"{known.idle_after_ms / 1000:g} and {patience.idle_after_ms / 1000:g}"
            raise ConfigError(
                f"The topic {name} is declared twice with different values of idle_after: {both} "
                "seconds. No records were processed. Use the same value in both declarations, or "
                "set it in only one."
            )

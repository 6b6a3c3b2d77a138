"""Catches the errors of sensors and tracing, so that they cannot affect record processing."""

from __future__ import annotations

from asyncio import CancelledError
from collections.abc import Callable
from typing import Any, Final

from onceflow.environment import env
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger
from onceflow.public_names import get_public_name
from onceflow.text_sanitizing import format_error

log = EventLogger(__name__)


_LOG_INTERVAL_S: Final = 60.0
"""The minimum time between two logged errors of the same sensor.

The limit is needed because a sensor may fail for every record.
"""


class SensorErrorGuard:
    """Calls the code of one sensor, and logs its errors instead of raising them."""

    def __init__(self, sensor: object) -> None:
        self._name = get_public_name(type(sensor))
        self._failures = 0
        self._logged_s = float("-inf")

    def call[T](self, hook: Callable[..., T], /, *args: Any, **options: Any) -> T | None:
        """Return the result of a hook, or None if it raises."""
        try:
            return hook(*args, **options)
        except (Exception, SystemExit, CancelledError) as error:
            self._failures += 1
            if env.monotonic() - self._logged_s >= _LOG_INTERVAL_S:
                self._logged_s = env.monotonic()
                log.warning(
                    LogEvent.SENSOR_FAILED,
                    sensor=self._name,
                    error=format_error(error).reason,
                    failures=self._failures,
                    exc_info=error,
                )
            return None

"""Sensors of the application that hear of the records of its agents, as Faust's tracing does.

Only sensors that have a method for records of their own are called, so that applications without
one pay nothing. Faust's monitor is left out: the metrics of the worker have the same. An error
in any hook of a sensor is logged, and changes nothing else.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import cache, partial
from typing import TYPE_CHECKING, Any, cast

from faust.sensors import Monitor, Sensor, SensorDelegate
from faust.types import TP, AppT, SensorT

from onceflow.engine.execution.sensor_errors import SensorGuard
from onceflow.engine.execution.tracing import RecordSpan, Traces, is_tracing
from onceflow.engine.runtime.runtime import runtime_of

if TYPE_CHECKING:
    from faust.types import StreamT

    from onceflow.engine.execution.event import RecordEvent


def hears_records(sensor: Any) -> bool:
    """Return whether a sensor is called for each record of an agent."""
    cls = type(sensor)
    return cls is not Monitor and (
        cls.on_stream_event_in is not Sensor.on_stream_event_in
        or cls.on_stream_event_out is not Sensor.on_stream_event_out
    )


class GuardedSensor:
    """A sensor whose hooks log their errors and return None instead of raising."""

    def __init__(self, sensor: SensorT) -> None:
        self._sensor = sensor
        self._guard = SensorGuard(sensor)

    def __getattr__(self, hook: str) -> Callable[..., Any]:
        guarded = vars(self)[hook] = partial(self._guard.call, self._call, hook)
        return guarded

    def _call(self, hook: str, /, *args: Any, **options: Any) -> Any:
        return getattr(self._sensor, hook)(*args, **options)


class GuardedSensors(SensorDelegate):
    """``app.sensors``, through which Faust calls all hooks, with a guard around each sensor.

    The sensors stay in Faust's own collection, to which a program may still hold a reference.
    """

    def __init__(self, app: AppT) -> None:
        self.app = app
        self._added = cast("SensorDelegate", app.sensors)
        self.guarded = cache(GuardedSensor)

    @property
    def _sensors(self) -> list[GuardedSensor]:  # pyright: ignore[reportIncompatibleVariableOverride] - Faust only iterates it
        return [*map(self.guarded, self._added)]

    def add(self, sensor: SensorT) -> None:
        """Add a sensor."""
        self._added.add(sensor)

    def remove(self, sensor: SensorT) -> None:
        """Remove a sensor."""
        self._added.remove(sensor)

    def __iter__(self) -> Iterator[SensorT]:
        return iter(self._added)


class Sensed:
    """The sensors that hear of a stream's records, and the records that they heard of last."""

    def __init__(
        self, sensors: list[GuardedSensor], traces: Traces | None, stream: StreamT
    ) -> None:
        self._sensors = sensors
        self._traces = traces
        self._stream = stream
        self._begun: list[tuple[RecordEvent, list[Any]]] = []
        self._span: RecordSpan | None = None

    @classmethod
    def of(cls, app: AppT, stream: StreamT) -> Sensed | None:
        """Return the sensors that hear of records, or None if there are none."""
        sensors = cast("GuardedSensors", app.sensors)
        found = [each for each in dict.fromkeys([app.monitor, *sensors]) if hears_records(each)]
        plain = [sensors.guarded(each) for each in found if not is_tracing(each)]
        return cls(plain, runtime_of(app).tracing.traces, stream) if found else None

    def begins(self, events: Sequence[RecordEvent]) -> None:
        """Report to them that an agent gets records, together."""
        self.ends()
        self._begun = [
            (
                event,
                [
                    each.on_stream_event_in(
                        TP(*event.batch.partition), event.offset, self._stream, event
                    )
                    for each in self._sensors
                ],
            )
            for event in events
        ]
        if self._traces is not None:
            self._span = self._traces.begin(self._stream, events)

    def ends(self, *, is_done: bool = True) -> None:
        """Report that the agent has finished them, or that their attempt has ended."""
        begun, self._begun = self._begun, []
        if begun and self._traces is not None and self._span is not None:
            self._traces.end(self._stream, begun[0][0], self._span, is_done=is_done)
        for event, states in begun:
            at = TP(*event.batch.partition), event.offset
            for sensor, state in zip(reversed(self._sensors), reversed(states), strict=True):
                sensor.on_stream_event_out(*at, self._stream, event, state)

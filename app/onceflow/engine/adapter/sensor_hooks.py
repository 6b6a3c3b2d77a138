"""Calls the application's Faust sensors for the records that agents process.

A sensor is called only if it overrides a per-record hook. So applications without such sensors have
no overhead. Faust's built-in monitor is not called, because the worker's metrics cover the same
data. An error in any sensor hook is logged and has no other effect.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import cache, partial
from typing import TYPE_CHECKING, Any, cast

from faust.sensors import Monitor, Sensor, SensorDelegate
from faust.types import TP, AppT, SensorT

from onceflow.engine.execution.sensor_error_isolation import SensorErrorGuard
from onceflow.engine.execution.tracing import RecordTracer, RecordTraceSpan, is_opentelemetry_sensor
from onceflow.engine.failures.call_observer import CallObserver
from onceflow.engine.runtime.runtime import get_runtime

if TYPE_CHECKING:
    from faust.types import StreamT

    from onceflow.decisions.outage_evidence import ObservedCall
    from onceflow.engine.execution.record_event import RecordEvent


def has_record_hooks(sensor: Any) -> bool:
    """Return whether a sensor overrides a hook that is called for every record."""
    cls = type(sensor)
    return cls is not Monitor and (
        cls.on_stream_event_in is not Sensor.on_stream_event_in
        or cls.on_stream_event_out is not Sensor.on_stream_event_out
    )


class GuardedSensor:
    """Wraps a Faust sensor, so that exceptions in its hooks are logged and not propagated.

    A hook that fails returns None.
    """

    def __init__(self, sensor: SensorT) -> None:
        self._sensor = sensor
        self._guard = SensorErrorGuard(sensor)

    def __getattr__(self, hook: str) -> Callable[..., Any]:
        guarded = vars(self)[hook] = partial(self._guard.call, self._call_hook, hook)
        return guarded

    def _call_hook(self, hook: str, /, *args: Any, **options: Any) -> Any:
        return getattr(self._sensor, hook)(*args, **options)


class GuardedSensors(SensorDelegate):
    """A replacement for ``app.sensors`` that logs the sensors' exceptions instead of raising.

    User code may still hold a reference to the original ``app.sensors``. So this class has no
    collection of its own: it reads and changes the original one.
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


class SensorHooks:
    """Tells sensors, tracing and a `CallObserver` when an agent processes a stream's records."""

    def __init__(
        self,
        sensors: list[GuardedSensor],
        traces: RecordTracer | None,
        stream: StreamT,
        observer: CallObserver | None = None,
    ) -> None:
        self._observer = observer
        self._call: ObservedCall | None = None
        self._sensors = sensors
        self._traces = traces
        self._stream = stream
        self._begun: list[tuple[RecordEvent, list[Any]]] = []
        self._span: RecordTraceSpan | None = None

    @classmethod
    def for_stream(cls, app: AppT, stream: StreamT) -> SensorHooks | None:
        """Create the hooks for a stream, or return None if nothing observes its records."""
        sensors = cast("GuardedSensors", app.sensors)
        found = [each for each in dict.fromkeys([app.monitor, *sensors]) if has_record_hooks(each)]
        plain = [sensors.guarded(each) for each in found if not is_opentelemetry_sensor(each)]
        runtime, agent = get_runtime(app), cast("Any", stream).reader.agent
        observer = CallObserver.create(runtime.failures.policy, agent, is_loop=True)
        traces = runtime.tracing.traces if found else None
        return cls(plain, traces, stream, observer) if found or observer else None

    def if_needed(self) -> SensorHooks | None:
        """Return None while nothing needs the calls, which would slow down every record."""
        has_failures = self._observer is not None and self._observer.has_failures
        return self if has_failures or self._sensors or self._traces is not None else None

    def on_records_in(self, events: Sequence[RecordEvent]) -> None:
        """Report to the sensors that the agent is receiving ``events``; begin a tracing span.

        Any events that remain from the previous call are first reported as finished.
        """
        self.on_records_out()
        if self._observer is not None and self._observer.has_failures and events:
            record = events[0].batch.partition, events[0].offset
            self._call = self._observer.begin(record, is_single=len(events) == 1)
        if not self._sensors and self._traces is None:
            return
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
            self._span = self._traces.begin_span(self._stream, events)

    def on_loop_exit(self, *, is_done: bool) -> None:
        """Report the last records. A failed record is done too, so none counts as a success."""
        if self._observer is not None and self._call is not None:
            self._observer.end(self._call)
        self.on_records_out(is_done=is_done)

    def on_records_out(self, *, is_done: bool = True) -> None:
        """Notify the sensors that the agent is done with its records, and end their tracing span.

        ``is_done`` is False if processing was aborted.
        """
        if self._observer is not None and self._call is not None:
            self._observer.end(self._call, has_succeeded=True)
        begun, self._begun = self._begun, []
        if begun and self._traces is not None and self._span is not None:
            self._traces.end_span(self._stream, begun[0][0], self._span, is_done=is_done)
        for event, states in begun:
            at = TP(*event.batch.partition), event.offset
            for sensor, state in zip(reversed(self._sensors), reversed(states), strict=True):
                sensor.on_stream_event_out(*at, self._stream, event, state)

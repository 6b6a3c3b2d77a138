"""Spans of OpenTelemetry for the records that agents and calls ahead have in hand.

Faust's sensor makes them. Records that are processed together have one span, with links to their
traces. A span ends with the epoch of its records, because only then it can say whether they are
processed again. The time of its end is that of the work.
"""

from __future__ import annotations

from collections.abc import Generator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, cast

from faust.types import TP, AppT

from onceflow.engine.records.event import RecordEvent, current_record
from onceflow.engine.records.inbox import EndsWithEpoch, EpochEnded
from onceflow.environment import env

if TYPE_CHECKING:
    from onceflow.engine.records.gate import Gate

ABORTED = "the transaction was aborted; its records will be reprocessed"


def is_tracing(sensor: Any) -> bool:
    """Return whether a sensor is Faust's for OpenTelemetry."""
    return type(sensor).__name__ == "OpenTelemetrySensor"


def add_trace(sender: object, headers: list[tuple[str, bytes]], **record: object) -> None:
    """Add the present trace to the headers of a record that is sent, unless it names its own."""
    del sender, record
    from opentelemetry import propagate  # noqa: PLC0415 - the sensor has imported it

    found: dict[str, str] = {}
    propagate.inject(found)
    cause = current_record()
    inherited = {} if cause is None else cause.headers
    headers[:] = [
        each for each in headers if each[0] not in found or inherited.get(each[0]) != each[1]
    ]
    known = {name for name, _ in headers}
    headers += [(name, value.encode()) for name, value in found.items() if name not in known]


class Traces(EndsWithEpoch):
    """The spans of one application."""

    def __init__(self, sensor: Any, gate: Gate) -> None:
        self._sensor = sensor
        self._gate = gate
        self._ended: list[tuple[Any, int]] = []
        """Spans of the open epoch, with the time in ns at which their work ended."""

    @classmethod
    def of(cls, app: AppT, gate: Gate) -> Traces | None:
        """Return the spans of an application, or None if it has no sensor for them."""
        found = [each for each in cast("Any", app).sensors if is_tracing(each)]
        return cls(found[0], gate) if found else None

    def begin(self, source: Any, events: Sequence[RecordEvent]) -> dict[str, Any]:
        """Begin the span of records that are processed together, and make it the present one.

        Args:
            source: the stream or topic that they are from.
            events: the records.
        """
        first = events[0]
        at = TP(*first.batch.partition), first.offset
        state: dict[str, Any] = self._sensor.on_stream_event_in(*at, source, first) or {}
        if len(events) > 1 and state:
            self._link(state["span"], events)
        return state

    def _link(self, span: Any, events: Sequence[RecordEvent]) -> None:
        from opentelemetry import propagate, trace  # noqa: PLC0415 - the sensor has imported it

        span.set_attribute("messaging.batch.message_count", len(events))
        for event in events:
            headers = {name: value.decode() for name, value in event.headers.items() if value}
            context = trace.get_current_span(propagate.extract(headers)).get_span_context()
            if context.is_valid:
                span.add_link(context)

    def end(self, source: Any, event: RecordEvent, state: dict[str, Any], *, is_done: bool) -> None:
        """Leave a span; it ends with the epoch, or now if its records were not finished."""
        span, at_ns = state.pop("span", None), int(env.time() * 1e9)
        self._leave(source, event, state)
        if span is None:
            return
        self._ended.append((span, at_ns))
        if not is_done or event.batch.stamp is not self._gate.stamp:
            _abort(*self._ended.pop())

    def _leave(self, source: Any, event: RecordEvent, state: dict[str, Any]) -> None:
        at = TP(*event.batch.partition), event.offset
        self._sensor.on_stream_event_out(*at, source, event, state)

    @contextmanager
    def call(self, source: Any, events: Sequence[RecordEvent]) -> Generator[None]:
        """Have a span for the call of a function ahead of an agent."""
        from opentelemetry.trace import INVALID_SPAN, use_span  # noqa: PLC0415 - as above

        state = self.begin(source, events)
        span = state.get("span", INVALID_SPAN)
        span.update_name(f"{events[0].batch.partition.topic} ahead")
        try:
            with use_span(span):  # it records errors
                yield
        finally:
            self._leave(source, events[0], state)

    def committed(self, ended: EpochEnded) -> None:
        del ended
        for span, at_ns in self._ended:
            span.end(at_ns)
        self._ended.clear()

    def aborted(self, ended: EpochEnded) -> None:
        """End the spans of the epoch as aborted ones."""
        del ended
        for each in self._ended:
            _abort(*each)
        self._ended.clear()


def _abort(span: Any, at_ns: int) -> None:
    from opentelemetry.trace import StatusCode  # noqa: PLC0415 - the sensor has imported it

    span.set_status(StatusCode.ERROR, ABORTED)
    span.end(at_ns)

"""Creates OpenTelemetry spans for the records that agents and ``ahead=`` functions process.

The spans come from Faust's OpenTelemetry sensor. Records that are processed together share one
span, which links to their traces.

An agent's span is exported when its transaction commits or aborts, because only then is the outcome
known. The span's end time is still the time at which processing finished. Exceptions from
OpenTelemetry are caught in this module.
"""

from __future__ import annotations

import sys
from collections import defaultdict
from collections.abc import Generator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from faust.types import TP, AppT

from onceflow.engine.execution.commit_event_queue import EpochEnded, EpochListener
from onceflow.engine.execution.record_event import RecordEvent, current_record
from onceflow.engine.execution.sensor_error_isolation import SensorErrorGuard
from onceflow.environment import env
from onceflow.public_names import get_public_name, get_public_path
from onceflow.text_sanitizing import format_error

if TYPE_CHECKING:
    from onceflow.engine.execution.gate import RecordDeliveryGate
    from onceflow.engine.execution.stream_reader import SuspectedFailureRecords
    from onceflow.ids import Partition

ABORTED = "the transaction was aborted; its records will be reprocessed"


def is_opentelemetry_sensor(sensor: Any) -> bool:
    """Return whether a sensor is Faust's OpenTelemetry sensor, or a subclass of that sensor."""
    return any(cls.__name__ == "OpenTelemetrySensor" for cls in type(sensor).__mro__)


@dataclass(slots=True, eq=False)
class RecordTraceSpan:
    """The OpenTelemetry span of one record, or of several records processed together.

    Fields:
        span: OpenTelemetry's span object; None once the span has ended.
        state: the state that Faust's OpenTelemetry sensor returned when it started the span.
        outer: the OpenTelemetry context that was current before this span became current.
        offsets: the offset range from the first to the last record.
        finished_ns: the time at which processing of the records finished or failed.
    """

    span: Any
    state: dict[str, Any]
    outer: Any
    offsets: range
    finished_ns: int | None = None
    has_failed: bool = False

    def fail(self, error: BaseException) -> None:
        """Add an error to the OpenTelemetry span, unless the span already has an error."""
        from opentelemetry.trace import StatusCode  # noqa: PLC0415 - the sensor has imported it

        if self.span is not None and not self.has_failed:
            self.has_failed = True
            self.finish()
            self.span.set_status(StatusCode.ERROR, format_error(error).reason)
            self.span.set_attribute("error.type", get_public_name(type(error)))
            self.span.record_exception(
                error, {"exception.type": get_public_path(type(error))}, timestamp=self.finished_ns
            )

    def finish(self) -> None:
        """Record the time at which the work finished."""
        self.finished_ns = self.finished_ns or int(env.time() * 1e9)

    def end(self) -> None:
        """End the span, which exports it."""
        span, self.span = self.span, None
        if span is not None:
            span.end(self.finished_ns)

    def abort(self) -> None:
        """End the span with an error status, because its records will be reprocessed."""
        from opentelemetry.trace import StatusCode  # noqa: PLC0415 - as above

        if self.span is not None and not self.has_failed:
            self.span.set_status(StatusCode.ERROR, ABORTED)
        self.end()


class RecordTracer(EpochListener):
    """Creates an application's OpenTelemetry spans, and ends them at each commit or abort."""

    def __init__(self, sensor: Any, gate: RecordDeliveryGate) -> None:
        self._sensor = sensor
        self._gate = gate
        self._guarded = SensorErrorGuard(sensor).call
        self._spans: defaultdict[tuple[str, Partition], list[RecordTraceSpan]] = defaultdict(list)
        """The tracing spans of the current transaction, by agent and partition.

        The spans are in the order in which they started.
        """

    @classmethod
    def from_app(cls, app: AppT, gate: RecordDeliveryGate) -> RecordTracer | None:
        """Return a tracer for the application, or None if it has no OpenTelemetry sensor."""
        found = [each for each in app.sensors if is_opentelemetry_sensor(each)]
        return cls(found[0], gate) if found else None

    def add_trace_headers(
        self, sender: object, headers: list[tuple[str, bytes]], **record: object
    ) -> None:
        """Add the current trace context to the headers of an output record.

        Headers that already contain a trace context are left unchanged.
        """
        del sender, record
        self._guarded(_inject_trace_headers, headers)

    def begin_span(self, stream: Any, events: Sequence[RecordEvent]) -> RecordTraceSpan | None:
        """Start one span for records that an agent processes together, and make it current."""
        begun = self._guarded(self._start_span, stream, events)
        if begun is not None:
            self._spans[events[0].channel.cursor.owner, events[0].batch.partition].append(begun)
        return begun

    def _start_span(self, source: Any, events: Sequence[RecordEvent]) -> RecordTraceSpan | None:
        from opentelemetry import context  # noqa: PLC0415 - the sensor has imported it

        first, outer = events[0], context.get_current()
        at = TP(*first.batch.partition), first.offset
        state: dict[str, Any] = self._sensor.on_stream_event_in(*at, source, first) or {}
        if "span" not in state:
            return None
        # The sensor would end the span too early, and detach its token in whichever task closes the
        # stream. OpenTelemetry accepts a token only in the task that attached it.
        state.pop("token", None)
        begun = RecordTraceSpan(
            state.pop("span"), state, outer, range(at[1], events[-1].offset + 1)
        )
        if len(events) > 1:
            self._guarded(_link_record_traces, begun.span, events)
        return begun

    def record_error(self, suspected: SuspectedFailureRecords, error: BaseException) -> None:
        """Add an error to the OpenTelemetry spans of the records that may have caused it."""
        culprits = suspected.culprits
        if suspected.attempt_id is not self._gate.attempt_id:
            return
        for each in reversed(self._spans.get((suspected.agent, culprits.partition), ())):
            if each.offsets.stop <= culprits.offset:
                break
            if each.offsets.start < culprits.end_offset:
                self._guarded(each.fail, error)

    def end_span(
        self, stream: Any, event: RecordEvent, begun: RecordTraceSpan, *, is_done: bool
    ) -> None:
        """Deactivate the tracing span ``begun``, so that it is no longer the current span.

        Despite the method's name, the span normally stays open. It is ended and exported when
        its transaction ends. The span is ended immediately only if its records are unfinished
        (``is_done`` is false), or if its transaction is no longer the current one.
        """
        self._leave_span(stream, event, begun)
        if not is_done and isinstance(error := sys.exception(), Exception):
            self._guarded(begun.fail, error)  # a processor of the stream raised
        if not is_done or event.batch.attempt_id is not self._gate.attempt_id:
            self._guarded(begun.abort)

    def _leave_span(self, source: Any, event: RecordEvent, begun: RecordTraceSpan) -> None:
        from opentelemetry import context  # noqa: PLC0415 - the sensor has imported it

        begun.finish()
        at = TP(*event.batch.partition), event.offset
        self._guarded(self._sensor.on_stream_event_out, *at, source, event, begun.state)
        self._guarded(context.attach, begun.outer)

    @contextmanager
    def trace_async_call(self, topic: Any, events: Sequence[RecordEvent]) -> Generator[None]:
        """Trace one call of an ``ahead=`` function."""
        begun = self._guarded(self._start_span, topic, events)
        if begun is None:
            yield
            return
        self._guarded(begun.span.update_name, f"{events[0].batch.partition.topic} ahead")
        try:
            yield
        finally:
            if (error := sys.exception()) is not None:
                self._guarded(begun.fail, error)
            self._leave_span(topic, events[0], begun)
            self._guarded(begun.end)

    def on_commit(self, ended: EpochEnded) -> None:
        """End and export the tracing spans of the committed transaction."""
        del ended
        for each in self._take_finished_spans():
            self._guarded(each.end)

    def on_abort(self, ended: EpochEnded) -> None:
        """End the tracing spans of the aborted transaction, with an error status."""
        del ended
        for each in self._take_finished_spans():
            self._guarded(each.abort)

    def _take_finished_spans(self) -> list[RecordTraceSpan]:
        """Remove and return the spans whose work has finished."""
        spans, self._spans = self._spans, defaultdict(list)
        finished: list[RecordTraceSpan] = []
        for key, of_key in spans.items():
            for each in of_key:
                (self._spans[key] if each.finished_ns is None else finished).append(each)
        return finished


def _get_headers(event: RecordEvent) -> Sequence[tuple[str, bytes | None]]:
    """Return all headers of a record, including headers with repeated names."""
    headers = event.batch.run.headers
    return () if headers is None else headers[event.index] or ()


def _inject_trace_headers(headers: list[tuple[str, bytes]]) -> None:
    from opentelemetry import propagate  # noqa: PLC0415 - the sensor has imported it

    found: dict[str, str] = {}
    propagate.inject(found)
    cause = current_record()
    inherited = () if cause is None else _get_headers(cause)
    own = [each for each in headers if each[0] not in found or tuple(each) not in inherited]
    known = {name for name, _ in own}
    headers[:] = own + [(name, text.encode()) for name, text in found.items() if name not in known]


def _link_record_traces(span: Any, events: Sequence[RecordEvent]) -> None:
    from opentelemetry import propagate, trace  # noqa: PLC0415 - the sensor has imported it

    span.set_attribute("messaging.batch.message_count", len(events))
    for event in events:
        # Of several headers with one name the first counts, as it does for the span's parent.
        texts = {
            name: value.decode(errors="replace")
            for name, value in reversed(_get_headers(event))
            if value is not None
        }
        context = trace.get_current_span(propagate.extract(texts)).get_span_context()
        if context.is_valid:
            span.add_link(context)


class RecordTracerHolder:
    """Holds an app's `RecordTracer`, which is created at startup, once the sensors are known.

    Attributes:
        traces: the tracer. It is None before `start`, and if the app has no OpenTelemetry sensor.
    """

    def __init__(self, app: AppT, gate: RecordDeliveryGate) -> None:
        self.traces: RecordTracer | None = None
        self._app = app
        self._gate = gate

    def start(self) -> RecordTracer | None:
        """Create and return the app's tracer, or None if the app has no OpenTelemetry sensor."""
        self.traces = RecordTracer.from_app(self._app, self._gate)
        return self.traces

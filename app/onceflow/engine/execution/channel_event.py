"""The events of in-memory channels (``app.channel()``), which have no offsets."""

from __future__ import annotations

from typing import Any

from faust import Event
from faust.types import AppT, Message

from onceflow.engine.execution.detached_event import DetachedEvent
from onceflow.engine.execution.gate import EpochAbortFlag, get_delivery_gate
from onceflow.engine.execution.output_timestamp_policy import InheritedEventTime
from onceflow.engine.execution.record_event import RecordEvent, current_event_ref
from onceflow.engine.execution.side_effect_guard import CHANNEL_PUT, admit_send_or_write

_NO_GENERATION = -2


class ChannelEvent(Event):
    """An event on an in-memory channel (``app.channel()``).

    It belongs to the transaction of the input record that produced it. An abort drops the event and
    all sends made for it. Reprocessing the record creates a new event.
    """

    def __init__(self, app: AppT, key: Any, value: Any, headers: Any, message: Message) -> None:
        self.abort_flag: EpochAbortFlag | None = None
        if message.timestamp.__class__ is InheritedEventTime:
            message.timestamp = float(message.timestamp)  # JSON encoders refuse subclasses.
        super().__init__(app, key, value, headers, message)
        reference = current_event_ref.get(None)
        event = reference() if reference is not None else None
        if type(event) is RecordEvent:
            gate = get_delivery_gate(event.app)
            if event.live and event.batch.attempt_id is gate.attempt_id:
                admit_send_or_write(gate, event, CHANNEL_PUT, app.conf.id)
            self.abort_flag = gate.abort_flag
        elif type(event) is DetachedEvent:
            event.reject("sends to an in-memory channel")
        elif type(event) is ChannelEvent:
            self.abort_flag = event.abort_flag

    @property
    def message(self) -> Message:
        """Return the Faust `Message` of this event.

        If the event's transaction was aborted, the event must not be processed. The message then
        gets an invalid generation id, which makes Faust skip it.
        """
        if self.abort_flag is not None and self.abort_flag.is_aborted:
            self._message.generation_id = _NO_GENERATION
        return self._message

    @message.setter
    def message(self, message: Message) -> None:  # pyright: ignore[reportIncompatibleVariableOverride]
        self._message = message

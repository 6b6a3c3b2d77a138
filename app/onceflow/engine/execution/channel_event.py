"""The events of in-memory channels (``app.channel()``), which have no offsets."""

from __future__ import annotations

from typing import Any

from faust import Event
from faust.types import AppT, Message

from onceflow.engine.execution.effect_admission import CHANNEL_PUT, admit_effect
from onceflow.engine.execution.event import RecordEvent, current_event_ref
from onceflow.engine.execution.gate import EpochAbortFlag, gate_of
from onceflow.engine.execution.timestamp_propagation import InheritedTime

_NO_GENERATION = -2


class ChannelEvent(Event):
    """A value on an in-memory channel, tied to the epoch of the record that put it there.

    After an abort, the reprocessed record puts the value again. So this value is dropped, or, if an
    agent already has it, the resulting sends are.
    """

    def __init__(self, app: AppT, key: Any, value: Any, headers: Any, message: Message) -> None:
        self.abort_flag: EpochAbortFlag | None = None
        if message.timestamp.__class__ is InheritedTime:
            message.timestamp = float(message.timestamp)  # JSON encoders refuse subclasses.
        super().__init__(app, key, value, headers, message)
        reference = current_event_ref.get(None)
        event = reference() if reference is not None else None
        if type(event) is RecordEvent:
            gate = gate_of(event.app)
            if event.live and event.batch.attempt_id is gate.attempt_id:
                admit_effect(gate, event, CHANNEL_PUT, app.conf.id)
            self.abort_flag = gate.abort_flag
        elif type(event) is ChannelEvent:
            self.abort_flag = event.abort_flag

    @property
    def message(self) -> Message:
        """Return Faust's message, with an invalid generation if the value must be skipped."""
        if self.abort_flag is not None and self.abort_flag.is_aborted:
            self._message.generation_id = _NO_GENERATION
        return self._message

    @message.setter
    def message(self, message: Message) -> None:  # pyright: ignore[reportIncompatibleVariableOverride]
        self._message = message

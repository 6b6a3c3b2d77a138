"""Parses and validates the lines of a state trace (see ``tracing``).

A missing or mistyped field makes the file unreadable, and the error gives the line number.
"""

from __future__ import annotations

from typing import Annotated, NoReturn

import msgspec
from msgspec import Meta, field

from onceflow_consensus.quorum.majority import JointVoters
from onceflow_consensus.tracing.trace_line_builder import MORE_TAG, TAG


class TraceFormatError(Exception):
    """A trace line is malformed. Reaction: correct the file, or the program that wrote it."""


class ImpossibleTraceError(Exception):
    """Raised for a trace line that no correct replica could have written.

    The error message gives the line and the reason.
    """


class TracedPeerId(int):
    """A replica id, which a trace stores as a string."""


_Number = Annotated[int, Meta(ge=0)]


class TracedMessage(msgspec.Struct, frozen=True):
    """A consensus message, as it appears in a trace line.

    The ``entries`` field is reused for snapshots: in a snapshot message, it holds the snapshot's
    log index.
    """

    kind: str = field(name="type")
    term: _Number
    sender: TracedPeerId = field(name="from")
    to: TracedPeerId
    entries: _Number
    log_term: _Number = field(name="logTerm")
    index: _Number
    commit_index: _Number = field(name="commit")
    rejected: bool = field(name="reject")
    entry_terms: tuple[int, ...] = field(name="entryTerms")
    context: str
    snapshot_term: _Number = field(name="snapshotTerm", default=0)
    snapshot_members: frozenset[TracedPeerId] = field(name="snapshotMembers", default=frozenset())


class _TracedHardState(msgspec.Struct):
    term: _Number
    vote: TracedPeerId
    commit_index: _Number = field(name="commit")


class _TracedNewVoters(msgspec.Struct):
    newconf: frozenset[TracedPeerId] = frozenset()


class _OptionalEventFields(msgspec.Struct):
    """The ``prop`` object of a trace line, whose fields depend on the type of event.

    Fields:
        index: for ``Replicate`` and ``ChangeConf`` events, the index of the appended entry.
        cc: for ``ApplyConfChange`` events, the new voters.
        terms: for ``InitState`` events, the index at which each term begins in the log.
    """

    index: _Number = 0
    cc: _TracedNewVoters = field(default_factory=_TracedNewVoters)
    terms: tuple[tuple[int, int], ...] = ()


class TracedEvent(msgspec.Struct):
    """One trace line, with an event and the replica's state.

    ``where`` holds the file name and the line number.
    """

    name: str
    peer_id: TracedPeerId = field(name="nid")
    state: _TracedHardState
    role: str
    last_index: _Number = field(name="log")
    last_term: _Number = field(name="logTerm")
    conf: tuple[frozenset[TracedPeerId], frozenset[TracedPeerId]]
    learners: frozenset[TracedPeerId]
    message: TracedMessage | None = field(name="msg", default=None)
    prop: _OptionalEventFields = field(default_factory=_OptionalEventFields)
    where: str = ""
    ts: float = 0.0

    @property
    def voters(self) -> JointVoters:
        return JointVoters(*self.conf)

    def reject(self, what: str) -> NoReturn:
        """Raise ``ImpossibleTraceError`` for this trace line, with ``what`` as the reason."""
        raise ImpossibleTraceError(f"{self.where}: {self.name} of replica {self.peer_id}: {what}")


class _TraceLineTag(msgspec.Struct):
    tag: str


class _TraceLine(msgspec.Struct):
    ts: float
    event: TracedEvent


def parse_trace(text: str, name: str = "line") -> list[TracedEvent]:
    events = (
        _parse_trace_line(line, f"{name} {number}")
        for number, line in enumerate(text.split("\n"), 1)
        if line.strip()
    )
    return [event for event in events if event is not None]


def _parse_trace_line(text: str, where: str) -> TracedEvent | None:
    try:
        if msgspec.json.decode(text, type=_TraceLineTag).tag not in {TAG, MORE_TAG}:
            return None
        line = msgspec.json.decode(text, type=_TraceLine, dec_hook=_decode_peer_id)
    except (msgspec.DecodeError, RecursionError) as error:
        raise TraceFormatError(f"{where}: {error}") from error
    event = line.event
    if event.name == "InitState" and not event.prop.terms:
        raise TraceFormatError(f"{where}: the field `terms` of `prop` is missing or empty")
    event.where, event.ts = where, line.ts
    return event


def _decode_peer_id(kind: type, value: object) -> TracedPeerId:
    if kind is not TracedPeerId or not isinstance(value, str) or not value.isdecimal():
        raise ValueError("not the number of a replica, as a text")
    return TracedPeerId(value)

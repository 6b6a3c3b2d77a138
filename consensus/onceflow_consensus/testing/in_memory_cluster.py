"""An in-memory Raft cluster that a test advances step by step.

Nothing happens on its own: the caller delivers messages and processes each replica's work. Every
step is recorded in a ``CaseOutputRecorder`` in the notation of the test cases. The state machine
appends the data of each entry to a string, and every state is kept as a snapshot.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field

from msgspec.structs import replace

from onceflow_consensus.errors import (
    MessageRefusalReason,
    MessageRefused,
    ProposalDropped,
    ReadDropped,
)
from onceflow_consensus.quorum.majority import PeerId
from onceflow_consensus.raft.confchange import MembershipConfiguration, decode_conf_change
from onceflow_consensus.raft.messages import (
    EMPTY_HARD_STATE,
    LOCAL_THREADS,
    Entry,
    EntryKind,
    HardState,
    Message,
    MessageKind,
    RaftSnapshot,
)
from onceflow_consensus.raft.node import RaftNode
from onceflow_consensus.raft.options import RaftOptions, StorageMode
from onceflow_consensus.testing.etcd_text_format import format_message, format_ready
from onceflow_consensus.testing.memory_disk import MemoryLog

_REFUSALS = {
    MessageRefusalReason.LOCAL_KIND: "raft: cannot step raft local message",
    MessageRefusalReason.UNKNOWN_PEER: "raft: cannot step as peer not found",
    MessageRefusalReason.NOT_CONTIGUOUS: "raft: entries do not follow one another",
}


def run_and_describe_error(action: Callable[[], None]) -> str:
    """Run an action, and return "" if it succeeds.

    If the consensus engine rejects the action, return an error message instead. The message
    is worded as in the expected output of the test case files.
    """
    try:
        action()
    except ProposalDropped:
        return "raft proposal dropped"
    except ReadDropped:
        return "raft read dropped"
    except MessageRefused as refused:
        return _REFUSALS[refused.reason]
    return ""


class CaseOutputRecorder:
    """Collects the output of test steps. Output is discarded while ``is_quiet`` is set."""

    def __init__(self) -> None:
        self.is_quiet = False
        self._parts: list[str] = []
        self._indent = ""

    def write(self, text: str) -> None:
        """Add text at the current indentation."""
        if not self.is_quiet:
            self._parts.extend(self._indent + line for line in text.splitlines())

    @contextmanager
    def section(self, header: str, *, is_named: bool) -> Generator[None]:
        """Indent the output of the ``with`` block under the line ``header``.

        If ``is_named`` is false, the output is written without the header and without indentation.
        """
        if is_named:
            self.write(header)
            self._indent += "  "
        try:
            yield
        finally:
            if is_named:
                self._indent = self._indent[:-2]

    def drain(self) -> str:
        """Return the collected output and clear it."""
        text = "\n".join(self._parts)
        self._parts = []
        return text


@dataclass(slots=True)
class ScriptedReplica:
    """One replica in a scripted test.

    It holds the replica's log, its queued storage work, and a snapshot of each earlier state.
    """

    node: RaftNode
    log: MemoryLog
    options: RaftOptions
    history: list[RaftSnapshot]
    append_work: list[Message] = field(default_factory=list[Message])
    apply_work: list[Message] = field(default_factory=list[Message])

    @property
    def uses_storage_threads(self) -> bool:
        """Whether the replica writes its log and applies entries asynchronously.

        The work is then sent as messages to local threads; see `StorageMode`.
        """
        return self.options.storage is StorageMode.MESSAGES

    def persist(
        self, hard_state: HardState, entries: tuple[Entry, ...], received: RaftSnapshot | None
    ) -> None:
        """Write the term and vote (hard state), entries and snapshot to the in-memory log.

        The data comes from the engine, in a ``Ready`` or in a storage message.
        """
        if hard_state != EMPTY_HARD_STATE:
            self.log.hard_state = hard_state
        if received is not None:
            self.log.install_snapshot(received)
        self.log.put(entries)

    def apply(self, entries: tuple[Entry, ...]) -> None:
        """Apply committed entries, and record a snapshot of the state after each entry."""
        for entry in entries:
            data = entry.data
            configuration: MembershipConfiguration = self.history[-1].configuration
            if entry.kind is not EntryKind.NORMAL:
                changed = self.node.apply_conf_change(entry)
                if changed is None:
                    return
                configuration = changed
                data = decode_conf_change(entry.data).context
            state = self.history[-1].data + data
            self.history.append(RaftSnapshot(entry.index, entry.term, configuration, state))


class ScriptedCluster:
    """The replicas of a test case, numbered from one, and their in-flight messages."""

    def __init__(self) -> None:
        self.members: dict[PeerId, ScriptedReplica] = {}
        self.messages: list[Message] = []
        self.transcript = CaseOutputRecorder()

    def add_member(self, options: RaftOptions, begun_with: RaftSnapshot) -> None:
        """Add a replica that starts from a snapshot, which may be empty."""
        log = MemoryLog(begun_with)
        node = RaftNode(options, log, applied_index=begun_with.index)
        member = ScriptedReplica(node, log, options, [begun_with])
        log.newest_snapshot = lambda: member.history[-1]
        self.members[options.peer_id] = member

    def process_ready(self, peer_id: PeerId) -> None:
        """Do a replica's pending work: write its log, apply entries and queue its messages.

        If the replica uses storage threads, the writing and applying is queued for those threads
        instead.
        """
        member = self.members[peer_id]
        ready = member.node.ready()
        self.transcript.write(format_ready(ready))
        if member.uses_storage_threads:
            self.messages.extend(ready.messages)
            if ready.storage_append is not None:
                member.append_work.append(ready.storage_append)
            if ready.storage_apply is not None:
                member.apply_work.append(ready.storage_apply)
            return
        hard_state = ready.hard_state or EMPTY_HARD_STATE
        member.persist(hard_state, ready.entries, ready.raft_snapshot)
        member.apply(ready.committed_entries)
        self.messages.extend([*ready.messages, *ready.messages_after_persist])
        member.node.advance()

    def process_append_thread(self, peer_id: PeerId) -> None:
        """Execute a replica's oldest queued log write, as its writer thread would."""
        member = self.members[peer_id]
        if not member.append_work:
            self.transcript.write("no append work to perform")
            return
        work = member.append_work.pop(0)
        self._record_work_in_transcript(work)
        hard_state = HardState(work.term, work.vote, work.commit_index)
        member.persist(hard_state, work.entries, work.raft_snapshot)
        self._queue_responses(work.responses)

    def process_apply_thread(self, peer_id: PeerId) -> None:
        """Apply a replica's oldest queued batch of committed entries."""
        member = self.members[peer_id]
        if not member.apply_work:
            self.transcript.write("no apply work to perform")
            return
        work = member.apply_work.pop(0)
        self._record_work_in_transcript(work)
        member.apply(work.entries)
        self._queue_responses(work.responses)

    def _record_work_in_transcript(self, work: Message) -> None:
        self.transcript.write("Processing:")
        self.transcript.write(format_message(replace(work, responses=())))

    def _queue_responses(self, responses: tuple[Message, ...]) -> None:
        self.transcript.write("Responses:")
        for response in responses:
            self.transcript.write(format_message(response))
        self.messages.extend(responses)

    def deliver_messages(self, peer_id: PeerId, kind: MessageKind | None = None) -> int:
        """Deliver the in-flight messages to a replica, and return their number.

        If ``kind`` is given, only messages of that kind are delivered.
        """
        taken = self._take_messages(
            lambda message: message.to == peer_id and kind in (None, message.kind)
        )
        for message in taken:
            self.transcript.write(format_message(message))
            member = self.members[peer_id]
            self.transcript.write(
                run_and_describe_error(lambda m=message, n=member.node: n.step(m))
            )
        return len(taken)

    def drop_messages(self, peer_id: PeerId, kind: MessageKind | None = None) -> int:
        """Drop the messages that peers have in flight to ``peer_id``, and return how many.

        If ``kind`` is given, only messages of that kind are dropped.
        """
        taken = self._take_messages(
            lambda message: (
                message.to == peer_id
                and kind in (None, message.kind)
                and message.sender != message.to
                and message.sender not in LOCAL_THREADS
            )
        )
        for message in taken:
            self.transcript.write("dropped: " + format_message(message))
        return len(taken)

    def _take_messages(self, is_wanted: Callable[[Message], bool]) -> list[Message]:
        taken = [message for message in self.messages if is_wanted(message)]
        self.messages = [message for message in self.messages if not is_wanted(message)]
        return taken

    def stabilize(self, peer_ids: Sequence[PeerId]) -> None:
        """Process the work and messages of the given replicas until none is left."""
        while self._run_one_round_of_work(peer_ids):
            pass

    def _run_one_round_of_work(self, peer_ids: Sequence[PeerId]) -> bool:
        """Let each replica process its ``Ready``, its messages and its storage work once.

        Return whether any replica had work.
        """
        turns: tuple[
            tuple[str, Callable[[ScriptedReplica], bool], Callable[[PeerId], object]], ...
        ] = (
            ("handling Ready", lambda member: member.node.has_ready(), self.process_ready),
            (
                "receiving messages",
                lambda member: any(each.to == member.options.peer_id for each in self.messages),
                self.deliver_messages,
            ),
            (
                "processing append thread",
                lambda member: bool(member.append_work),
                self._drain_append_thread,
            ),
            (
                "processing apply thread",
                lambda member: bool(member.apply_work),
                self._drain_apply_thread,
            ),
        )
        had_work = False
        for name, has_work, work in turns:
            for peer_id in peer_ids:
                if has_work(self.members[peer_id]):
                    had_work = True
                    with self.transcript.section(f"> {peer_id} {name}", is_named=True):
                        work(peer_id)
        return had_work

    def _drain_append_thread(self, peer_id: PeerId) -> None:
        while self.members[peer_id].append_work:
            self.process_append_thread(peer_id)

    def _drain_apply_thread(self, peer_id: PeerId) -> None:
        while self.members[peer_id].apply_work:
            self.process_apply_thread(peer_id)

"""Formats Raft messages, entries and state as text, as etcd-raft's test cases expect."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from collections.abc import Set as AbstractSet

from onceflow_consensus.quorum.majority import JointVoters, PeerId
from onceflow_consensus.raft.confchange import MembershipConfiguration, decode_conf_change
from onceflow_consensus.raft.messages import (
    APPEND_THREAD,
    APPLY_THREAD,
    NO_PEER,
    Entry,
    EntryKind,
    HardState,
    Message,
    RaftSnapshot,
)
from onceflow_consensus.raft.progress_tracker import FollowerProgress
from onceflow_consensus.raft.ready import Ready


def format_voter_set(peer_ids: Iterable[PeerId]) -> str:
    return "(" + " ".join(f"{peer_id:x}" for peer_id in sorted(peer_ids)) + ")"


def format_voters(voters: JointVoters) -> str:
    """Format voters as ``(1 2)``, or as ``(new)&&(old)`` during a membership change."""
    text = format_voter_set(voters.incoming)
    return f"{text}&&{format_voter_set(voters.outgoing)}" if voters.is_joint else text


def format_configuration(configuration: MembershipConfiguration) -> str:
    """Format a configuration on one line, omitting empty fields."""
    parts = [f"voters={format_voters(configuration.voters)}"]
    if configuration.learners:
        parts.append(f"learners={format_voter_set(configuration.learners)}")
    if configuration.learners_next:
        parts.append(f"learners_next={format_voter_set(configuration.learners_next)}")
    if configuration.auto_leave:
        parts.append("autoleave")
    return " ".join(parts)


def format_progress(progress: FollowerProgress, *, is_learner: bool) -> str:
    """Format a member's replication progress, omitting default values."""
    inflight_count = len(progress.inflights)
    parts = [
        progress.state.value,
        f"match={progress.match_index}",
        f"next={progress.next_index}",
        "learner" if is_learner else "",
        "paused" if progress.is_paused else "",
        f"pendingSnap={progress.pending_snapshot_index}" if progress.pending_snapshot_index else "",
        "" if progress.is_recently_active else "inactive",
        f"inflight={inflight_count}" + ("[full]" if progress.inflights.is_full else "")
        if inflight_count
        else "",
    ]
    return " ".join(part for part in parts if part)


def format_members_progress(
    progress: Mapping[PeerId, FollowerProgress], learners: AbstractSet[PeerId]
) -> str:
    return "".join(
        f"{peer_id}: {format_progress(item, is_learner=peer_id in learners)}\n"
        for peer_id, item in sorted(progress.items())
    )


def format_quoted_bytes(data: bytes) -> str:
    """Return data in double quotes, with unprintable characters escaped."""
    escapes = {'"': '\\"', "\\": "\\\\", "\n": "\\n", "\r": "\\r", "\t": "\\t"}
    characters = (
        escapes.get(char) or (char if char.isprintable() else f"\\x{ord(char):02x}")
        for char in data.decode("utf-8", "replace")
    )
    return '"' + "".join(characters) + '"'


def format_entry(entry: Entry) -> str:
    """Format a log entry as ``term/index kind data``.

    For a membership change, the data is the list of its operations.
    """
    if entry.kind is EntryKind.NORMAL:
        content = format_quoted_bytes(entry.data)
    else:
        changes = decode_conf_change(entry.data).changes
        content = " ".join(f"{change.op.value}{change.peer_id}" for change in changes)
    return f"{entry.term}/{entry.index} {entry.kind.value} {content}".rstrip()


def format_entries(entries: Iterable[Entry]) -> str:
    return "".join(format_entry(entry) + "\n" for entry in entries)


def format_snapshot(raft_snapshot: RaftSnapshot) -> str:
    """Format a snapshot's index, term and cluster membership on one line."""
    configuration = raft_snapshot.configuration
    sets = {
        "Voters": configuration.voters.incoming,
        "VotersOutgoing": configuration.voters.outgoing,
        "Learners": configuration.learners,
        "LearnersNext": configuration.learners_next,
    }
    listed = " ".join(
        f"{name}:[{' '.join(map(str, sorted(peer_ids)))}]" for name, peer_ids in sets.items()
    )
    auto_leave = str(configuration.auto_leave).lower()
    return (
        f"Index:{raft_snapshot.index} Term:{raft_snapshot.term} "
        f"ConfState:{listed} AutoLeave:{auto_leave}"
    )


_ADDRESSES = {NO_PEER: "None", APPEND_THREAD: "AppendThread", APPLY_THREAD: "ApplyThread"}


def _format_address(peer_id: PeerId) -> str:
    return _ADDRESSES.get(peer_id) or f"{peer_id:x}"


def format_message(message: Message, indent: str = "") -> str:
    """Format a Raft message as text.

    The text has several lines if the message holds several entries, a snapshot or responses.
    """
    parts = [
        f"{indent}{_format_address(message.sender)}->{_format_address(message.to)}",
        f"{message.kind.value} Term:{message.term} Log:{message.log_term}/{message.index}",
    ]
    if message.rejected:
        parts.append(f"Rejected (Hint: {message.reject_hint})")
    if message.commit_index:
        parts.append(f"Commit:{message.commit_index}")
    if message.vote:
        parts.append(f"Vote:{message.vote}")
    if len(message.entries) == 1:
        parts.append(f"Entries:[{format_entry(message.entries[0])}]")
    elif message.entries:
        lines = "".join(f"\n{indent}  {format_entry(entry)}" for entry in message.entries)
        parts.append(f"Entries:[{lines}\n{indent}]")
    text = " ".join(parts)
    if message.raft_snapshot is not None and message.raft_snapshot.index:
        text += f"\n{indent}  Snapshot: {format_snapshot(message.raft_snapshot)}"
    if message.responses:
        responses = "".join(
            "\n" + format_message(item, indent + "  ") for item in message.responses
        )
        text += f" Responses:[{responses}\n{indent}]"
    return text


def format_hard_state(hard_state: HardState) -> str:
    """Format a hard state as its term, its vote (if any) and its commit index."""
    vote = f" Vote:{hard_state.vote}" if hard_state.vote else ""
    return f"Term:{hard_state.term}{vote} Commit:{hard_state.commit_index}"


def format_ready(ready: Ready[Message]) -> str:
    """Format a ``Ready``, omitting empty fields."""
    storage_work = (ready.storage_append, ready.storage_apply)
    messages = (
        *ready.messages,
        # With messages to the local threads, the promises are among the writer's responses.
        *(ready.messages_after_persist if ready.storage_append is None else ()),
        *(message for message in storage_work if message is not None),
    )
    lines: list[str] = []
    if ready.soft_state is not None:
        soft_state = ready.soft_state
        lines.append(f"Lead:{soft_state.raft_leader} State:{soft_state.role.value}")
    if ready.hard_state is not None:
        lines.append(f"HardState {format_hard_state(ready.hard_state)}")
    if ready.read_states:
        reads = (
            f"{read.index}:{format_quoted_bytes(read.request_context)}"
            for read in ready.read_states
        )
        lines.append(f"ReadStates [{' '.join(reads)}]")
    if ready.entries:
        lines.extend(["Entries:", *map(format_entry, ready.entries)])
    if ready.raft_snapshot is not None:
        lines.append(f"Snapshot {format_snapshot(ready.raft_snapshot)}")
    if ready.committed_entries:
        lines.extend(["CommittedEntries:", *map(format_entry, ready.committed_entries)])
    if messages:
        lines.extend(["Messages:", *map(format_message, messages)])
    if not lines:
        return "<empty Ready>"
    return "\n".join([f"Ready MustSync={str(ready.must_sync).lower()}:", *lines]) + "\n"

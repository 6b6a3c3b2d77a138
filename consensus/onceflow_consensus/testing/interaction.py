"""Runs etcd-raft's data-driven test scenarios on an in-memory Raft cluster.

Usage: ``python -m onceflow_consensus.testing.interaction FILE...``.

After each directive (test step), the output is compared with the expected output. The comparison
covers all message fields, entries, hard and soft states, snapshots, configurations and progress. It
ignores log lines and ``MustSync``. It also ignores the order of consecutive messages, because a
network does not preserve order.

``DIRECTIVES`` lists every directive. A file with an unknown directive or argument is rejected. No
file is treated specially.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Callable
from dataclasses import replace
from functools import partial

from msgspec import structs

from onceflow_consensus.quorum.majority import JointVoters, PeerId
from onceflow_consensus.raft.confchange import (
    ConfChange,
    ConfChangeTransition,
    MembershipConfiguration,
)
from onceflow_consensus.raft.messages import Message, MessageKind, RaftSnapshot
from onceflow_consensus.raft.options import RaftOptions, ReadMode, StorageMode
from onceflow_consensus.raft.ready import PeerSendResult
from onceflow_consensus.testing.confchange import parse_membership_changes
from onceflow_consensus.testing.datadriven_cases import (
    CaseDirective,
    CaseFileFormatError,
    CaseFileType,
    main,
)
from onceflow_consensus.testing.etcd_text_format import (
    format_entries,
    format_members_progress,
    format_message,
)
from onceflow_consensus.testing.in_memory_cluster import ScriptedCluster, run_and_describe_error

ELECTION_TICKS = 3
HEARTBEAT_TICKS = 1
_UNBOUNDED = 2**64 - 1
_BOOLEANS = {
    **dict.fromkeys(("1", "t", "T", "true", "TRUE", "True"), True),
    **dict.fromkeys(("0", "f", "F", "false", "FALSE", "False"), False),
}
_LEVELS = ("debug", "info", "warn", "error", "fatal", "none")
_READ_MODES = {mode.value: mode for mode in ReadMode}
_TRANSITIONS = {
    "auto": ConfChangeTransition.AUTO,
    "implicit": ConfChangeTransition.IMPLICIT,
    "explicit": ConfChangeTransition.EXPLICIT,
}
_BOOLEAN_OPTIONS = {
    "prevote": "pre_vote",
    "checkquorum": "check_quorum",
    "step-down-on-removal": "step_down_on_removal",
}

CASE_OPTIONS = RaftOptions(
    peer_id=1,
    election_ticks=ELECTION_TICKS,
    heartbeat_ticks=HEARTBEAT_TICKS,
    pre_vote=False,
    check_quorum=False,
    step_down_on_removal=False,
    refusals_tell_commit=False,
    max_message_bytes=_UNBOUNDED,
    max_inflight_messages=_UNBOUNDED,
    max_inflight_bytes=_UNBOUNDED,
    max_uncommitted_bytes=_UNBOUNDED,
    max_applying_bytes=_UNBOUNDED,
)
"""The default options of the test cases: no limits and no optional features."""


class InteractionCaseRunner:
    """Runs the steps of one test scenario file on an in-memory Raft cluster."""

    def __init__(self) -> None:
        self._group = ScriptedCluster()

    def __call__(self, directive: CaseDirective) -> str:
        """Execute a directive and return its output, or ``ok`` if there is none."""
        handler = DIRECTIVES.get(directive.command)
        if handler is None:
            raise CaseFileFormatError(
                f"line {directive.line}: unknown directive {directive.command!r}"
            )
        refusal = handler(self._group, directive)
        # Rejections are reported even when other output is suppressed.
        if refusal and self._group.transcript.is_quiet:
            return refusal
        self._group.transcript.write(refusal)
        return self._group.transcript.drain() or "ok"


def _create_directive_error(directive: CaseDirective, problem: str) -> CaseFileFormatError:
    return CaseFileFormatError(f"line {directive.line}: {directive.command}: {problem}")


def _parse_number(directive: CaseDirective, text: str) -> int:
    if not text.isdecimal():
        raise _create_directive_error(directive, f"{text!r} is not a number")
    return int(text)


def _parse_boolean(directive: CaseDirective, text: str) -> bool:
    if text not in _BOOLEANS:
        raise _create_directive_error(directive, f"{text!r} is neither true nor false")
    return _BOOLEANS[text]


def _require_single_value(directive: CaseDirective, key: str, values: tuple[str, ...]) -> str:
    if len(values) != 1:
        raise _create_directive_error(directive, f"{key} takes one value")
    return values[0]


def _require_positional_arguments(directive: CaseDirective, count: int) -> list[str]:
    if len(directive.words) != count:
        raise _create_directive_error(directive, f"takes {count} words, not {len(directive.words)}")
    return directive.words


def _parse_replica_id(group: ScriptedCluster, directive: CaseDirective, text: str) -> PeerId:
    peer_id = _parse_number(directive, text)
    if peer_id not in group.members:
        raise _create_directive_error(directive, f"there is no replica {peer_id}")
    return peer_id


def _parse_single_replica_argument(group: ScriptedCluster, directive: CaseDirective) -> PeerId:
    directive.parse_options(())
    return _parse_replica_id(group, directive, _require_positional_arguments(directive, 1)[0])


def _parse_two_replica_arguments(
    group: ScriptedCluster, directive: CaseDirective
) -> tuple[PeerId, PeerId]:
    directive.parse_options(())
    first, second = (
        _parse_replica_id(group, directive, word)
        for word in _require_positional_arguments(directive, 2)
    )
    return first, second


def _run_log_level_directive(group: ScriptedCluster, directive: CaseDirective) -> str:
    directive.parse_options(())
    _set_transcript_log_level(group, directive, _require_positional_arguments(directive, 1)[0])
    return ""


def _set_transcript_log_level(group: ScriptedCluster, directive: CaseDirective, level: str) -> None:
    # Log lines are left out in any case; only the level that silences everything matters.
    if level.lower() not in _LEVELS:
        raise _create_directive_error(directive, f"unknown level {level!r}")
    group.transcript.is_quiet = level.lower() == _LEVELS[-1]


def _add_nodes(group: ScriptedCluster, directive: CaseDirective) -> str:
    count = _parse_number(directive, _require_positional_arguments(directive, 1)[0])
    arguments = directive.parse_options(
        {
            *_BOOLEAN_OPTIONS,
            "voters",
            "learners",
            "index",
            "content",
            "inflight",
            "read-only",
            "async-storage-writes",
            "max-committed-size-per-ready",
            "disable-conf-change-validation",
        }
    )
    lists = {key: arguments.pop(key, ()) for key in ("voters", "learners")}
    single = {
        key: _require_single_value(directive, key, values) for key, values in arguments.items()
    }
    peers = {
        key: frozenset(_parse_number(directive, value) for value in values)
        for key, values in lists.items()
    }
    begun_with = RaftSnapshot(
        index=_parse_number(directive, single.pop("index", "0")),
        configuration=MembershipConfiguration(JointVoters(peers["voters"]), peers["learners"]),
        data=single.pop("content", "").encode(),
    )
    if begun_with != RaftSnapshot():
        if begun_with.index <= 1:
            return "index must be specified as > 1 due to bootstrap"
        begun_with = structs.replace(begun_with, term=1)
    options = _build_raft_options(directive, single)
    for _ in range(count):
        group.add_member(replace(options, peer_id=len(group.members) + 1), begun_with)
    return ""


def _build_raft_options(directive: CaseDirective, arguments: dict[str, str]) -> RaftOptions:
    changed: dict[str, object] = {
        field: _parse_boolean(directive, arguments[key])
        for key, field in _BOOLEAN_OPTIONS.items()
        if key in arguments
    }
    if "inflight" in arguments:
        changed["max_inflight_messages"] = _parse_number(directive, arguments["inflight"])
    if "max-committed-size-per-ready" in arguments:
        size = _parse_number(directive, arguments["max-committed-size-per-ready"])
        changed["max_applying_bytes"] = size or _UNBOUNDED
    if "disable-conf-change-validation" in arguments:
        is_disabled = _parse_boolean(directive, arguments["disable-conf-change-validation"])
        changed["validate_conf_changes"] = not is_disabled
    if "async-storage-writes" in arguments:
        is_async = _parse_boolean(directive, arguments["async-storage-writes"])
        changed["storage"] = StorageMode.MESSAGES if is_async else StorageMode.READY
    if "read-only" in arguments:
        if arguments["read-only"] not in _READ_MODES:
            raise _create_directive_error(
                directive, f"unknown way to read {arguments['read-only']!r}"
            )
        changed["read_mode"] = _READ_MODES[arguments["read-only"]]
    return replace(CASE_OPTIONS, **changed)


def _run_campaign_directive(group: ScriptedCluster, directive: CaseDirective) -> str:
    group.members[_parse_single_replica_argument(group, directive)].node.campaign()
    return ""


def _run_propose_directive(group: ScriptedCluster, directive: CaseDirective) -> str:
    directive.parse_options(())
    peer, data = _require_positional_arguments(directive, 2)
    node = group.members[_parse_replica_id(group, directive, peer)].node
    return run_and_describe_error(lambda: node.propose(data.encode()))


def _propose_conf_change(group: ScriptedCluster, directive: CaseDirective) -> str:
    options = directive.parse_options({"v1", "transition"})
    node = group.members[
        _parse_replica_id(group, directive, _require_positional_arguments(directive, 1)[0])
    ].node
    as_v1 = _parse_boolean(
        directive, _require_single_value(directive, "v1", options.get("v1", ("false",)))
    )
    name = _require_single_value(directive, "transition", options.get("transition", ("auto",)))
    if name not in _TRANSITIONS:
        raise _create_directive_error(directive, f"unknown transition {name!r}")
    change = ConfChange(parse_membership_changes(directive), _TRANSITIONS[name])
    if as_v1 and (len(change.changes) > 1 or change.transition is not ConfChangeTransition.AUTO):
        return "v1 conf change can only have one operation and no transition"
    return run_and_describe_error(lambda: node.propose_conf_change(change, as_v1=as_v1))


def _compact_log(group: ScriptedCluster, directive: CaseDirective) -> str:
    directive.parse_options(())
    peer, index = _require_positional_arguments(directive, 2)
    member = group.members[_parse_replica_id(group, directive, peer)]
    if _parse_number(directive, index) < member.log.first_index:
        return "requested index is unavailable due to compaction"
    member.log.compact(_parse_number(directive, index))
    return _print_log_entries(group, _parse_replica_id(group, directive, peer))


def _print_log_entries(group: ScriptedCluster, peer_id: PeerId) -> str:
    log = group.members[peer_id].log
    first, last = log.first_index, log.last_index
    if last < first:
        group.transcript.write(f"log is empty: first index={first}, last index={last}")
    else:
        group.transcript.write(format_entries(log.entries(first, last + 1, _UNBOUNDED)))
    return ""


def _print_raft_state(group: ScriptedCluster, directive: CaseDirective) -> str:
    directive.parse_options(())
    _require_positional_arguments(directive, 0)
    for peer_id, member in group.members.items():
        status = member.node.status
        is_voter = peer_id in status.configuration.voters.peer_ids
        voter_label = "(Voter)" if is_voter else "(Non-Voter)"
        group.transcript.write(
            f"{peer_id}: {status.role.value} {voter_label} "
            f"Term:{status.term} Lead:{status.raft_leader}"
        )
    return ""


def _print_replication_progress(group: ScriptedCluster, directive: CaseDirective) -> str:
    status = group.members[_parse_single_replica_argument(group, directive)].node.status
    group.transcript.write(format_members_progress(status.progress, status.configuration.learners))
    return ""


def _tick_node(group: ScriptedCluster, directive: CaseDirective, ticks: int) -> str:
    node = group.members[_parse_single_replica_argument(group, directive)].node
    for _ in range(ticks):
        # The longest timeout: a case that depends on it sets it.
        node.tick(2 * ELECTION_TICKS - 1)
    return ""


def _set_election_timeout(group: ScriptedCluster, directive: CaseDirective) -> str:
    options = directive.parse_options({"timeout"})
    node = group.members[
        _parse_replica_id(group, directive, _require_positional_arguments(directive, 1)[0])
    ].node
    timeout = _parse_number(
        directive, _require_single_value(directive, "timeout", options.get("timeout", ()))
    )
    node.set_election_timeout(timeout)
    return ""


def _transfer_leadership(group: ScriptedCluster, directive: CaseDirective) -> str:
    options = directive.parse_options({"from", "to"})
    _require_positional_arguments(directive, 0)
    source, target = (
        _parse_replica_id(
            group, directive, _require_single_value(directive, key, options.get(key, ()))
        )
        for key in ("from", "to")
    )
    group.members[source].node.transfer_leadership(target)
    return ""


def _forget_leader(group: ScriptedCluster, directive: CaseDirective) -> str:
    group.members[_parse_single_replica_argument(group, directive)].node.forget_leader()
    return ""


def _report_unreachable(group: ScriptedCluster, directive: CaseDirective) -> str:
    reporter, peer_id = _parse_two_replica_arguments(group, directive)
    group.members[reporter].node.report(peer_id, PeerSendResult.UNREACHABLE)
    return ""


def _send_snapshot(group: ScriptedCluster, directive: CaseDirective) -> str:
    sender, receiver = _parse_two_replica_arguments(group, directive)
    member = group.members[sender]
    message = Message(
        MessageKind.SNAP,
        receiver,
        sender,
        member.node.status.term,
        raft_snapshot=member.history[-1],
    )
    group.messages.append(message)
    group.transcript.write(format_message(message))
    return ""


def _deliver_messages(group: ScriptedCluster, directive: CaseDirective) -> str:
    options = directive.parse_options({"type", "drop"})
    kind = None
    if "type" in options:
        name = _require_single_value(directive, "type", options["type"])
        kinds = {item.value: item for item in MessageKind}
        if name not in kinds:
            raise _create_directive_error(directive, f"unknown kind of message {name!r}")
        kind = kinds[name]
    receivers = [_parse_replica_id(group, directive, word) for word in directive.words]
    dropped = [_parse_number(directive, value) for value in options.get("drop", ())]
    if set(receivers) & set(dropped):
        raise _create_directive_error(directive, "cannot deliver and drop the same messages")
    handled = sum(group.deliver_messages(peer_id, kind) for peer_id in receivers)
    handled += sum(group.drop_messages(peer_id, kind) for peer_id in dropped)
    if not handled:
        group.transcript.write("no messages")
    return ""


def _run_on_listed_replicas(
    group: ScriptedCluster,
    directive: CaseDirective,
    what: str,
    work: Callable[[ScriptedCluster, PeerId], None],
) -> str:
    directive.parse_options(())
    peer_ids = [_parse_replica_id(group, directive, word) for word in directive.words]
    if not peer_ids:
        raise _create_directive_error(directive, "names no replica")
    for peer_id in peer_ids:
        with group.transcript.section(f"> {peer_id} {what}", is_named=len(peer_ids) > 1):
            work(group, peer_id)
    return ""


def _run_stabilize_directive(group: ScriptedCluster, directive: CaseDirective) -> str:
    options = directive.parse_options({"log-level"})
    peer_ids = [_parse_replica_id(group, directive, word) for word in directive.words]
    was_quiet = group.transcript.is_quiet
    if "log-level" in options:
        _set_transcript_log_level(
            group, directive, _require_single_value(directive, "log-level", options["log-level"])
        )
    group.stabilize(peer_ids or list(group.members))
    group.transcript.is_quiet = was_quiet
    return ""


DIRECTIVES: dict[str, Callable[[ScriptedCluster, CaseDirective], str]] = {
    "add-nodes": _add_nodes,
    "campaign": _run_campaign_directive,
    "compact": _compact_log,
    "deliver-msgs": _deliver_messages,
    "forget-leader": _forget_leader,
    "log-level": _run_log_level_directive,
    "process-append-thread": partial(
        _run_on_listed_replicas,
        what="processing append thread",
        work=ScriptedCluster.process_append_thread,
    ),
    "process-apply-thread": partial(
        _run_on_listed_replicas,
        what="processing apply thread",
        work=ScriptedCluster.process_apply_thread,
    ),
    "process-ready": partial(
        _run_on_listed_replicas, what="handling Ready", work=ScriptedCluster.process_ready
    ),
    "propose": _run_propose_directive,
    "propose-conf-change": _propose_conf_change,
    "raft-log": lambda group, directive: _print_log_entries(
        group, _parse_single_replica_argument(group, directive)
    ),
    "raft-state": _print_raft_state,
    "report-unreachable": _report_unreachable,
    "send-snapshot": _send_snapshot,
    "set-randomized-election-timeout": _set_election_timeout,
    "stabilize": _run_stabilize_directive,
    "status": _print_replication_progress,
    "tick-election": partial(_tick_node, ticks=ELECTION_TICKS),
    "tick-heartbeat": partial(_tick_node, ticks=HEARTBEAT_TICKS),
    "transfer-leadership": _transfer_leadership,
}
"""Maps each command of the test scenario files to its handler function.

A handler returns an error message, or "" on success.
"""

_LOG_LINE = re.compile(r"\s*(DEBUG|INFO|WARN|ERROR|FATAL) ")
_MUST_SYNC = re.compile(r"^(\s*Ready) MustSync=(?:true|false):$")
_MESSAGE_LINE = re.compile(r"(?P<indent> *)(dropped: )?\w+->\w+ Msg\w+ ")


def normalize_case_output(output: str) -> str:
    """Normalize a test step's output, so that expected and actual output can be compared.

    Logging lines and the ``MustSync`` flag are removed. Consecutive Raft messages are sorted, so
    that their order does not matter.
    """
    if output.strip() == "ok":
        return ""
    lines = [
        _MUST_SYNC.sub(r"\1:", line.rstrip())
        for line in output.splitlines()
        if line.strip() and not _LOG_LINE.match(line)
    ]
    projected: list[str] = []
    messages: list[str] = []
    position = 0
    while position < len(lines):
        end = _find_message_end(lines, position)
        if end == position:
            projected.extend(sorted(messages))
            messages = []
            projected.append(lines[position])
            position += 1
        else:
            messages.append("\n".join(lines[position:end]))
            position = end
    return "\n".join([*projected, *sorted(messages)])


def _find_message_end(lines: list[str], start: int) -> int:
    """Find where a Raft message ends in the printed output of a test step.

    The message begins at ``lines[start]``. Return the index just past its last line, or ``start``
    if no message begins there.
    """
    match = _MESSAGE_LINE.match(lines[start])
    if match is None:
        return start
    indent = match["indent"]
    end = start + 1
    while end < len(lines) and lines[end].startswith((indent + " ", indent + "]")):
        end += 1
    return end


KIND = CaseFileType("interaction", InteractionCaseRunner, normalize_case_output)
"""Describes how to run etcd-raft's test case files for whole-cluster scenarios.

Each file gets a new cluster.
"""


if __name__ == "__main__":
    sys.exit(main(KIND, sys.argv[1:]))

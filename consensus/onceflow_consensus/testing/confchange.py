"""Runs etcd-raft's data-driven test cases for membership changes.

Usage: ``python -m onceflow_consensus.testing.confchange FILE...``. The output must match the
expected output exactly.

The directives are ``simple``, ``enter-joint [autoleave=true|false]`` and ``leave-joint``. Their
input is a list of changes: ``v1 l2 r3 u4`` adds voter 1, adds learner 2, removes 3 and updates 4.
The log's last index grows by one per directive, so the output shows at which index replication to a
new member starts.
"""

from __future__ import annotations

import sys

from onceflow_consensus.errors import ConfChangeRefusalReason, ConfChangeRefused
from onceflow_consensus.raft.confchange import (
    ConfChangeResult,
    MembershipChangeOp,
    SinglePeerChange,
    apply_single_voter_change,
    enter_joint_configuration,
    leave_joint_configuration,
)
from onceflow_consensus.raft.progress_tracker import ProgressTracker
from onceflow_consensus.testing.datadriven_cases import (
    CaseDirective,
    CaseFileFormatError,
    CaseFileType,
    main,
)
from onceflow_consensus.testing.etcd_text_format import (
    format_configuration,
    format_members_progress,
)

REFUSALS = {
    ConfChangeRefusalReason.ALREADY_JOINT: "config is already joint",
    ConfChangeRefusalReason.ZERO_VOTERS: "can't make a zero-voter config joint",
    ConfChangeRefusalReason.NOT_JOINT: "can't leave a non-joint config",
    ConfChangeRefusalReason.SIMPLE_WHILE_JOINT: "can't apply simple config change in joint config",
    ConfChangeRefusalReason.NO_VOTERS_LEFT: "removed all voters",
    ConfChangeRefusalReason.TOO_MANY_VOTERS: (
        "more than one voter changed without entering joint config"
    ),
}
"""Maps each reason for rejecting a membership change to etcd-raft's error message."""

_BOOLEANS = {"true": True, "false": False}
_MAX_INFLIGHT = 10
_UNBOUNDED_BYTES = 2**64


class ConfChangeCaseRunner:
    """Runs the steps of one membership test file, and returns the output of each step."""

    def __init__(self) -> None:
        self._tracker = ProgressTracker(_MAX_INFLIGHT, _UNBOUNDED_BYTES)
        self._last_index = 0

    def __call__(self, directive: CaseDirective) -> str:
        try:
            outcome = self._apply_directive(directive)
        except ConfChangeRefused as error:
            return REFUSALS[error.refusal] + "\n"
        else:
            self._tracker.install(outcome, self._last_index)
            configuration = self._tracker.configuration
            members = format_members_progress(self._tracker.progress, configuration.learners)
            return f"{format_configuration(configuration)}\n{members}"
        finally:
            self._last_index += 1

    def _apply_directive(self, directive: CaseDirective) -> ConfChangeResult:
        before = self._tracker.configuration
        changes = parse_membership_changes(directive)
        options = directive.parse_options(
            {"autoleave"} if directive.command == "enter-joint" else ()
        )
        if directive.words:
            raise CaseFileFormatError(f"line {directive.line}: cannot use {directive.words[0]!r}")
        if directive.command == "simple":
            return apply_single_voter_change(before, changes)
        if directive.command == "enter-joint":
            value = options.get("autoleave", ("false",))
            if len(value) != 1 or value[0] not in _BOOLEANS:
                raise CaseFileFormatError(f"line {directive.line}: autoleave is true or false")
            return enter_joint_configuration(before, changes, auto_leave=_BOOLEANS[value[0]])
        if directive.command == "leave-joint" and not changes:
            return leave_joint_configuration(before)
        raise CaseFileFormatError(f"line {directive.line}: unknown directive {directive.command!r}")


def parse_membership_changes(directive: CaseDirective) -> tuple[SinglePeerChange, ...]:
    """Parse the membership changes in a test step's input.

    For example, ``v1 l2 r3 u4`` adds voter 1, adds learner 2, removes 3 and updates 4.
    """
    ops = {op.value: op for op in MembershipChangeOp}
    changes: list[SinglePeerChange] = []
    for word in directive.input_text.split():
        if word[0] not in ops or not word[1:].isdecimal():
            raise CaseFileFormatError(f"line {directive.line}: unknown change {word!r}")
        changes.append(SinglePeerChange(ops[word[0]], int(word[1:])))
    return tuple(changes)


KIND = CaseFileType("confchange", ConfChangeCaseRunner)
"""Describes how to run etcd-raft's test case files for membership changes.

The actual output must match the file's expected output exactly.
"""


if __name__ == "__main__":
    sys.exit(main(KIND, sys.argv[1:]))

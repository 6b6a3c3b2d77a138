"""Runs etcd-raft's data-driven test cases for quorum calculations.

Usage: ``python -m onceflow_consensus.testing.quorum FILE...``. Each case's output must
exactly match the expected output in the file, including the text charts.

A case consists of one of these two commands:

- ``committed cfg=(ids) [cfgj=(ids)|zero] idx=(...)`` computes the commit index.
- ``vote cfg=(ids) [cfgj=(ids)|zero] votes=(y|n|_ ...)`` computes the result of a vote.

``cfg`` lists the voters. In a joint configuration, ``cfgj`` lists the old voters.

``idx`` and ``votes`` have one value per distinct voter, in the order in which the voters
first appear. ``_`` marks a missing value.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence

from onceflow_consensus.quorum.majority import (
    EVERY_INDEX,
    JointVoters,
    PeerId,
    committed_index,
    vote_result,
)
from onceflow_consensus.testing.datadriven_cases import (
    CaseDirective,
    CaseFileFormatError,
    CaseFileType,
    main,
)

_NOT_GIVEN = "_"
_VOTES = {"y": True, "n": False}


def run_quorum_directive(directive: CaseDirective) -> str:
    options = directive.parse_options({"cfg", "cfgj", "idx", "votes"})
    if directive.words:
        raise CaseFileFormatError(f"line {directive.line}: cannot use {directive.words[0]!r}")
    incoming = _parse_peer_ids(directive, options.get("cfg", ()))
    second = options.get("cfgj")
    outgoing = [] if second is None or second == ("zero",) else _parse_peer_ids(directive, second)
    ordered = list(dict.fromkeys([*incoming, *outgoing]))
    voters = JointVoters(frozenset(incoming), frozenset(outgoing))
    if directive.command == "committed":
        return _run_committed_directive(directive, voters, ordered, options.get("idx", ()))
    if directive.command == "vote":
        return _run_vote_directive(directive, voters, ordered, options.get("votes", ()))
    raise CaseFileFormatError(f"line {directive.line}: unknown directive {directive.command!r}")


def _run_committed_directive(
    directive: CaseDirective, voters: JointVoters, ordered: Sequence[PeerId], values: Sequence[str]
) -> str:
    if len(values) != len(ordered):
        return _format_count_mismatch_error(ordered, values)
    acked = {
        peer: _parse_number(directive, value)
        for peer, value in zip(ordered, values, strict=True)
        if value != _NOT_GIVEN
    }
    if 0 in acked.values():
        raise CaseFileFormatError(f"line {directive.line}: 0 is not an index; write {_NOT_GIVEN}")
    index = voters.committed_index(acked)
    lines = [render_acked_indices(voters.peer_ids, acked), f"{_format_index(index)}\n"]
    mirrored = JointVoters(voters.outgoing, voters.incoming).committed_index(acked)
    if mirrored != index:
        lines.insert(1, f"{_format_index(mirrored)} <-- via symmetry\n")
    if not voters.is_joint and committed_index(voters.incoming, acked) != index:
        lines.insert(1, "<-- the simple majority decides otherwise\n")
    return "".join(lines)


def _run_vote_directive(
    directive: CaseDirective, voters: JointVoters, ordered: Sequence[PeerId], values: Sequence[str]
) -> str:
    if len(values) != len(ordered):
        return _format_count_mismatch_error(ordered, values)
    votes: dict[PeerId, bool] = {}
    for peer, value in zip(ordered, values, strict=True):
        if value in _VOTES:
            votes[peer] = _VOTES[value]
        elif value != _NOT_GIVEN:
            raise CaseFileFormatError(f"line {directive.line}: unknown vote {value!r}")
    result = voters.vote_result(votes)
    lines = [f"{result.value}\n"]
    mirrored = JointVoters(voters.outgoing, voters.incoming).vote_result(votes)
    if mirrored is not result:
        lines.insert(0, f"{mirrored.value} <-- via symmetry\n")
    if not voters.is_joint and vote_result(voters.incoming, votes) is not result:
        lines.insert(0, "<-- the simple majority decides otherwise\n")
    return "".join(lines)


def render_acked_indices(voters: frozenset[PeerId], acked: dict[PeerId, int]) -> str:
    """Draw a text bar chart of the log index that each voter has acknowledged.

    The bars show rank, not size. A bar of length 2 means that two voters have a lower index.
    """
    if not voters:
        return "<empty majority quorum>"
    count = len(voters)
    lines = [" " * count + "    idx\n"]
    for voter in sorted(voters):
        index = acked.get(voter, 0)
        behind = sum(1 for other in voters if acked.get(other, 0) < index)
        bar = "x" * behind + ">" + " " * (count - behind) if voter in acked else "?" + " " * count
        lines.append(f"{bar} {index:5d}    (id={voter:x})\n")
    return "".join(lines)


def _format_index(index: int) -> str:
    return "∞" if index == EVERY_INDEX else str(index)


def _format_count_mismatch_error(ordered: Sequence[PeerId], values: Sequence[str]) -> str:
    voters = " ".join(f"{peer}:{{}}" for peer in sorted(ordered))
    formatted = " ".join(_MISMATCH_CODES.get(value, value) for value in values)
    return f"error: mismatched input (explicit or _) for voters map[{voters}]: [{formatted}]"


_MISMATCH_CODES = {_NOT_GIVEN: "0", "n": "1", "y": "2"}
"""Maps a test file's vote symbols to the numbers that etcd-raft prints for them.

The numbers appear in the error message for a test case with the wrong number of votes.
"""


def _parse_peer_ids(directive: CaseDirective, values: Sequence[str]) -> list[PeerId]:
    return [_parse_number(directive, value) for value in values]


def _parse_number(directive: CaseDirective, value: str) -> int:
    if not value.isdecimal():
        raise CaseFileFormatError(f"line {directive.line}: {value!r} is not a number")
    return int(value)


KIND = CaseFileType("quorum", lambda: run_quorum_directive)
"""Describes how to run etcd-raft's test case files for quorum calculations.

The actual output must match the file's expected output exactly.
"""


if __name__ == "__main__":
    sys.exit(main(KIND, sys.argv[1:]))

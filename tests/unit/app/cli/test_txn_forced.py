"""``txn resolve`` records a forced outcome before it acts, and reports what was not recorded."""

from __future__ import annotations

from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest

from onceflow.cli import sink_transaction_actions
from onceflow.cli.sink_transaction_actions import ManualTxnResolution
from onceflow.coordinator.messages import (
    Committed,
    Heuristic,
    TransactionsPage,
    TxnLogChangeResult,
    WorkersResponse,
)
from onceflow.decisions.commit.offset_metadata_codec import CommitMarker
from onceflow.errors import OnceflowError
from onceflow.ids import BranchId, CommitEpoch, Incarnation, Partition
from onceflow.operate.resolve_transaction import (
    EvidenceFencingMode,
    TxnCommitEvidence,
    TxnOutcomeVerdict,
)
from onceflow_consensus.client import ClientOptions
from onceflow_consensus.transport.addresses import parse_address

BRANCH = BranchId(Incarnation("w"), CommitEpoch(7))
FOUND = TxnCommitEvidence(
    BRANCH,
    {Partition("t", 0): CommitMarker(BRANCH.incarnation, CommitEpoch(7), CommitEpoch(7))},
    frozenset({"one", "two"}),
    {},
    frozenset(),
    EvidenceFencingMode.FENCE,
)


class Record:
    """A record that answers a heuristic outcome at the sink ``two`` as it is told to."""

    def __init__(self, outcome):
        self.outcome = outcome

    async def submit_changes(self, told):
        return [
            self.outcome
            if isinstance(each, Heuristic) and each.participant == "two"
            else TxnLogChangeResult(0)
            for each in told.changes
        ]

    async def workers(self, _scope):
        return WorkersResponse([], 0)

    async def fetch_transaction(self, *_branch):
        return TransactionsPage([], more=False)


class CommitAnsweringLog(Record):
    """A transaction log that responds to the report of a commit with the given result."""

    async def submit_changes(self, command):
        return [
            self.outcome if isinstance(each, Committed) else TxnLogChangeResult.APPLIED
            for each in command.changes
        ]


async def resolve(monkeypatch, log, outcome, done):
    """Resolve a committed epoch with ``--force``, and append the resolved sinks to ``done``."""

    @asynccontextmanager
    async def record_of(_options):
        yield log

    @asynccontextmanager
    async def open_two_phase_sinks(_app):
        yield None, "0123456789abcdef"

    async def gather_commit_evidence(*_):
        return FOUND

    async def resolve_prepared_transaction(_runtime, evidence, _wanted):
        done.extend(sorted(evidence.prepared_in))
        return dict.fromkeys(done, "rolled_back")

    monkeypatch.setattr(sink_transaction_actions, "CoordinatorClient", record_of)
    for each in (open_two_phase_sinks, gather_commit_evidence, resolve_prepared_transaction):
        monkeypatch.setattr(sink_transaction_actions, each.__name__, each)
    resolving = ManualTxnResolution(BRANCH, outcome, True, "somebody")
    app = SimpleNamespace(conf=SimpleNamespace(id="shop"))
    return await resolving.run(ClientOptions("onceflow", [parse_address("a:1")]), app)


async def forced(monkeypatch, outcome):
    """Force an abort of a committed epoch; return the sinks in which it was done."""
    done = []
    try:
        document = await resolve(monkeypatch, Record(outcome), TxnOutcomeVerdict.ABORT, done)
    except OnceflowError as error:
        assert not done, "nothing is done of what is not recorded"
        return str(error)
    assert document["is_forced"]
    return done


@pytest.mark.parametrize(
    "outcome",
    [TxnLogChangeResult.FULL, TxnLogChangeResult.FORGOTTEN, TxnLogChangeResult.CONTRADICTS],
)
async def test_a_resolution_that_the_transaction_log_rejects_is_not_forced(monkeypatch, outcome):
    said = await forced(monkeypatch, outcome)
    assert outcome.name.lower() in said
    assert "Nothing was done" in said


@pytest.mark.parametrize("outcome", [TxnLogChangeResult.APPLIED, TxnLogChangeResult.ALREADY])
async def test_a_resolution_in_the_transaction_log_is_forced(monkeypatch, outcome):
    assert await forced(monkeypatch, outcome) == ["one", "two"]


@pytest.mark.parametrize(
    ("result", "is_recorded"),
    [
        (TxnLogChangeResult.APPLIED, True),
        (TxnLogChangeResult.ALREADY, True),
        (TxnLogChangeResult.CONTRADICTS, False),
        (TxnLogChangeResult.FULL, False),
    ],
)
async def test_an_outcome_is_reported_as_recorded_only_if_the_log_has_it(
    monkeypatch, capsys, result, is_recorded
):
    log, done = CommitAnsweringLog(result), []
    document = await resolve(monkeypatch, log, TxnOutcomeVerdict.COMMIT, done)
    assert (done, document["is_recorded"]) == (["one", "two"], is_recorded)
    assert ("log is full" in capsys.readouterr().err) == (result is TxnLogChangeResult.FULL)

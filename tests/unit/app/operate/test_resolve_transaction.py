"""The evidence about a transaction's outcome, and the resolutions that it rules out."""

from __future__ import annotations

import pytest

from onceflow.decisions.commit.offset_metadata_codec import CommitMarker
from onceflow.errors import OnceflowError
from onceflow.ids import BranchId, CommitEpoch, Incarnation, Partition
from onceflow.operate.resolve_transaction import (
    EvidenceFencingMode,
    TxnCommitEvidence,
    TxnOutcomeVerdict,
    check_outcome_matches_evidence,
)
from onceflow.sinks.participant import MarkerRow, Standing

OWN = Incarnation("w")
BRANCH = BranchId(OWN, CommitEpoch(7))


def evidence(*, last=6, prepared=("pg",), row=None, fencing=EvidenceFencingMode.FENCE):
    marker = CommitMarker(OWN, CommitEpoch(9), CommitEpoch(last))
    rows = {"pg": None if row is None else MarkerRow(CommitEpoch(row), Standing.ACTIVE)}
    markers = {Partition("t", 0): marker}
    return TxnCommitEvidence(BRANCH, markers, frozenset(prepared), rows, frozenset(), fencing)


@pytest.mark.parametrize(
    ("found", "verdict"),
    [
        (evidence(last=7), TxnOutcomeVerdict.COMMIT),
        (evidence(last=7, fencing=EvidenceFencingMode.READ_ONLY), TxnOutcomeVerdict.COMMIT),
        (evidence(last=7, prepared=()), TxnOutcomeVerdict.COMMIT),
        (evidence(row=7), TxnOutcomeVerdict.COMMIT),
        (evidence(), TxnOutcomeVerdict.ABORT),
        (evidence(last=8, row=8), TxnOutcomeVerdict.ABORT),
        (evidence(row=6), TxnOutcomeVerdict.ABORT),
        (evidence(fencing=EvidenceFencingMode.READ_ONLY), TxnOutcomeVerdict.UNDECIDED),
        (evidence(prepared=()), TxnOutcomeVerdict.NOTHING_LEFT),
    ],
)
def test_presence_is_proof_and_absence_only_after_a_fence(found, verdict):
    """INV-2PC-3, applied to manual resolution."""
    assert found.verdict is verdict


def test_a_resolution_that_contradicts_the_evidence_is_rejected_with_the_reason():
    check_outcome_matches_evidence(evidence(last=7), TxnOutcomeVerdict.COMMIT)
    check_outcome_matches_evidence(evidence(), TxnOutcomeVerdict.ABORT)
    with pytest.raises(OnceflowError, match=r"the marker of t\[0\] names it"):
        check_outcome_matches_evidence(evidence(last=7), TxnOutcomeVerdict.ABORT)
    with pytest.raises(OnceflowError, match="the marker row of pg"):
        check_outcome_matches_evidence(evidence(row=7), TxnOutcomeVerdict.ABORT)
    with pytest.raises(OnceflowError, match="says abort, not commit"):
        check_outcome_matches_evidence(evidence(), TxnOutcomeVerdict.COMMIT)

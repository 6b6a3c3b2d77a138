"""What the evidence about a transaction says, and what is refused because of it."""

from __future__ import annotations

import pytest

from onceflow.decisions.commit.marker import Marker
from onceflow.errors import OnceflowError
from onceflow.ids import BranchId, CommitEpoch, Incarnation, Partition
from onceflow.operate.resolve_transaction import Evidence, Fencing, TxnVerdict, refuse_contradiction
from onceflow.sinks.participant import MarkerRow, Standing

OWN = Incarnation("w")
BRANCH = BranchId(OWN, CommitEpoch(7))


def evidence(*, last=6, prepared=("pg",), row=None, fencing=Fencing.FENCE):
    marker = Marker(OWN, CommitEpoch(9), CommitEpoch(last))
    rows = {"pg": None if row is None else MarkerRow(CommitEpoch(row), Standing.ACTIVE)}
    markers = {Partition("t", 0): marker}
    return Evidence(BRANCH, markers, frozenset(prepared), rows, frozenset(), fencing)


@pytest.mark.parametrize(
    ("found", "verdict"),
    [
        (evidence(last=7), TxnVerdict.COMMIT),
        (evidence(last=7, fencing=Fencing.LOOK_ONLY), TxnVerdict.COMMIT),
        (evidence(last=7, prepared=()), TxnVerdict.COMMIT),
        (evidence(row=7), TxnVerdict.COMMIT),
        (evidence(), TxnVerdict.ABORT),
        (evidence(last=8, row=8), TxnVerdict.ABORT),
        (evidence(row=6), TxnVerdict.ABORT),
        (evidence(fencing=Fencing.LOOK_ONLY), TxnVerdict.UNDECIDED),
        (evidence(prepared=()), TxnVerdict.NOTHING_LEFT),
    ],
)
def test_presence_is_proof_and_absence_only_after_a_fence(found, verdict):
    """INV-2PC-3, for people."""
    assert found.verdict is verdict


def test_what_contradicts_the_evidence_is_refused_with_the_reason():
    refuse_contradiction(evidence(last=7), TxnVerdict.COMMIT)
    refuse_contradiction(evidence(), TxnVerdict.ABORT)
    with pytest.raises(OnceflowError, match=r"the marker of t\[0\] names it"):
        refuse_contradiction(evidence(last=7), TxnVerdict.ABORT)
    with pytest.raises(OnceflowError, match="the marker row of pg"):
        refuse_contradiction(evidence(row=7), TxnVerdict.ABORT)
    with pytest.raises(OnceflowError, match="says abort, not commit"):
        refuse_contradiction(evidence(), TxnVerdict.COMMIT)

"""``onceflow txn`` without servers: help, ids, and output of the transaction log."""

from __future__ import annotations

import json

import pytest

from onceflow.cli.sink_transaction_actions import (
    describe_transaction,
    format_transaction_id,
    parse_transaction_id,
    print_document,
    print_transactions,
    summarize_transaction,
    summarize_unlogged_transaction,
)
from onceflow.coordinator.findings import Finding
from onceflow.coordinator.messages import (
    HeuristicOutcomeEntry,
    TransactionRow,
    TxnCategory,
    TxnDecision,
    TxnEntry,
    TxnState,
)
from onceflow.errors import ConfigError
from onceflow.ids import BranchId

BRANCH = BranchId("-w", 7)
RECORDED = TxnEntry(
    3,
    "-w",
    7,
    TxnState.COMMITTED,
    TxnDecision.COMMIT,
    [("t", [0, 1])],
    ["pg"],
    [("pg", "of1.x")],
    "m",
    "v",
    [HeuristicOutcomeEntry("pg", Finding.BRANCH_MISSING, "gone", "v", 9)],
    1_000,
    2_000,
    4,
)
ROW = TransactionRow("scope", "orders", TxnCategory.OPEN, RECORDED)


def test_ids_are_parsed_in_the_format_in_which_they_are_printed():
    assert parse_transaction_id(format_transaction_id(BRANCH)) == BRANCH
    for wrong in ("7", "7@", "@w", "x@w", "-7@w", "7:w"):
        with pytest.raises(ConfigError, match="EPOCH@INCARNATION"):
            parse_transaction_id(wrong)


def test_documents_have_the_same_fields_wherever_a_transaction_comes_from():
    recorded = summarize_transaction(ROW, 61_000, ["pg"], is_proven=True)
    found = summarize_unlogged_transaction(BRANCH, "orders", "scope", ["pg"], is_proven=False)
    assert list(recorded) == list(found)
    assert (recorded["id"], recorded["state"], recorded["age_s"]) == ("7@-w", "committed", 60.0)
    assert (found["id"], found["state"], found["age_s"]) == ("7@-w", "not_recorded", None)
    assert json.loads(json.dumps(describe_transaction(ROW, 61_000))) == recorded | {
        "prepared_in": None,
        "is_proven": None,
        "partitions": [{"topic": "t", "partitions": [0, 1]}],
        "branches": [{"participant": "pg", "gid": "of1.x"}],
        "marker": "m",
        "decided_by": "v",
        "begun_unix_ms": 1_000,
        "decided_unix_ms": 2_000,
        "log_index": 4,
    }


def test_tables_and_documents_are_readable(capsys):
    print_transactions({"transactions": [summarize_transaction(ROW, 61_000, [], is_proven=True)]})
    table = capsys.readouterr().out
    for word in ("7@-w", "60 s", "commit (proven)", "branch_missing"):
        assert word in table
    print_document({"id": "7@-w", "evidence": {"proofs": ["a marker"]}, "recorded": [{"x": 1}]})
    assert capsys.readouterr().out.splitlines() == [
        "id: 7@-w",
        "evidence:",
        "  proofs:",
        "    - a marker",
        "recorded:",
        "  - x 1",
    ]
    print_document({"recorded": [{"x": 1, "y": [2]}]})
    assert capsys.readouterr().out.splitlines() == [
        "recorded:",
        "  -",
        "    x: 1",
        "    y:",
        "      - 2",
    ]

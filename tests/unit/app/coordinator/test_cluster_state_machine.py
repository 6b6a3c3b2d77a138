"""The key-value store and the transaction log in one coordinator cluster."""

from __future__ import annotations

import msgspec
import pytest

from onceflow.coordinator.cluster_state_machine import ClusterStateMachine
from onceflow.coordinator.messages import (
    Aborted,
    CommandResults,
    ListTransactionsQuery,
    TxnCategory,
    TxnLogChangeResult,
    TxnLogCommand,
    decode_query_response,
    decode_response,
)
from onceflow.coordinator.messages import encode_command as encode_told
from onceflow.coordinator.messages import encode_query as encode_question
from onceflow_consensus import kv
from onceflow_consensus.errors import SnapshotUnreadable
from onceflow_consensus.kv import Get, GetValueResponse, KeyValueMachine, KeyWrittenResponse, Put

ABORT = encode_told(TxnLogCommand("s", "app", 1, [Aborted("w", 1, "w")]))


def filled():
    machine = ClusterStateMachine()
    machine.apply_batch(1, 1, [kv.encode_command(Put(b"a", b"1")), ABORT])
    return machine


def holds_both(machine):
    found = kv.decode_response(machine.query(kv.encode_query(Get(b"a"))))
    listed = decode_query_response(
        machine.query(encode_question(ListTransactionsQuery("", TxnCategory.OPEN)))
    )
    return found == GetValueResponse(b"1", 1) and len(listed.rows) == 1


def test_each_command_is_routed_to_its_state_machine_and_responses_stay_in_order():
    machine = ClusterStateMachine()
    put = kv.encode_command(Put(b"a", b"1"))
    one, two, three, four = machine.apply_batch(1, 1, [put, ABORT, ABORT, put])
    assert [kv.decode_response(each) for each in (one, four)] == [
        KeyWrittenResponse(1),
        KeyWrittenResponse(2),
    ]
    assert [decode_response(each) for each in (two, three)] == [
        CommandResults([TxnLogChangeResult.APPLIED]),
        CommandResults([TxnLogChangeResult.ALREADY]),
    ]
    assert isinstance(
        kv.decode_response(machine.apply_batch(2, 1, [b""])[0]), kv.InvalidRequestResponse
    )


def test_a_snapshot_holds_both_state_machines():
    machine = ClusterStateMachine()
    machine.restore(filled().take_snapshot())
    assert holds_both(machine)
    assert list(machine.take_snapshot()) == list(filled().take_snapshot())


def test_a_key_value_snapshot_is_restored_with_an_empty_transaction_log():
    keys = KeyValueMachine()
    keys.apply_batch(1, 1, [kv.encode_command(Put(b"a", b"9"))])
    machine = filled()
    machine.restore(keys.take_snapshot())
    assert kv.decode_response(machine.query(kv.encode_query(Get(b"a")))) == GetValueResponse(
        b"9", 1
    )
    listed = decode_query_response(
        machine.query(encode_question(ListTransactionsQuery("", TxnCategory.OPEN)))
    )
    assert listed.rows == []


def test_a_key_value_only_node_rejects_a_coordinator_snapshot_and_explains_why():
    with pytest.raises(SnapshotUnreadable, match="onceflow group"):
        KeyValueMachine().restore(filled().take_snapshot())


def test_a_damaged_or_newer_snapshot_is_rejected_without_changing_state():
    chunks = list(filled().take_snapshot())
    keys = [chunk for chunk in chunks if chunk[:1] == b"k"]
    later = msgspec.msgpack.encode(["onceflow group", 2, 0, 0])
    machine = filled()
    for bad in (
        [],
        chunks[:1],
        [chunks[0], *keys],
        [later, *chunks[1:]],
        [*chunks, b"x"],
        [chunks[0], *chunks[2:]],
    ):
        with pytest.raises(SnapshotUnreadable):
            machine.restore(bad)
        assert holds_both(machine)

"""Every effect of a record passes through `admit_send_or_write`, or is covered by a grant.

A function that changes the open epoch either calls it, or is listed here with the reason why what
it does is no effect of a record. So a new kind of effect cannot be added without a decision.
"""

from __future__ import annotations

import ast

from codebase.sources import dotted, expect_none, functions, parse, production

ADMITTING = {"admit_send_or_write", "_check_send_and_get_producer"}
USING_GRANTS = {"StoredTable.part_for_write", "SendGrant.try_send"}
PRODUCING = {"produce", "produce_many"}

NOT_FOR_A_RECORD = {
    "OutputRecordSender.produce_pending_sends": "sends without a record, which an abort repeats",
    "PendingSend.produce": "likewise",
    "DeadLetterWriter._send_dead_letter": "through OutputRecordSender.produce",
    "MisroutedRecordHandler.forward_record": "through OutputRecordSender.produce",
    "OutboxMessageMerger._try_produce": "through OutputRecordSender.produce",
    "_DeliveryReportingProducer.produce": "a wrapper of the producer",
    "_DeliveryReportingProducer.produce_many": "likewise",
    "RecordUndoLog.save_before_write": "called by admit_send_or_write",
    "RecordUndoLog.make_final": "ends the rollback points of admitted effects",
    "RecordUndoLog.roll_back": "takes admitted effects back",
}

COMMITTING = (
    "onceflow.engine.context.upgrade_role_enforcement",
    "onceflow.engine.commit.",
    "onceflow.engine.stores.changelog_flush",
)
"""Modules that write what the commit itself adds, or wrap the producer."""


def changes_the_epoch(node: ast.AST) -> bool:
    """Return whether a node produces a record, buffers sink rows or marks a record."""
    if isinstance(node, ast.Attribute):
        is_marking = node.attr == "has_effects" and isinstance(node.ctx, ast.Store)
        return is_marking or node.attr in PRODUCING
    return isinstance(node, ast.Call) and dotted(node.func) == "BufferedRows"


def bypassing(module) -> set[str]:
    """Return the functions that change the epoch without calling `admit_send_or_write`."""
    found = set()
    for function in functions(module):
        nodes = list(ast.walk(function.node))
        called = {dotted(each.func).split(".")[-1] for each in nodes if isinstance(each, ast.Call)}
        is_admitted = function.node.name in ADMITTING or called & (
            ADMITTING | {"require_in_flight_record"}
        )
        if any(map(changes_the_epoch, nodes)) and not is_admitted:
            found.add(function.qualname)
    return found


def engine():
    return [each for each in production() if each.subpackage == "engine"]


def test_only_admitted_effects_change_the_epoch():
    found = set().union(*(bypassing(m) for m in engine() if not m.name.startswith(COMMITTING)))
    expect_none(found ^ (NOT_FOR_A_RECORD.keys() | USING_GRANTS))


def test_each_use_of_a_grant_reads_the_state_that_admission_reads():
    read = {
        function.qualname: {n.attr for n in ast.walk(function.node) if isinstance(n, ast.Attribute)}
        for module in engine()
        for function in functions(module)
        if function.qualname in USING_GRANTS | ADMITTING
    }
    reactions = {"hooks", "on_first_access", "SENDS", "WRITES", "save_before_write"}
    exemptions = {"is_other_thread", "is_read"}
    state = read["admit_send_or_write"] - reactions - exemptions
    assert state - read["StoredTable.part_for_write"] == {"output_topics"}
    assert state - read["SendGrant.try_send"] == {"written_tables", "loop", "thread_id"}


def test_a_record_gets_a_table_partition_for_writing_only_by_admission():
    found = [
        function.where
        for module in engine()
        for function in functions(module)
        if "parts[batch." in (code := ast.unparse(function.node)).replace("record.batch", "batch")
        and "admit_send_or_write(" not in code
        # A pass writes while no record is in flight.
        and module.name != "onceflow.engine.tasks.table_passes"
    ]
    expect_none(found)


def test_an_effect_that_bypasses_admission_is_recognised():
    module = parse(
        "def new_effect(record):\n    transaction.produce('topic', b'', None)\n"
        "def admitted(record):\n    admit_send_or_write(gate, record)\n    transaction.produce()\n"
    )
    assert bypassing(module) == {"new_effect"}

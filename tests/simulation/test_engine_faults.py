"""A fault of the engine costs no record, and a bad record stops no worker (INV-EPOCH-8)."""

from __future__ import annotations

from contextvars import copy_context
from types import SimpleNamespace

import pytest

from onceflow.engine.execution.engine_faults import engine_fault_listener
from onceflow.engine.stores.cache_entry import TableCacheEntry
from onceflow.engine.stores.table_partition import TablePartition
from onceflow.simulation.runner import run_in_subprocesses
from simulation.engine_faults import FAULTS, MISTAKES

REGULAR = ("write caught", "timer wrapped", "send caught", "join raised", "deduplicate raised")


@pytest.mark.parametrize(
    "scenarios",
    [REGULAR, pytest.param([f"{name} raised" for name in FAULTS], marks=pytest.mark.long)],
    ids=["regular", "others"],
)
def test_an_engine_fault_stops_the_worker_and_the_record_is_reprocessed(scenarios):
    assert dict(run_in_subprocesses("simulation.engine_faults:play", scenarios)) == {
        name: {"results": name.split()[:1], "dead": [], "exits": [1]} for name in scenarios
    }


def test_mistakes_that_raise_inside_the_engine_are_dead_lettered():
    [(_, found)] = run_in_subprocesses("simulation.engine_faults:play", ["mistakes raised"])
    assert found == {"results": [], "dead": [*MISTAKES], "exits": []}


def test_an_exception_of_foreign_code_beneath_the_engine_is_no_fault():
    def interrupt(_):
        raise TimeoutError

    faults, context = [], copy_context()
    context.run(engine_fault_listener.set, faults.append)
    for append, error in ((interrupt, TimeoutError), (None, TypeError)):
        part = SimpleNamespace(saved=None, counter=None, dirty=SimpleNamespace(append=append))
        cell = TableCacheEntry(b"a", None)
        with pytest.raises(error):
            context.run(TablePartition.set_value_without_encoding, part, cell, 1)
    assert [type(each) for each in faults] == [TypeError]

"""No record is blamed for a failure of a store, of a server or of the engine (INV-EPOCH-8)."""

from __future__ import annotations

import pytest

from onceflow.simulation.runner import run_in_subprocesses

EXPECTED = {
    "damaged_get raised": "1 1 2 2 rebuilt",
    "damaged_get caught": "1 1 2 2 rebuilt",
    "damaged_get wrapped": "1 1 2 2 rebuilt",
    "damaged_scan caught": "0 1 2 3 rebuilt",
    "damaged_lookup raised": "1 1 2 2 rebuilt",
    "damaged_replica caught": "1 1 2 2 rebuilt TaskCorrupted",
    "bad_sector raised": "1 1 2 2 rebuilt",
    "too_many_open_files caught": "1 1 2 2 StorageFailed",
    "broken_disk raised": "1 1 1 1 1 rebuilt rebuilt rebuilt rebuilt StorageFailed",
    "readiness raised": "1 1 2 2 rebuilt",
    "violation caught": "a InvariantViolation",
    "violation wrapped": "a InvariantViolation",
    "store_without_memory raised": "1 1 StorageFailed",
    "store_without_memory caught": "1 1 StorageFailed",
    "client_bug raised": "a SystemError",
    "client_bug caught": "a SystemError",
    "invalid_argument raised": "dead:a blamed",
    "outage wrapped": "a",
    "exits_with_new_disks raised": "a b DataAtRisk",
    "exits_without_kafka raised": "a b DataAtRisk",
    "stops_without_kafka raised": "a b",
    "poison_pill_after_exits raised": "a b c dead:poison DataAtRisk",
}

REGULAR = (
    "damaged_get caught",
    "damaged_get wrapped",
    "broken_disk raised",
    "violation caught",
    "client_bug caught",
    "exits_with_new_disks raised",
)


@pytest.mark.parametrize(
    "scenarios",
    [REGULAR, pytest.param(sorted(EXPECTED.keys() - {*REGULAR}), marks=pytest.mark.long)],
    ids=["regular", "others"],
)
def test_infrastructure_errors_cost_no_record(scenarios):
    found = run_in_subprocesses("simulation.infrastructure_errors:play", scenarios)
    unexpected = [f"{name}: {result}" for name, result in found if result != EXPECTED[name]]
    assert not unexpected, "\n".join(unexpected)


def test_a_store_that_is_damaged_during_a_cutover_is_rebuilt_without_an_exit():
    expected = {"cutover": "switched", "balance": 101, "damaged": 1, "exits": []}
    found = dict(run_in_subprocesses("simulation.damaged_upgrades:play", (1, 2)))
    assert found == {1: expected, 2: expected}

"""Sequences of operations are exact or refused; see ``operations/README.md``."""

import msgspec
import pytest

from simulation.operations.alerts import WITHOUT_THRESHOLD, read_thresholds, read_watched_rules
from simulation.operations.design import OPERATIONS, Design, Step, draw_design
from simulation.operations.faults import FAULTS
from simulation.workers.sweep import OPERATIONS_TARGET, run_requests

SAMPLE = [
    Design(
        (Step("rescale", has_bad_payments=True, is_service_down=True), Step("replay")),
        has_key_order=True,
        has_two_phase=True,
        partitions=1,
    ),
    Design(
        (Step("restore", is_outbox_down=True, saved_at=0), Step("import"), Step("reset")),
        has_group_by=True,
        has_outbox=True,
        partitions=1,
    ),
    Design((Step("cutover", has_bad_payments=True), Step("rollback")), partitions=1),
]


def expect_no_problems(requests):
    outcomes = run_requests(requests, OPERATIONS_TARGET)
    assert not {each.seed: each.problems for each in outcomes if each.problems}


@pytest.mark.parametrize("is_careless", [False, True])
def test_a_sample_of_sequences_is_exact(is_careless):
    designs = enumerate(map(msgspec.to_builtins, SAMPLE))
    expect_no_problems({"seed": n, "design": e, "is_careless": is_careless} for n, e in designs)


@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(10305, id="a reset keeps the mark of a dead-lettered pending record"),
        pytest.param(10417, id="a record fails again, and is replayed after a cutover"),
        pytest.param(12300869, id="a record fails after a rollback, and a restore reads it again"),
        pytest.param(12301228, id="a reset keeps an offset in the backlog of a rescale"),
        pytest.param(12301736, id="a savepoint needs the dead letters of a deleted version"),
        pytest.param(12401328, id="a savepoint includes a replay that another restore has undone"),
        pytest.param(12403053, id="only revived dead letters repeat rows after a restore"),
    ],
)
def test_sequences_that_once_failed_are_exact(seed):
    expect_no_problems([{"seed": seed}])


@pytest.mark.parametrize(
    ("operations", "saved_at", "outcome"),
    [(("cutover", "reset"), 1, "done"), (("reset", "cutover"), 0, "given up")],
)
def test_a_restore_that_undoes_a_reset_loses_no_dead_letter_of_a_former_version(
    operations, saved_at, outcome
):
    steps = Step(operations[0], has_bad_payments=True), Step(operations[1])
    design = Design((*steps, Step("restore", saved_at=saved_at)), partitions=1, has_rebuilds=True)
    [found] = run_requests([{"seed": 1, "design": msgspec.to_builtins(design)}], OPERATIONS_TARGET)
    assert not found.problems
    assert f"operation.restore.{outcome}" in found.paths


@pytest.mark.long
@pytest.mark.parametrize("is_careless", [False, True])
def test_drawn_sequences_are_exact(is_careless):
    expect_no_problems({"seed": seed, "is_careless": is_careless} for seed in range(60))


@pytest.mark.long
def test_the_oracles_find_known_faults():
    requests = [{"seed": seed, "fault": name} for seed, name in enumerate(FAULTS)]
    found = {each.seed: each.kinds for each in run_requests(requests, OPERATIONS_TARGET)}
    for seed, (name, fault) in enumerate(FAULTS.items()):
        assert fault.kind in found[seed], (name, found[seed])


def test_the_seeds_draw_three_to_five_of_all_operations():
    sequences = [draw_design(seed).steps for seed in range(100)]
    assert {*map(len, sequences)} == {3, 4, 5}
    assert {step.operation for steps in sequences for step in steps} == {*OPERATIONS}


def test_every_critical_alert_is_watched():
    unwatched = {each.name for each in read_watched_rules() if not read_thresholds(each)}
    assert unwatched == WITHOUT_THRESHOLD.keys()

"""With default options, an outage costs no record, and holds back no earlier one."""

import pytest

from onceflow.simulation.runner import run_in_subprocesses
from simulation.waiting_records import OUTAGE_S, RECORDS, STYLES, WAITING


@pytest.fixture(scope="module")
def outcomes():
    return dict(run_in_subprocesses("simulation.waiting_records:play", sorted(STYLES)))


@pytest.mark.parametrize("style", STYLES)
def test_records_wait_for_a_service_and_earlier_ones_get_their_output(outcomes, style):
    outcome = outcomes[style]
    assert outcome.pop("refused") < 2 * OUTAGE_S
    assert outcome == {
        "during": [*range(WAITING)],
        "after": [*range(RECORDS)],
        "dead_letters": [],
        "problems": [],
    }

"""Each application on a real broker, which must agree with the simulation."""

from contextlib import closing

import pytest

from acceptance.applications import APPLICATIONS
from acceptance.conditions import CONDITIONS
from acceptance.known_faults import find_surprises, list_reasons
from acceptance.real import RealDeployment
from acceptance.run import Run
from acceptance.verdict import describe
from onceflow.localkafka import LocalKafka

pytestmark = [pytest.mark.kafka, pytest.mark.long, pytest.mark.timeout(900)]

CELLS = (
    "orders-large_reference_data",
    "devices-week_of_history",
    "payments-week_of_history",
    "payments-grown_input",
    "clicks-silent_partition",
    "tickets-week_of_history",
    "tickets-dependency_down",
)


@pytest.mark.parametrize("cell", CELLS)
def test_an_application_gives_the_right_results(cell, postgres_place, tmp_path):
    name, condition = cell.split("-")
    with (
        LocalKafka() as kafka,
        closing(RealDeployment(name, kafka.bootstrap, postgres_place, tmp_path)) as deployment,
    ):
        run = Run(APPLICATIONS[name], deployment)
        run.true_warnings |= {"kafka_unreachable", "coordinator_unreachable"}  # on a busy machine
        CONDITIONS[condition](run)
        symptoms = run.finish()
    print(describe(symptoms))
    assert find_surprises(cell, symptoms, is_timed=False) == []
    if symptoms:
        pytest.xfail("; ".join(list_reasons(cell)))

"""Standby replicas and the warm-up on the status page."""

from __future__ import annotations

import re

import orjson
import pytest

from harness.monitoring.page_documents import healthy_worker
from onceflow.http.status_page import ProblemSeverity, build_status_page_summary, render_status_page
from onceflow.observe.health import WorkerHealth
from onceflow.observe.status_page_data import (
    StandbyReplicaRow,
    StandbyStatus,
    WorkerStatusTracker,
    truncate_rows,
)

WARM = StandbyReplicaRow("4_2", 12, is_warm=True)
COLD = StandbyReplicaRow("4_3", 25_000, is_warm=False)


def build_document(*rows, unprotected=0):
    tracker = healthy_worker()
    tracker.standby = StandbyStatus(truncate_rows(rows), unprotected)
    return tracker.build_document()


def find_section(document):
    return render_status_page(document).partition('id="standbys"')[2].partition("</section>")[0]


def test_the_section_lists_each_replica_with_its_state_and_lag():
    cells = re.findall(r"<td[^>]*>(.*?)</td>", find_section(build_document(WARM, COLD)))
    assert cells == ["4_2", "warm", "12", "4_3", "catching up", "25,000"]


def test_the_section_is_absent_without_replicas():
    disabled = healthy_worker().build_document()
    assert disabled.standby is None
    assert find_section(disabled) == find_section(build_document()) == ""


def test_a_cold_replica_is_no_problem_of_the_worker_that_keeps_it():
    assert build_status_page_summary(build_document(COLD)).level is ProblemSeverity.GOOD


@pytest.mark.parametrize(("count", "tasks"), [(1, "1 task"), (3, "3 tasks")])
def test_tasks_without_a_replica_are_a_warning(count, tasks):
    [problem] = build_status_page_summary(build_document(unprotected=count)).problems
    assert problem.level is ProblemSeverity.NOTE
    assert problem.what == f"{tasks} without a warm standby replica"


def test_the_json_document_has_the_replicas():
    assert orjson.loads(orjson.dumps(build_document(WARM, unprotected=2)))["standby"] == {
        "replicas": {"count": 1, "rows": [{"task": "4_2", "lag_records": 12, "is_warm": True}]},
        "tasks_without_standby": 2,
    }


def test_a_worker_that_warms_up_shows_its_progress():
    health = WorkerHealth()
    health.set_warm_up_progress("3 stores are catching up")
    page = render_status_page(WorkerStatusTracker(health).build_document())
    assert "<strong>Starting</strong>" in page
    assert "3 stores are catching up" in page

"""Advice on too many partitions and on slow commits, from a worker and from ``onceflow check``."""

from types import SimpleNamespace

import pytest

import onceflow
from onceflow.engine.commit import capacity_advice
from onceflow.engine.commit.capacity_advice import CapacityAdvisor
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.engine.runtime.topology_description import describe_topology
from onceflow.limits import WORKER_PARTITIONS_MAX
from onceflow.operate.check.rules import FindingLevel
from onceflow.operate.check.worker_count import check_worker_count
from onceflow.testing import TopologyDriver


def create_app(partitions, **settings):
    """Each task has one input and one changelog. The global table does not count."""
    app = onceflow.App("shop", topic_partitions=partitions, strict=True, **settings)
    counts = app.Table("counts", default=int)
    app.GlobalTable("prices")

    @app.agent(app.topic("orders", key_type=str, value_type=int))
    async def count(stream):
        async for event in stream.events():
            counts[event.key] += 1

    return app


def list_advice(app):
    return [each.name for each in get_runtime(app).context.diagnostics.found]


def check(partitions, running, **settings):
    runtime = get_runtime(create_app(partitions, **settings))
    return check_worker_count(runtime, describe_topology(runtime), running)


def test_check_says_how_many_workers_are_needed():
    assert check(WORKER_PARTITIONS_MAX // 2, running=0) == []
    [finding] = check(WORKER_PARTITIONS_MAX + 1, running=2)
    assert finding.level is FindingLevel.WARNING
    assert "at least 3 workers" in str(finding)
    assert [each.level for each in check(WORKER_PARTITIONS_MAX + 1, 3)] == [FindingLevel.OK]
    assert [each.level for each in check(WORKER_PARTITIONS_MAX, 0, processes=2)] == [
        FindingLevel.OK
    ]
    assert check(WORKER_PARTITIONS_MAX, 0, ignore_diagnostics=["too_many_partitions"]) == []


@pytest.mark.parametrize(
    ("limit", "patience_s", "advice"), [(5, 0, []), (4, 3600, []), (4, 0, ["too_many_partitions"])]
)
async def test_a_worker_that_keeps_too_many_partitions_says_so_and_continues(
    limit, patience_s, advice, tmp_path, monkeypatch
):
    monkeypatch.setattr(capacity_advice, "WORKER_PARTITIONS_MAX", limit)
    monkeypatch.setattr(capacity_advice, "_PATIENCE_S", patience_s)
    app = create_app(2)
    async with TopologyDriver(app, tmp_path) as driver:
        for _ in range(3):
            await driver.feed("orders", 1, key="a")
            await driver.settle()
        assert len(get_runtime(app).membership.assigned) == 3  # with the leader's partition
    assert list_advice(app) == advice


@pytest.mark.parametrize(
    ("epochs", "advice"),
    [
        pytest.param([(10, 8, True)] * 6, ["commits_slow"], id="behind"),
        pytest.param([(5, 4.5, True), (1, 0.1, True)] * 10, ["commits_slow"], id="uneven"),
        pytest.param([(10, 9.9, False)] * 20, [], id="little to do"),
        pytest.param([(10, 2, True)] * 20, [], id="busy with records"),
        pytest.param([(1, 0.2, True), (120, 119, True)] * 9, [], id="outages"),
        pytest.param([(1, 0.8, True)] * 30, [], id="briefly"),
    ],
)
async def test_slow_commits_are_reported_only_if_they_keep_a_worker_behind(
    epochs, advice, tmp_path
):
    app = create_app(1)
    async with TopologyDriver(app, tmp_path):
        advisor = CapacityAdvisor(get_runtime(app).epochs.work)
        for epoch_s, committing_s, left_records in epochs:
            advisor.on_commit(epoch_s, committing_s, left_records=left_records)
    assert list_advice(app) == advice


@pytest.mark.parametrize(
    ("settings", "has_sinks", "remedy"),
    [
        ({}, False, "raise record_timeout_s, commit_records"),
        ({}, True, "raise commit_interval_max_ms"),
        ({"commit_interval_max_ms": 500}, False, "raise or remove commit_interval_max_ms"),
        ({"commit_interval_max_ms": 15_000}, True, "raise record_timeout_s and commit_interval"),
    ],
)
def test_the_advice_names_the_setting_that_limits_epochs(settings, has_sinks, remedy, caplog):
    work = SimpleNamespace(context=get_runtime(create_app(1, **settings)).context)
    advisor = CapacityAdvisor(work, has_sinks)
    for _ in range(6):
        advisor.on_commit(10, 8, left_records=True)
    assert remedy in caplog.text

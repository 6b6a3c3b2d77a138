"""The data that a running worker collects for its status page."""

from __future__ import annotations

import onceflow
from harness.monitoring.page_documents import MARKUP_NAME
from harness.sinks.small_apps import sample
from harness.sinks.sqlite_participant import SqliteParticipant
from onceflow.engine.runtime import status_collector
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.engine.runtime.status_collector import build_topology_diagram
from onceflow.http.status_page import render_status_page
from onceflow.ids import OnRetriesExhausted, Partition
from onceflow.kafka.consumer_lag_stats import PartitionLagStats
from onceflow.kafka.records import RecordRun
from onceflow.observe.status_page_data import PartitionState
from onceflow.testing import TopologyDriver


def new_app(**options):
    app = onceflow.App("shown", topic_partitions=2, worker_id="w-1", **options)
    words = app.topic("words", key_type=str, value_type=str)
    out = app.topic("out", key_type=str, value_type=int)
    counts = app.Table("counts", default=int, partitions=2)

    async def report(word):
        await out.send(key=word, value=counts[word])

    @app.agent(words, on_error="dead_letter")
    async def count(stream):
        async for word in stream:
            if word == "bad":
                raise ValueError(MARKUP_NAME)
            counts[word] += 1
            await report(word)

    return app


def shown(app):
    get_runtime(app).measure()
    return get_runtime(app).context.status_board.build_document()


async def test_a_running_worker_shows_itself_its_partitions_and_its_epochs(tmp_path):
    app = new_app()
    async with TopologyDriver(app, tmp_path, sinks="real") as driver:
        await driver.feed("words", "a", key="a", timestamp=1_000.0)
        await driver.settle()
        document = shown(app)
        assert (document.worker.app, document.worker.worker_id) == ("shown", "w-1")
        assert document.worker.incarnation == get_runtime(app).context.incarnation
        assert document.state == "running"
        assert document.partitions.count == 2
        assert {row.state for row in document.partitions.rows} == {PartitionState.RUNNING}
        assert sum(row.committed_offset or 0 for row in document.partitions.rows) == 1
        assert [row.event_time_unix_s for row in document.partitions.rows if row.committed_offset]
        committed = [each for each in document.epochs if each.outcome == "committed"]
        assert committed
        assert {"process", "seal", "offsets", "flush", "commit"} <= committed[0].phases.keys()
        assert sum(each.records for each in document.epochs) == 1
        assert document.group is None
        assert document.restores.count == 0


async def test_the_topology_is_derived_from_declarations_and_agent_code(tmp_path):
    app = new_app()
    async with TopologyDriver(app, tmp_path, sinks="real"):
        drawn = shown(app).topology
    names = {(node.kind.value, node.name.rpartition(".")[2]) for node in drawn.nodes}
    assert names == {("topic", "words"), ("topic", "out"), ("agent", "count"), ("table", "counts")}
    [agent] = [node.id for node in drawn.nodes if node.kind == "agent"]
    edges = {(edge.source, edge.target) for edge in drawn.edges}
    assert edges == {("topic:words", agent), (agent, "topic:out"), (agent, "table:counts")}
    assert build_topology_diagram(get_runtime(app)).node_count == 4


async def test_a_dead_lettered_record_is_counted_with_its_error(tmp_path):
    app = new_app()
    async with TopologyDriver(app, tmp_path, sinks="real") as driver:
        await driver.feed("words", "bad", key="k")
        await driver.settle()
        document = shown(app)
    [row] = document.dead_letters.rows
    assert (row.topic, row.records) == ("words", 1)
    assert "ValueError" in row.last_error
    assert [each.records for each in document.epochs if each.outcome == "aborted"] == []
    assert sum(each.records for each in document.epochs) == 1


async def test_a_dead_letter_of_an_aborted_attempt_is_not_counted(tmp_path):
    app = new_app()
    async with TopologyDriver(app, tmp_path, sinks="real") as driver:
        runtime = get_runtime(app)
        run = RecordRun(Partition("words", 0), [5], [b"k"], [b"v"], [0], None, 2, 0)
        runtime.failures.dead_letters.apply_failure_action(
            OnRetriesExhausted.DEAD_LETTER, run, 0, "count"
        )
        await runtime.epochs.abort_and_reprocess()
        assert shown(app).dead_letters_total == 0
        assert sample(app, "onceflow_dead_letters_total", topic="words") == 0
        runtime.failures.dead_letters.apply_failure_action(
            OnRetriesExhausted.DEAD_LETTER, run, 0, "count"
        )
        await driver.settle()
        assert shown(app).dead_letters_total == 1
        assert sample(app, "onceflow_dead_letters_total", topic="words") == 1


async def test_a_commit_that_does_not_end_is_shown(tmp_path, monkeypatch):
    app = new_app()
    async with TopologyDriver(app, tmp_path, sinks="real"):
        gate, now_s = get_runtime(app).gate, [100.0]
        monkeypatch.setattr(status_collector.env, "monotonic", lambda: now_s[0])
        assert shown(app).commit_for_s == 0
        gate.closed = True
        assert shown(app).commit_for_s == 0
        now_s[0] += 7
        assert shown(app).commit_for_s == 7
        gate.closed = False
        assert shown(app).commit_for_s == 0


async def test_no_committed_offset_is_shown_beyond_the_end(tmp_path):
    app = new_app()
    async with TopologyDriver(app, tmp_path, sinks="real") as driver:
        for _ in range(3):
            await driver.feed("words", "a", key="a")
        await driver.settle()
        progress = get_runtime(app).intake.progress
        [row] = [row for row in shown(app).partitions.rows if row.committed_offset]
        partition = Partition(row.topic, row.partition)
        at = progress.inputs[partition]
        at.end_offset, at.lag = 2, (1, 0.5)
        [row] = [row for row in shown(app).partitions.rows if row.committed_offset]
        assert (row.committed_offset, row.end_offset) == (3, 3)
        assert (row.offset_lag, row.time_lag_s) == (0, 0.0)
        at.end_offset, at.lag = 5, (2, 0.5)
        [row] = [row for row in shown(app).partitions.rows if row.committed_offset]
        assert (row.end_offset, row.offset_lag, row.time_lag_s) == (5, 2, 0.5)
        at.unfinished.add_run(
            RecordRun(partition, [3, 4], [None] * 2, [None] * 2, [1_000] * 2, None, 0, 1)
        )
        at.lag = (0, 0.0)
        [row] = [row for row in shown(app).partitions.rows if row.committed_offset]
        assert (row.end_offset, row.offset_lag) == (5, 2)
        assert row.time_lag_s is not None
        assert row.time_lag_s > 1
        # What is fetched waits too: also for who looks at the metrics.
        progress._update_lag((0.0, frozenset(), {partition: PartitionLagStats(0, 5)}))
        labels = {"partition": partition.number, "topic": partition.topic}
        assert sample(app, "onceflow_offset_lag", **labels) == 2
        assert sample(app, "onceflow_time_lag_seconds", **labels) > 1


async def test_an_unknown_backlog_is_not_shown_as_zero(tmp_path):
    app = new_app()
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("words", "a", key="a")
        await driver.settle()
        document = shown(app)
        assert (document.offset_lag, document.unmeasured_partitions) == (0, 2)
        assert 'id="offset_lag">not known yet<' in render_status_page(document)
        [at] = [row for row in document.partitions.rows if row.committed_offset]
        partition, progress = Partition(at.topic, at.partition), get_runtime(app).intake.progress
        # After a rebalance its records are fetched, and a busy worker takes them later.
        progress._update_lag(
            (0.0, frozenset(), {partition: PartitionLagStats(-1, -1, has_fetched=False)})
        )
        assert shown(app).unmeasured_partitions == 2
        progress._update_lag(
            (0.0, frozenset(), {partition: PartitionLagStats(-1, 40_001, has_fetched=True)})
        )
        document = shown(app)
        assert (document.offset_lag, document.unmeasured_partitions) == (40_000, 1)
        assert 'id="offset_lag">at least 40,000<' in render_status_page(document)
        other = partition._replace(number=1 - partition.number)
        progress._update_lag((0.0, frozenset(), {other: PartitionLagStats(0, 0)}))
        assert 'id="offset_lag">40,000<' in render_status_page(shown(app))


def test_sends_of_callbacks_are_drawn_in_the_topology():
    app = onceflow.App("told", topic_partitions=1, http="off")
    closed, due = app.topic("closed"), app.topic("due")

    async def on_close(key, value):
        await closed.send(key=key, value=value)

    async def on_due(key, value):
        await due.send(key=key, value=value)

    app.Table("hours", default=int, on_window_close=on_close).tumbling(3_600, expires=7_200)
    app.Timers("alarms", on_due=on_due)
    edges = {(edge.source, edge.target) for edge in build_topology_diagram(get_runtime(app)).edges}
    assert edges == {("table:hours", "topic:closed"), ("table:alarms", "topic:due")}


async def test_windows_aggregates_sinks_and_other_agents_are_drawn(tmp_path):
    app = onceflow.App("drawn", topic_partitions=1, http="off")
    clicks = app.topic("clicks", key_type=str, value_type=str)
    late = app.topic("late", value_type=str)
    hourly = app.topic("hourly")
    by_hour = app.Table("by-hour", default=int, partitions=1).tumbling(3_600, expires=7_200)
    totals = app.windowed_aggregate("totals", 10.0, output=hourly, partitions=1)
    sink = SqliteParticipant(tmp_path / "rows.db", "rows")

    @app.agent(late)
    async def later(stream):
        async for click in stream:
            by_hour[click] += 1

    @app.agent(clicks, sink=[sink])
    async def count(stream):
        async for batch in stream.batches():
            totals.update(batch)
            await later.send(value="x")
            yield {"id": 1}

    drawn = build_topology_diagram(get_runtime(app))
    ids = {node.name.rpartition(".")[2]: node.id for node in drawn.nodes}
    edges = {(edge.source, edge.target) for edge in drawn.edges}
    assert edges == {
        (ids["late"], ids["later"]),
        (ids["later"], ids["by-hour"]),
        (ids["clicks"], ids["count"]),
        (ids["count"], ids["totals"]),
        (ids["count"], ids["late"]),
        (ids["totals"], ids["hourly"]),
        (ids["count"], ids["rows"]),
    }
    details = {node.name: node.detail for node in drawn.nodes if node.kind in ("sink", "table")}
    assert details["rows"].endswith(", two-phase")
    assert details["totals"] == "windowed aggregate"

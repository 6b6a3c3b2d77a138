"""Sample status page data of a busy worker and of a coordinator node."""

from __future__ import annotations

import math
import time

from onceflow.ids import TaskId
from onceflow.observe.coordinator_monitoring import (
    NodeIdentity,
    NodeMonitor,
    NodeStatusDetails,
    NodeStatusReport,
)
from onceflow.observe.health import HeartbeatSource, TaskState, WorkerHealth, WorkerState
from onceflow.observe.status_page_data import (
    ConsumerGroupRow,
    CoordinatorClusterRow,
    CoordinatorNodeRow,
    DiagramEdge,
    DiagramNode,
    DiagramNodeKind,
    FinishedEpochSummary,
    GroupMemberStatusRow,
    InDoubtTransactionRow,
    PartitionState,
    PartitionStatusRow,
    TopologyDiagram,
    TruncatedRows,
    WorkerIdentity,
    WorkerStatusTracker,
    WorkerStatusValues,
    truncate_rows,
)

NOW_S = 1_795_540_000.0

MARKUP_NAME = "<script>alert('x')</script>&\"'"
"""A name that must not become part of the page's markup."""


def identity() -> WorkerIdentity:
    return WorkerIdentity(
        app="flights",
        worker_id="worker-0",
        incarnation="c7Qx0aTr4wYz",
        host="stream-7.example.org",
        pid=4711,
        brokers="kafka-1:9092,kafka-2:9092,kafka-3:9092",
        version="0.1.0",
        python="3.11.9",
        librdkafka="2.12.1",
    )


def topology(name: str = "airports") -> TopologyDiagram:
    nodes = [
        DiagramNode("topic:flights", DiagramNodeKind.TOPIC, "flights", "6 partitions"),
        DiagramNode("topic:weather", DiagramNodeKind.TOPIC, "weather", "6 partitions"),
        DiagramNode("agent:shop.enrich", DiagramNodeKind.AGENT, "shop.enrich"),
        DiagramNode("agent:shop.count", DiagramNodeKind.AGENT, "shop.count", "2 actors"),
        DiagramNode("table:weather-by-hour", DiagramNodeKind.TABLE, "weather-by-hour", "Table"),
        DiagramNode("table:delays", DiagramNodeKind.TABLE, "delays", "windowed aggregate"),
        DiagramNode(
            "topic:enriched", DiagramNodeKind.TOPIC, "enriched-flights-of-the-day", "6 partitions"
        ),
        DiagramNode("topic:delays", DiagramNodeKind.TOPIC, "delays-per-hour", "6 partitions"),
        DiagramNode("sink:a", DiagramNodeKind.SINK, name, "PostgreSQL, two-phase"),
        DiagramNode(
            "sink:b", DiagramNodeKind.SINK, "sqlite_1f3a", "SQLite shop.db, outbox", "statistics"
        ),
    ]
    ways = [
        ("topic:flights", "agent:shop.enrich"),
        ("topic:weather", "agent:shop.enrich"),
        ("agent:shop.enrich", "table:weather-by-hour"),
        ("agent:shop.enrich", "topic:enriched"),
        ("topic:enriched", "agent:shop.count"),
        ("agent:shop.count", "table:delays"),
        ("table:delays", "topic:delays"),
        ("agent:shop.count", "sink:a"),
        ("agent:shop.count", "sink:b"),
    ]
    return TopologyDiagram(len(nodes), tuple(nodes), tuple(DiagramEdge(*way) for way in ways))


def members(reachable: int = 3) -> tuple[CoordinatorNodeRow, ...]:
    return tuple(
        CoordinatorNodeRow(
            id=number,
            role="leader" if number == 2 else "follower",
            is_leader=number == 2,
            is_reachable=number <= reachable,
            address=f"10.0.0.{number}:7401",
            term=14 if number <= reachable else None,
            applied_index=182_344 if number <= reachable else None,
            why="" if number <= reachable else "connection refused",
        )
        for number in (1, 2, 3)
    )


def sample_workers(left: tuple[str, ...] = ()) -> ConsumerGroupRow:
    rows = [
        GroupMemberStatusRow(
            f"worker-{number}", "onceflow-0.1.0", f"10.0.1.{number}", 6 - number, number == 0
        )
        for number in range(3)
    ]
    return ConsumerGroupRow("stable", "", truncate_rows(rows), truncate_rows(left))


def add_ended_epochs(board: WorkerStatusTracker, count: int = 24) -> None:
    for number in range(1, count + 1):
        phases = {
            "process": 0.075 + 0.001 * (number * 7 % 23),
            "seal": 0.003 + 0.0005 * (number % 5),
            "prepare": 0.004 if number % 3 == 0 else 0.0,
            "offsets": 0.0012,
            "flush": 0.0043,
            "commit": 0.0104 + 0.001 * (number % 4),
        }
        outcome = "aborted" if number == count - 6 else "committed"
        records = 0 if outcome == "aborted" else 1_200 + number * 31 % 97
        ended = FinishedEpochSummary(
            18_200 + number,
            outcome,
            NOW_S + number / 10,
            sum(phases.values()),
            0.021,
            phases,
            records,
        )
        board.record_epoch(ended)


def partition(number: int, state: PartitionState = PartitionState.RUNNING, why: str = ""):
    return PartitionStatusRow(
        topic="flights",
        partition=number,
        task=f"6_{number}",
        state=state,
        why=why,
        committed_offset=1_204_331 - number * 977,
        end_offset=1_204_900 - number * 900,
        offset_lag=569 - 77 * number,
        time_lag_s=0.8 - number / 10,
        event_time_unix_s=NOW_S - 40 + number,
    )


def board_with_history(health: WorkerHealth, lag: int) -> WorkerStatusTracker:
    """Return the status of a worker that has run for ten minutes and now has this lag."""
    shift_s = [-600.0]
    board = WorkerStatusTracker(health, clock=lambda: time.monotonic() + shift_s[0])
    for step in range(121):
        shift_s[0] = -600.0 + 5 * step
        busy = 1 + math.sin(step / 9) / 3 + (step * 37 % 11) / 60
        board.record_epoch(
            FinishedEpochSummary(step, "committed", NOW_S, 0.1, 0.0, {}, int(58_000 * busy))
        )
        board.sample_lag(lag if step > 90 else lag // 20 + step * 13 % 29)
    return board


def healthy_worker() -> WorkerStatusTracker:
    """A worker that keeps up."""
    health = WorkerHealth()
    for source in HeartbeatSource:
        health.record_heartbeat(source)
    health.set_assigned_tasks([TaskId(6, number) for number in range(6)])
    for number in range(6):
        health.task(TaskId(6, number), TaskState.RUNNING)
    health.worker(WorkerState.RUNNING)
    health.committed()
    board = board_with_history(health, 2259)
    board.set_identity(identity())
    board.set_topology(topology())
    add_ended_epochs(board)
    rows = [partition(number) for number in range(6)]
    group = CoordinatorClusterRow("onceflow", True, 0, 0, 14, members())
    board.publish(
        WorkerStatusValues(truncate_rows(rows), 0, 2259, 0.8, group=group, crew=sample_workers())
    )
    return board


def troubled_worker(name: str = "airports") -> WorkerStatusTracker:
    """A worker that has every kind of problem at the same time."""
    health = WorkerHealth()
    health.set_assigned_tasks([TaskId(6, number) for number in range(6)])
    for number in range(5):
        health.task(TaskId(6, number), TaskState.RUNNING)
    health.task(TaskId(6, 5), TaskState.RESTORING, 4_211_007)
    health.worker(WorkerState.RESTORING)
    health.committed()
    board = board_with_history(health, 2259)
    board.set_identity(identity())
    board.set_topology(topology(name))
    add_ended_epochs(board)
    board.update_restore_progress("6_5", "weather-by-hour", 9_800_000)
    board.update_restore_progress("6_5", "weather-by-hour", 4_211_007)
    why = f"ValueError: no such airport {name}"
    board.record_dead_letter("flights", 3, 1_201_007, f"airline.{name}", why, NOW_S)
    rows = [
        partition(0, PartitionState.HELD, "a sink is not accepting its rows"),
        partition(
            1, PartitionState.RETRYING, "a record failed; records are being retried one at a time"
        ),
        partition(5, PartitionState.RESTORING, "its state is being restored from the changelogs"),
        *(partition(number) for number in (2, 3, 4)),
    ]
    doubt = InDoubtTransactionRow(
        id="18199@c7Qx0aTr4wYz",
        worker="worker-0",
        is_own=True,
        state="not ended",
        age_s=41.2,
        participants=(name, "statistics"),
        command="onceflow txn show 18199@c7Qx0aTr4wYz --endpoints 10.0.0.1:7401,10.0.0.2:7401",
    )
    group = CoordinatorClusterRow("onceflow", True, 3, 0, 14, members(2))
    board.publish(
        WorkerStatusValues(
            truncate_rows(rows),
            2,
            2259,
            41.0,
            truncate_rows([doubt]),
            group,
            sample_workers(("weather[4]",)),
        )
    )
    return board


def leading_member() -> NodeMonitor:
    """A coordinator node that is the leader."""
    view = NodeMonitor(NodeIdentity("payments", "2", "raft", "0.1.0"), max_lag_entries=1000)
    for term, raft_leader in ((12, 1), (13, None), (14, 2)):
        seen = NodeStatusDetails(
            id=2,
            cluster="payments",
            engine="raft",
            version="0.1.0",
            role="leader",
            term=term,
            raft_leader=raft_leader,
            commit_index=182_344,
            applied_index=182_344,
            first_index=170_001,
            last_index=182_345,
            is_joint=False,
            sessions=5,
            clients=4,
            members=members(),
            in_doubt=TruncatedRows(),
            heuristic=0,
            contradicted=0,
            workers=4,
        )
        view.publish(NodeStatusReport({}, raft_leader, 0, seen=seen), NOW_S + term)
    return view

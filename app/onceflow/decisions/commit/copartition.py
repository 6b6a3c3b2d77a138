"""Groups assigned partitions into tasks, and checks that topics are co-partitioned.

Only topics with the same partition count can be joined or share tables. A *task* is the
set of partitions that have the same number in such topics. For example, the task
``(8, 3)`` is partition 3 of every topic with 8 partitions.

Kafka's range assignor gives a whole task to one worker, provided that all workers
subscribe to the same topics. Kafka does not report differing subscriptions, so this
module checks that no task is split between workers.

The range assignor moves more tasks than necessary. With 64 tasks and eight workers, 19 to
35 tasks move when one worker leaves, although 8 would be enough. But both alternatives
are worse:

- Use another of Kafka's assignors. They know nothing about tasks: of the 64 tasks, 8 to
  62 would be split across two workers. The ``uniform`` assignor would work for an
  application with a single input topic.
- Subscribe to an empty topic with one partition per task, and let each worker assign
  itself the matching input partitions. Kafka would then list the input topics as having
  no consumers in the group. Also, a running application could not switch to this scheme
  in a rolling restart, because the broker rejects members with another assignment
  strategy.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from collections.abc import Set as AbstractSet

from onceflow.errors import TopologyError
from onceflow.ids import Partition, TaskId


def group_by_task(
    assignment: AbstractSet[Partition], partition_counts: Mapping[str, int]
) -> dict[TaskId, set[Partition]]:
    """Map each task to those of its partitions that are in ``assignment``."""
    found: dict[TaskId, set[Partition]] = defaultdict(set)
    for partition in assignment:
        count = partition_counts.get(partition.topic)
        if count is None:
            raise TopologyError(
                f"{partition.topic}[{partition.number}] was assigned to this worker, which does "
                f"not read {partition.topic}. All workers of a consumer group must run the same "
                "application. Give each application its own id."
            )
        found[TaskId(count, partition.number)].add(partition)
    return dict(sorted(found.items()))


def find_missing_partitions(
    assignment: AbstractSet[Partition], partition_counts: Mapping[str, int]
) -> dict[TaskId, set[Partition]]:
    """Find the tasks that are only partly assigned to this worker, and their missing partitions.

    A task consists of the partitions with the same number in co-partitioned topics.

    With ``group.protocol=consumer``, an assignment arrives in several steps, so partitions may be
    missing for a while. With the classic protocol, no partition may be missing.
    """
    absent: dict[TaskId, set[Partition]] = {}
    for task, here in group_by_task(assignment, partition_counts).items():
        wanted = {
            Partition(topic, task.number)
            for topic, count in partition_counts.items()
            if count == task.partition_count
        }
        if wanted - here:
            absent[task] = wanted - here
    return absent


def check_tasks_not_split(
    assignment: AbstractSet[Partition], partition_counts: Mapping[str, int]
) -> None:
    """Raise `TopologyError` if the assignment splits the partitions of a task between workers."""
    absent = find_missing_partitions(assignment, partition_counts)
    if not absent:
        return
    task, lacking = min(absent.items())
    topics = sorted(
        topic for topic, count in partition_counts.items() if count == task.partition_count
    )
    names = ", ".join(f"{partition.topic}[{partition.number}]" for partition in sorted(lacking))
    raise TopologyError(
        f"partition {task.number} of the co-partitioned topics {', '.join(topics)} "
        f"({task.partition_count} partitions each) is split between workers: another worker was "
        f"assigned {names}. Joins and tables would miss records, so no records were processed. All "
        "workers of a group must subscribe to the same topics and use the range assignor. Stop the "
        "workers that run another version of the application, then start again."
    )


def merge_overlapping(sets: Iterable[AbstractSet[str]]) -> list[set[str]]:
    """Unite the sets that share a member, until no two of them do."""
    merged: list[set[str]] = []
    for each in sets:
        united = {*each}.union(*[other for other in merged if other & each])
        merged = [*[other for other in merged if not other & each], united]
    return merged


def infer_table_partitions(sources: Mapping[str, int | None], default: int) -> int:
    """Choose the partition count of a new table, so that it matches the table's input topics.

    This function is for tables that do not specify a count.

    Args:
        sources: maps each input topic of the table's agents to its partition count. The count is
            None if neither Kafka nor the app specifies it.
        default: the count to assume in place of None. It is also the result if the topics have
            different counts.
    """
    counts = {count or default for count in sources.values()}
    return counts.pop() if len(counts) == 1 else default


def infer_topic_partitions(
    table_partition_counts: Mapping[str, int],
    sources: Mapping[str, Mapping[str, int | None]],
    default: int,
) -> dict[str, int]:
    """Choose partition counts for new input topics, so that each table has a matching topic.

    A topic *matches* a table if both have the same partition count. Each table needs at least
    one matching input topic. A topic of unspecified size normally gets the count ``default``.
    If that leaves a table without a match, the table's input topics of unspecified size get
    the table's count instead. But a topic keeps ``default`` if it is the matching input of
    another table.

    Only the topics that do not keep ``default`` are returned.

    Args:
        table_partition_counts: the partition count of each table.
        sources: maps each table to the input topics of its agents, with their partition
            counts. A count is None if neither Kafka nor the app specifies it.
        default: the normal count for a topic of unspecified size.
    """
    used = {
        table: {topic: count or default for topic, count in sources.get(table, {}).items()}
        for table in table_partition_counts
    }
    feeding = {
        topic
        for table, counts in used.items()
        for topic, count in counts.items()
        if count == table_partition_counts[table]
    }
    return {
        topic: table_partition_counts[table]
        for table, counts in used.items()
        if table_partition_counts[table] not in counts.values()
        for topic in counts.keys() - feeding
        if sources[table][topic] is None
    }


def check_tables_copartitioned(
    table_partition_counts: Mapping[str, int], sources: Mapping[str, Mapping[str, int]]
) -> None:
    """Raise `TopologyError` unless each table has an input topic with the same partition count.

    ``sources`` maps each table to the input topics of its agents, with their partition counts. A
    table without input topics is not checked.
    """
    for table, count in sorted(table_partition_counts.items()):
        counts = sources.get(table, {})
        if not counts or count in counts.values():
            continue
        number = next(iter(counts.values())) if len(set(counts.values())) == 1 else "..."
        raise TopologyError(
            f"Table {table} has {count} partitions, but the topics of the agents that use it have "
            f"a different partition count ({_format_counts(counts)}), so a key's state and its "
            "records would be on different workers. No topics were created and no records were "
            f"processed. Give the table partitions={number} to match the topic whose records "
            "update it (and a new name, if its changelog exists), or repartition that stream with "
            f"group_by(..., partitions={count}). See 'onceflow docs repartitioning'."
        )


def check_joins_copartitioned(
    join_partition_counts: Mapping[str, int], sources: Mapping[str, Mapping[str, int]]
) -> None:
    """Raise `TopologyError` unless each join has as many partitions as its input topics.

    ``sources`` maps each join's name to the partition counts of its topics, by topic name.
    """
    for join, count in sorted(join_partition_counts.items()):
        counts = sources[join]
        if set(counts.values()) == {count}:
            continue
        if len(set(counts.values())) == 1:
            remedy = f"Give the join partitions={next(iter(counts.values()))}"
        else:
            remedy = (
                "Repartition one topic to the partition count of the other, with "
                "stream.group_by(..., topic=...) or stream.through(...), and join the "
                "repartitioned topic"
            )
        raise TopologyError(
            f"The join {join} has {count} partitions, but its topics are not co-partitioned with "
            f"it ({_format_counts(counts)}), so records with the same key would be on different "
            f"workers. No topics were created and no records were processed. {remedy}. See "
            "'onceflow docs joins'."
        )


def _format_counts(partition_counts: Mapping[str, int]) -> str:
    return ", ".join(f"{topic}: {count}" for topic, count in sorted(partition_counts.items()))

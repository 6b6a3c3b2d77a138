"""The queue keeps the order of arrival, and reading a batch does not visit the others."""

from random import Random
from types import SimpleNamespace

import pytest

from onceflow.engine.execution.batch_queue import BatchQueue
from onceflow.engine.execution.cursor import SubscriptionCursor
from onceflow.engine.execution.gate import RecordDeliveryGate
from onceflow.ids import AttemptId, Partition

PARTITIONS = [Partition("orders", number) for number in range(3)]


class Batch:
    """One record. Counts how often any batch is asked for its partition."""

    visits = 0

    def __init__(self, partition, offset=0):
        self.number = partition.number
        self._partition, self.attempt_id, self.readers_left = partition, None, 2
        self.run, self.next_offset = SimpleNamespace(offsets=[offset]), offset + 1

    @property
    def partition(self):
        Batch.visits += 1
        return self._partition


@pytest.mark.parametrize("seed", range(5))
def test_the_queue_behaves_like_a_list(seed):
    rng, queue, model = Random(seed), BatchQueue(), []
    for _ in range(300):
        partition, step = rng.choice(PARTITIONS), rng.random()
        own = [each for each in model if each.partition == partition]
        assert [*queue.iter_partition(partition)] == own
        assert (partition in queue, queue.get_head(partition)) == (bool(own), next(iter(own), None))
        if step < 0.4:
            model.append(Batch(partition))
            queue.append(model[-1])
        elif step < 0.6:
            model.insert(0, Batch(partition))
            queue.prepend(model[0])
        elif step < 0.8 and own:
            assert queue.pop_head(partition) is model.pop(model.index(own[0]))
        elif step < 0.97 and model:
            assert queue.pop_first() is model.pop(0)
        else:
            queue.drop_partitions([partition])
            model = [each for each in model if each not in own]
        heads = {each.partition: each for each in reversed(model)}.values()
        assert [*queue.iter_heads()] == sorted(heads, key=model.index)
        assert ([*queue], bool(queue)) == (model, bool(model))


def count_visits_per_batch(batches):
    """Read a partition that is queued behind as many batches of a paused one."""
    gate, (paused, read, absent) = RecordDeliveryGate(AttemptId(0, 0)), PARTITIONS
    gate.open()
    cursor = SubscriptionCursor(gate, paused={paused}, followers={paused: []}, done={absent: 0})
    for partition in (paused, read):
        for offset in range(batches):
            cursor.push(Batch(partition, offset))
    Batch.visits = 0
    for offset in range(batches):
        batch = cursor.get_readable_batch()
        assert (batch.partition, batch.run.offsets) == (read, [offset])
        assert not cursor.requeue_if_at_commit_limit(batch)
        assert cursor.is_behind(absent, 1)
        assert next(cursor.iter_unfinished_batches(read)) is batch
        cursor.finish_batch(batch)
    return Batch.visits / batches


def test_the_work_for_a_batch_does_not_grow_with_the_queue():
    assert count_visits_per_batch(500) < count_visits_per_batch(5) + 1

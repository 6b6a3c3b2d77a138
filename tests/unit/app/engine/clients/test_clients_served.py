"""Transactional producers are polled for reports even while they are idle."""

from __future__ import annotations

import onceflow
from harness.kafka.fake_clients import StatisticsProducer
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.testing import TopologyDriver
from onceflow.testing.memory_clients import MemoryTransactionalProducer, create_client_factories


def reporting(log, made):
    """Makers of clients in memory whose transactional producers report."""

    def transactional(config, transactional_id, timeout_ms, hooks):
        del config, transactional_id, timeout_ms
        made.append(StatisticsProducer(log, hooks))
        return made[-1]

    return create_client_factories(log)._replace(transactional=transactional)


async def test_each_producer_shows_its_state_and_a_destroyed_one_is_left_alone(tmp_path):
    app = onceflow.App("served", topic_partitions=1)

    @app.agent(app.topic("words", value_type=int))
    async def read(stream):
        async for _ in stream:
            pass

    async with TopologyDriver(app, tmp_path) as driver:
        runtime, made = get_runtime(app), []
        clients = runtime.clients
        clients.factories = reporting(driver._log, made)
        await clients.replace_producer()
        clients.alternate_producer()
        await clients.replace_producer()
        assert len(made) == 2
        clients.poll_producers()
        text = runtime.context.metrics.render_prometheus().decode()
        for number in (0, 1):
            assert f'rdkafka_eos_producer_epoch{{client="producer-{number}"}} 7.0' in text

        spent = clients.transaction
        destroy = spent.destroy

        def destroy_and_serve():
            destroy()
            clients.poll_producers()

        spent.destroy = destroy_and_serve
        await clients.replace_producer()
        clients.poll_producers()
        assert clients.transaction is made[-1]
        assert spent.is_destroyed


async def test_producer_batches_fit_the_topic_with_the_smallest_size_limit(tmp_path):
    app = onceflow.App("fits", topic_partitions=1)
    sizes = []

    @app.agent(app.topic("words", value_type=int))
    async def read(stream):
        async for number in stream:
            await app.topic("copies").send(value=number)

    async with TopologyDriver(app, tmp_path) as driver:
        clients = get_runtime(app).clients

        def transactional(config, *_):
            sizes.append(int(config.options["batch.size"]))
            return MemoryTransactionalProducer(driver._log)

        clients.factories = clients.factories._replace(transactional=transactional)
        clients.limit_batch_size(2_000_000)
        await driver.feed("words", 1)
        await driver.settle()
        assert not sizes
        clients.limit_batch_size(50_000)
        for number in range(4):
            await driver.feed("words", number)
            await driver.settle()
        # Each of the two once, at its next turn.
        assert len(sizes) == 2
        assert all(45_000 < size < 50_000 for size in sizes)
        assert len(driver.outputs("copies")) == 5


async def test_sends_to_a_topic_outside_of_transactions_keep_their_producer(tmp_path):
    """A new producer could overtake records that the previous one still has queued."""
    app = onceflow.App("ordered", topic_partitions=1)
    async with TopologyDriver(app, tmp_path):
        clients = get_runtime(app).clients
        first = clients.get_plain_producer("words")
        clients.limit_batch_size(50_000)
        assert clients.get_plain_producer("small") is not first
        assert clients.get_plain_producer("words") is first

"""Reports of transactional producers are taken also while they have nothing to do."""

from __future__ import annotations

import onceflow
from onceflow.engine.runtime.runtime import runtime_of
from onceflow.testing import TopologyDriver
from onceflow.testing.memory_clients import MemoryTransactions, makers


class Reporting(MemoryTransactions):
    """A producer in memory that reports its state each time it is served, as librdkafka does."""

    def __init__(self, log, hooks):
        super().__init__(log)
        self.hooks = hooks
        self.is_destroyed = False

    def poll(self):
        assert not self.is_destroyed, "a destroyed producer is served"
        self.hooks.on_statistics('{"type": "producer", "eos": {"producer_epoch": 7}}')
        return 0

    def destroy(self):
        self.is_destroyed = True


def reporting(log, made):
    """Makers of clients in memory whose transactional producers report."""

    def transactional(config, transactional_id, timeout_ms, hooks):
        del config, transactional_id, timeout_ms
        made.append(Reporting(log, hooks))
        return made[-1]

    return makers(log)._replace(transactional=transactional)


async def test_each_producer_shows_its_state_and_a_destroyed_one_is_left_alone(tmp_path):
    app = onceflow.App("served", topic_partitions=1)

    @app.agent(app.topic("words", value_type=int))
    async def read(stream):
        async for _ in stream:
            pass

    async with TopologyDriver(app, tmp_path) as driver:
        runtime, made = runtime_of(app), []
        clients = runtime.clients
        clients.makers = reporting(driver._log, made)
        await clients.replace_producer()
        clients.take_turns()
        await clients.replace_producer()
        assert len(made) == 2
        clients.serve()
        text = runtime.context.metrics.exposition().decode()
        for number in (0, 1):
            assert f'rdkafka_eos_producer_epoch{{client="producer-{number}"}} 7.0' in text

        spent = clients.transaction
        destroy = spent.destroy

        def destroy_and_serve():
            destroy()
            clients.serve()

        spent.destroy = destroy_and_serve
        await clients.replace_producer()
        clients.serve()
        assert clients.transaction is made[-1]
        assert spent.is_destroyed


async def test_batches_fit_the_topic_that_takes_least(tmp_path):
    app = onceflow.App("fits", topic_partitions=1)
    sizes = []

    @app.agent(app.topic("words", value_type=int))
    async def read(stream):
        async for number in stream:
            await app.topic("copies").send(value=number)

    async with TopologyDriver(app, tmp_path) as driver:
        clients = runtime_of(app).clients

        def transactional(config, *_):
            sizes.append(int(config.options["batch.size"]))
            return MemoryTransactions(driver._log)

        clients.makers = clients.makers._replace(transactional=transactional)
        clients.fit_batches(2_000_000)
        await driver.feed("words", 1)
        await driver.settle()
        assert not sizes
        clients.fit_batches(50_000)
        for number in range(4):
            await driver.feed("words", number)
            await driver.settle()
        # Each of the two once, at its next turn.
        assert len(sizes) == 2
        assert all(45_000 < size < 50_000 for size in sizes)
        assert len(driver.outputs("copies")) == 5


async def test_sends_to_a_topic_outside_of_transactions_keep_their_producer(tmp_path):
    """The records that a former one still has would be passed by."""
    app = onceflow.App("ordered", topic_partitions=1)
    async with TopologyDriver(app, tmp_path):
        clients = runtime_of(app).clients
        first = clients.plain("words")
        clients.fit_batches(50_000)
        assert clients.plain("small") is not first
        assert clients.plain("words") is first

"""Strong reads are linearizable while workers are killed, stall and join."""

from __future__ import annotations

import random

import pytest

from harness.state.query_clients import TOKEN, QueryClients, free_ports
from harness.waiting import until
from harness.workers.app_workers import Program, on_thread

pytestmark = pytest.mark.kafka

SOURCE = """
    import os
    import time
    import onceflow

    app = onceflow.App(
        os.environ["APP"], broker=os.environ["BROKER"], topic_partitions=4,
        consumer_auto_offset_reset="earliest",
    )
    writes = app.topic(app.conf.id + "-writes", key_type=str, value_serializer="json")
    kept = app.Table("kept")

    @app.agent(writes)
    async def keep(stream):
        async for key, value in stream.items():
            kept[key] = value

    if "DEAF" in os.environ:  # while that file exists, nobody tells it that its partitions are gone
        from onceflow.kafka.poll_thread import PollThread

        turn = PollThread._run_iteration

        def turn_later(self, consumer):
            while os.path.exists(os.environ["DEAF"]):
                open(os.environ["DEAF"] + ".now", "w").close()
                time.sleep(0.01)
            return turn(self, consumer)

        PollThread._run_iteration = turn_later

    if "BELIEVES" in os.environ:  # that a partition which is open is still its own
        from onceflow.decisions.query_routing import PartitionOwnershipStatus
        from onceflow.engine.clients.kafka_clients import KafkaClients
        from onceflow.engine.queries.query_service import QueryService
        from onceflow.kafka.committed_offsets import OffsetReadConsistency

        QueryService.get_ownership_from_marker = lambda *_: PartitionOwnershipStatus.OURS
        read = KafkaClients.read_offsets
        unproven = {OffsetReadConsistency.PROVEN: OffsetReadConsistency.STABLE}
        KafkaClients.read_offsets = lambda self, which, how: \
read(self, which, unproven.get(how, how))
"""


class Shop:
    """Workers of the program, each with a port of its own for questions."""

    def __init__(self, program, directory, count, **environ):
        self.program, self.ports = program, free_ports(count)
        self._token = directory / "token"
        self._token.write_text(TOKEN)
        self.deaf = directory / "deaf"
        self._environ = environ

    def start(self, number):
        """Start a worker, or start it again."""
        return self.program.start(
            f"w{number}",
            ONCEFLOW_HTTP=f"127.0.0.1:{self.ports[number]}",
            ONCEFLOW_HTTP_STATE_TOKEN_FILE=str(self._token),
            ONCEFLOW_SESSION_TIMEOUT_MS="6000",
            **({"DEAF": str(self.deaf)} if number == 1 else {}),
            **self._environ,
        )

    def clients(self, **options):
        """Clients of the program's table."""
        topic = f"{self.program.app_id}-writes"
        return QueryClients(self.program.bootstrap, topic, "kept", self.ports, **options)


@pytest.fixture
def program(kafka, unique, tmp_path):
    made = Program(tmp_path, SOURCE, bootstrap=kafka.bootstrap, app_id=unique("rows"))
    yield made
    made.stop_all()


async def stand_still(shop, clients, frozen, other):
    """Freeze a worker until another one has its partitions, and ask it before it finds out."""
    before = other.log().count("task_running")
    shop.deaf.touch()
    await on_thread(until, shop.deaf.with_suffix(".now").exists, frozen.tail)
    frozen.freeze()
    await on_thread(until, lambda: other.log().count("task_running") > before, other.tail)
    clients.ports = shop.ports[:1]
    for key in clients.keys:
        assert await clients.write(f"writer of {key}", key)
    clients.ports = shop.ports
    asked = await on_thread(clients.ask_frozen, shop.ports[1])
    frozen.thaw()
    await on_thread(clients.told, asked)
    shop.deaf.unlink()


@pytest.mark.parametrize("is_broken", [False, True])
@pytest.mark.long
async def test_a_worker_that_was_stalled_serves_no_stale_entry(program, tmp_path, is_broken):
    shop = Shop(program, tmp_path, 2, **({"BELIEVES": "1"} if is_broken else {}))
    workers = [shop.start(0), shop.start(1)]
    for each in workers:
        await on_thread(each.wait_log, "task_running")
    async with shop.clients(keys=12) as clients:
        for key in clients.keys:
            assert await clients.write(f"writer of {key}", key)
        await stand_still(shop, clients, workers[1], workers[0])
        if not is_broken:
            clients.start(6)
            await clients.wait_more(300, program.tails)
            workers[0].kill()
            shop.start(0)
            await clients.wait_more(300, program.tails)
    assert bool(clients.wrong()) == is_broken


REBALANCES = 100
"""A worker that ends is one, and its next start another."""


@pytest.mark.long
@pytest.mark.timeout(1800)
async def test_many_clients_see_no_stale_entry_during_kills_and_rebalances(program, tmp_path):
    shop = Shop(program, tmp_path, 3)
    chance = random.Random(7)
    workers = [shop.start(number) for number in range(3)]
    for each in workers:
        await on_thread(each.wait_ready)
    async with shop.clients(keys=100) as clients:
        clients.start(100)
        for _ in range(REBALANCES // 2):
            await clients.wait_more(200, program.tails)
            number = chance.randrange(3)
            await on_thread(chance.choice([workers[number].kill, workers[number].stop]))
            await clients.wait_more(50, program.tails)
            workers[number] = shop.start(number)
            await on_thread(workers[number].wait_log, "task_running")
    told = f"{clients.done} answers, {clients.weak} of weak reads"
    assert clients.wrong() == [], told
    print(told)

"""Two programs have one application id, and write into the same changelog."""

from __future__ import annotations

import pytest

from harness.waiting import until
from harness.workers.app_workers import Program

pytestmark = pytest.mark.kafka

PROGRAM = """
    import os, onceflow
    app_id, broker = os.environ["APP"], os.environ["BROKER"]
    app = onceflow.App(app_id, broker=broker, topic_partitions={partitions})
    orders = app.topic(app.conf.id + "-{topic}", key_type=str, value_type=int)
    out = app.topic(app.conf.id + "-out-{topic}", value_serializer="json")
    total = app.Table("{table}", default=int)

    @app.agent(orders)
    async def add(stream):
        async for key, value in stream.items():
            total[key] += value
            await out.send(value=total[key])
"""


@pytest.fixture
def programs(tmp_path, kafka, unique):
    made, app_id = [], unique("programs")

    def make(topic, table="total", partitions=2):
        place = tmp_path / topic
        place.mkdir()
        source = PROGRAM.format(topic=topic, table=table, partitions=partitions)
        made.append(Program(place, source, bootstrap=kafka.bootstrap, app_id=app_id))
        return made[-1]

    yield make
    for program in made:
        program.stop_all()


def work(program, worker, topic):
    """Let a worker process its first record; its result."""
    worker.wait_ready()
    program.send(f"{program.app_id}-{topic}", [(b"ann", b"1", 0, None)])
    ((_, _, value),) = program.wait_values(f"{program.app_id}-out-{topic}", 1, 2)
    return value


def test_a_program_that_reads_another_topic_does_not_write_into_the_same_table(programs):
    former, later = programs("former"), programs("later")
    first = former.start("w")
    assert work(former, first, "former") == b"1"
    second = later.start("w")
    assert (second.wait(), "another application" in second.log()) == (2, True), second.tail()
    assert first.stop() == 0

    # Stopped in order, the former version leaves its rows to the next one.
    second = later.start("w")
    assert work(later, second, "later") == b"2"
    assert second.stop() == 0


def test_one_of_two_programs_exits_if_each_reads_a_single_partition(programs):
    workers = [programs(each, partitions=1).start("w") for each in ("former", "later")]
    until(lambda: not all(worker.running for worker in workers))
    codes = [worker.wait() if not worker.running else worker.stop() for worker in workers]
    assert 2 in codes, workers[0].tail() + workers[1].tail()


def test_a_program_with_other_tables_does_not_take_the_id_of_a_running_one(programs):
    one, other = programs("one", "ones"), programs("other", "others")
    first = one.start("w")
    assert work(one, first, "one")
    second = other.start("w")
    assert (second.wait(), "another application" in second.log()) == (2, True), second.tail()
    assert first.stop() == 0

"""An application whose producers use another partitioner cannot be rescaled, but can be reset."""

from __future__ import annotations

import json

import pytest
from confluent_kafka import Producer

from harness.commands.operated_app import FAR_S, AppWithWorkers, apps_in_folder
from harness.kafka.topics import UNLIMITED_RETENTION

pytestmark = pytest.mark.kafka

SOURCE = """
    source, visits = [
        app.topic(name, key_type=str, value_type=int) for name in ("{name}-in", "{name}-visits")
    ]
"""
WIDER = """
    import faust

    def key_of(_):
        return faust.current_event().key

    source, visits = [
        app.group_by(each, key_of, name="wider", partitions=6) for each in (source, visits)
    ]
"""
TOTALS = """
    out = app.topic(app.conf.id + "-out", value_serializer="json", partitions=1)
    totals = app.Table("totals", default=int)
    minute = app.Table("minute", default=int).tumbling(60, grace=1)

    @app.agent(source)
    async def add(stream):
        async for key, value in stream.items():
            totals[key] += value
            minute[key] += value
            await out.send(value=[key, totals[key], minute[key].current()])

    @app.agent(app.join(source, visits, within=(0, 5), how="outer", name="both"))
    async def match(stream):
        async for key, pair in stream.items():
            await out.send(value=[key, *[each and int(each) for each in pair], "pair"])
"""
KEYS = [f"key-{number}" for number in range(40)]


@pytest.fixture
def make(tmp_path, kafka):
    with apps_in_folder(tmp_path) as made:
        yield lambda *more: made.append(AppWithWorkers(tmp_path, kafka, *more)) or made[-1]


def test_keys_partitioned_by_librdkafka_are_not_moved_until_the_application_is_reset(
    make, kafka, unique
):
    name = unique("crc32")
    source = SOURCE.format(name=name)
    old = make(name, source + TOTALS, 2)
    topics = [old.topic(f"{name}-{each}", 2, **UNLIMITED_RETENTION) for each in ("in", "visits")]
    producer = Producer({"bootstrap.servers": kafka.bootstrap, "log_level": 0})
    for value in (1, 2, 3):
        for topic in topics:
            for key in KEYS:
                producer.produce(topic, str(value), key, timestamp=value * 100_000)
    assert producer.flush(FAR_S) == 0
    assert old.program.run("w").wait() == 0, old.program.tails()
    for options in ((), ("--producers-stopped",)):
        code, _, err = old.run("rescale", "APP", f"{topics[0]}=6", *options, "--execute")
        assert (code, "crc32" in err, "app.group_by(" in err) == (4, True, True)
        assert {len(old.admin.list_topics(each).topics[each].partitions) for each in topics} == {2}

    new = make(f"{name}-6", source + WIDER + TOTALS, 6)
    assert new.program.run("w").wait() == 0, new.program.tails()
    sums = [[key, total, value] for key in KEYS for value, total in ((1, 1), (2, 3), (3, 6))]
    pairs = [[key, value, value, "pair"] for key in KEYS for value in (1, 2, 3)]
    found = [json.loads(row[2]) for row in new.program.read(f"{name}-6-out")]
    assert sorted(found, key=str) == sorted([*sums, *pairs], key=str)
    places = {row[0] for row in new.program.read(f"{name}-6-totals-changelog", 6)}
    assert places == {*range(6)}

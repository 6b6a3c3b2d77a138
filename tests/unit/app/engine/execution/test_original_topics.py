"""Behind an internal topic, ``event.message.topic`` is the topic that the record came from."""

import pytest

import onceflow
from onceflow.engine.context.worker_context import get_context
from onceflow.engine.execution.original_topics import TOPIC_HEADER
from onceflow.testing import TopologyDriver

SOURCES = {
    "pattern": ((), {"pattern": r"usage\.[a-z]+$"}, ["usage.acme", "usage.zeta"]),
    "several": (("usage.acme", "usage.zeta"), {}, ["usage.acme", "usage.zeta"]),
    "one": (("usage.acme",), {}, ["usage.acme"]),
}


async def get_account(value):
    return value["account"]


def regroup(app, topic):
    return app.group_by(topic, "account", name="account")


def deduplicate(app, topic):
    return app.deduplicate(regroup(app, topic), "id", within=60, name="usage")


ROUTES = {
    "app": (regroup, lambda stream: stream, {}),
    "stream": (lambda _, topic: topic, lambda stream: stream.group_by("account", name="a"), {}),
    "async": (lambda _, topic: topic, lambda stream: stream.group_by(get_account, name="a"), {}),
    "twice": (regroup, lambda stream: stream.group_by("account", name="again"), {}),
    "arrival": (regroup, lambda stream: stream, {"order": "arrival"}),
    "key order": (regroup, lambda stream: stream, {"concurrency": 2, "in_order": "key"}),
    "deduplicate": (deduplicate, lambda stream: stream, {}),
}


def create(source, route, **settings):
    app = onceflow.App("meter", topic_partitions=2, web_enabled=False, **settings)
    (names, pattern, _), (wrap, chain, options) = SOURCES[source], ROUTES[route]
    topic = wrap(app, app.topic(*names, **pattern, key_type=str, value_serializer="json"))
    spent = app.Table("spent", default=int)
    out = app.topic("out", value_serializer="json")

    @app.agent(topic, sink=[out], **options)
    async def add(stream):
        async for event in chain(stream).events():
            spent[event.key, event.message.topic] += event.value["cents"]
            assert event.headers.keys() <= {"trace"}
            assert event.message.tp.topic.startswith("meter-")
            yield event.idempotency_key()

    return app, topic


@pytest.mark.parametrize("route", ROUTES)
@pytest.mark.parametrize("source", SOURCES)
async def test_a_record_keeps_its_topic(tmp_path, source, route):
    topics = SOURCES[source][2]
    async with TopologyDriver(create(source, route)[0], tmp_path) as driver:
        for headers in (None, {"trace": b"1"}):  # Records without headers are forwarded in bulk.
            for name in topics:
                value = {"account": "admin", "cents": 5, "id": f"{name} {headers}"}
                await driver.feed(name, value, key="k", headers=headers)
            await driver.settle()
        assert driver.table("spent") == {("admin", name): 10 for name in topics}
        outputs = driver.outputs("out")
        named = {name for name, e in driver.arrived() if TOPIC_HEADER in dict(e.headers or ())}
    assert len({each.value for each in outputs if each.value.startswith(b'"meter-')}) == len(
        outputs
    )
    assert "out" not in named
    assert bool(named) == (source != "one")


async def test_a_record_without_the_header_has_the_repartition_topic(tmp_path):
    app, grouped = create("several", "app")
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed(grouped, {"cents": 5}, key="admin")
        await driver.settle()
        assert driver.table("spent") == {("admin", str(grouped)): 5}


async def test_a_dead_letter_belongs_to_the_repartition_topic_and_keeps_the_header(tmp_path):
    app, grouped = create("several", "app", retries_max=0)
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("usage.zeta", {"account": "admin"}, key="k")
        await driver.settle()
        [letter] = driver.outputs(get_context(app).dead_letter_topic)
    assert dict(letter.headers)[TOPIC_HEADER] == b"usage.zeta"
    assert str(grouped).encode() in dict(letter.headers).values()

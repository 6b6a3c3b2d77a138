"""A worker exits and reports the cause when its topics are changed while it runs."""

from __future__ import annotations

import pytest
from confluent_kafka.admin import (
    AlterConfigOpType,
    ConfigEntry,
    ConfigResource,
    ResourceType,
)

from harness.commands.operated_app import TOTALS, AppWithWorkers, apps_in_folder

pytestmark = pytest.mark.kafka

GROUPED = """
    tens = app.Table("tens", default=int)

    @app.agent(source)
    async def regroup(stream):
        async for value in stream.group_by(lambda value: str(value % 10), name="tens"):
            tens[str(value % 10)] += 1
"""


class Changed(AppWithWorkers):
    """An application whose topics are changed beside it."""

    def __init__(self, folder, kafka, app_id):
        super().__init__(folder, kafka, app_id, TOTALS + GROUPED, 2)
        self.source = self.topic(f"{app_id}-in", 2)

    def named(self, end):
        """The topic of the application whose name ends so."""
        (found,) = [
            name
            for name in self.admin.list_topics().topics
            if self.app_id in name and name.endswith(end)
        ]
        return found

    def set(self, topic, **settings):
        entries = [
            ConfigEntry(name, value, incremental_operation=AlterConfigOpType.SET)
            for name, value in settings.items()
        ]
        resource = ConfigResource(ResourceType.TOPIC, topic, incremental_configs=entries)
        self.admin.incremental_alter_configs([resource])[resource].result()


@pytest.fixture
def shop(tmp_path, kafka, unique):
    with apps_in_folder(tmp_path) as made:
        made.append(Changed(tmp_path, kafka, unique("changed")))
        yield made[0]


def remade(end, partitions=2):
    return lambda shop: shop.make_again(shop.named(end), partitions)


COMPACTED = {"cleanup.policy": "compact"}
CHANGES = {
    "source made again": (remade("-in"), 4, "was deleted and recreated"),
    "partitions of the source": (
        lambda shop: shop.add_partitions(shop.source, 4),
        4,
        "-in=4 --execute",
    ),
    "settings of a changelog": (
        lambda shop: shop.set(shop.named("tags-changelog"), **COMPACTED),
        2,
        "cleanup.policy=delete",
    ),
}
MORE_CHANGES = {
    "changelog made again": (remade("totals-changelog"), 4, "was deleted and recreated"),
    "topic of group_by() made again": (
        remade("tens-repartition"),
        4,
        "was deleted and recreated",
    ),
    "positions made again": (remade("positions", 1), 1, "Restart the worker"),
    "source deleted": (lambda shop: shop.delete(shop.source), 4, "was deleted, but"),
    "changelog deleted": (
        lambda shop: shop.delete(shop.named("totals-changelog")),
        4,
        "was deleted, but",
    ),
    "partitions of a changelog": (
        lambda shop: shop.add_partitions(shop.named("totals-changelog"), 4),
        4,
        "=4 --execute",
    ),
    "settings of a topic of group_by()": (
        lambda shop: shop.set(shop.named("tens-repartition"), **COMPACTED),
        2,
        "cleanup.policy=delete",
    ),
}


def check_leaves(shop, change, code, said):
    worker = shop.program.start("w")
    shop.program.send(shop.source, [(b"%d" % n, b"%d" % n, None, None) for n in range(10)])
    shop.program.wait_values(f"{shop.app_id}-out", 10)
    change(shop)
    assert (worker.stop(), said in worker.log()) == (code, True), worker.tail()


@pytest.mark.parametrize("changed", CHANGES)
def test_a_worker_exits_when_its_topics_are_changed(shop, changed):
    check_leaves(shop, *CHANGES[changed])


@pytest.mark.long
@pytest.mark.parametrize("changed", MORE_CHANGES)
def test_a_worker_exits_whichever_topic_was_changed(shop, changed):
    check_leaves(shop, *MORE_CHANGES[changed])

"""Outer joins can be rescaled while no record awaits a match, and wall-clock timers while no
producer runs.
"""

from __future__ import annotations

import json

import pytest

from harness.commands.operated_app import AppWithWorkers, apps_in_folder
from harness.waiting import until
from onceflow.kafka.partitioner import partition_for

pytestmark = pytest.mark.kafka

PROGRAM = """
    clicks, views, orders = [
        app.topic(f"{app.conf.id}-{name}", key_type=str, value_type=int)
        for name in ("clicks", "views", "orders")
    ]
    told = app.topic(app.conf.id + "-told", value_serializer="json", partitions=1)

    @app.agent(app.join(clicks, views, within=(-20, 20), grace=1000, how="outer", name="both"))
    async def match(stream):
        async for key, pair in stream.items():
            await told.send(value=[key, *[each and int(each) for each in pair]])

    async def remind(key, value):
        await told.send(value=[key, "unpaid"])

    unpaid = app.Timers("unpaid", on_due=remind, clock="wall")

    @app.agent(orders)
    async def watch(stream):
        async for key, cents in stream.items():
            if cents:
                unpaid.set(key, at=5e9)
            else:
                unpaid.cancel(key)
"""
MOVES = [f"k{n}" for n in range(99) if partition_for(b"k%d" % n, 6) == 2]
"""Keys of partition 0 of 2, and 2 of 6."""


class Joining(AppWithWorkers):
    def __init__(self, folder, kafka, app_id):
        super().__init__(folder, kafka, app_id, PROGRAM, 2)
        names = "clicks", "views", "orders"
        self.topics = {name: self.topic(f"{app_id}-{name}", 2) for name in names}

    def send(self, name, key, value, partition):
        at_ms = 100_000 + value * 1000
        row = key.encode(), str(value).encode(), partition, at_ms
        self.program.send(self.topics[name], [row])

    def work(self):
        """Let a worker read everything, and stop it."""
        worker = self.program.start("w")
        until(self.has_read_all, self.program.tails)
        worker.stop()

    def has_read_all(self):
        return json.loads(self.run("lag", "APP", "-o", "json")[1])["lag"] == 0

    def told(self):
        return [json.loads(row[2]) for row in self.program.read(f"{self.app_id}-told")]

    def unpaid(self):
        rows = self.build_document("state", "scan", "APP", "unpaid")["rows"]
        return [row["key"] for row in rows]

    def rescale(self, *options):
        same = [word for name in ("both", "unpaid") for word in ("--record-key", f"{name}=same")]
        words = "rescale", "APP", f"{self.topics['clicks']}=6", *same
        return self.run(*words, *options, "--execute")


@pytest.fixture
def joining(tmp_path, kafka, unique):
    with apps_in_folder(tmp_path) as made:
        made.append(Joining(tmp_path, kafka, unique("joining")))
        yield made[0]


def test_joins_and_timers_are_rescaled_only_when_pending_state_cannot_emit(joining):
    moved, other = MOVES[:2]
    joining.send("clicks", moved, 1, 0)
    joining.send("orders", moved, 5, 0)
    joining.work()
    code, _, err = joining.rescale("--producers-stopped")
    assert (code, "unmatched records" in err, "grace= have passed" in err) == (4, True, True)

    joining.send("views", moved, 2, 0)
    joining.work()
    code, _, err = joining.rescale()
    assert (code, "both-alone would still hold unmatched records" in err) == (4, True), err
    assert "unpaid has wall-clock timers" in err
    assert joining.unpaid() == [moved]
    code, _, err = joining.rescale("--producers-stopped")
    assert code == 0, err

    # The other click has the offset that the first one had, and stays without a partner.
    joining.send("clicks", other, 3, 2)
    joining.send("orders", moved, 0, 2)
    joining.work()
    joining.send("views", moved, 4, 2)
    assert joining.program.run("w").wait() == 0, joining.program.tails()
    assert sorted(joining.told()) == sorted([[moved, 1, 2], [moved, 1, 4], [other, 3, None]])
    assert joining.unpaid() == []

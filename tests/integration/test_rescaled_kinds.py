"""Every kind of table gives the same results if its application gets more partitions half-way."""

from __future__ import annotations

import json

import pytest

from harness.commands.operated_app import AppWithWorkers, apps_in_folder
from harness.waiting import until
from onceflow.kafka.partitioner import partition_for

pytestmark = pytest.mark.kafka

KINDS = """
    import operator

    GRACE = 1000
    clicks, views = [
        app.topic(f"{app.conf.id}-{name}", key_type=str, value_type=int)
        for name in ("clicks", "views")
    ]
    told = app.topic(app.conf.id + "-told", value_serializer="json", partitions=1)
    seen = app.topic(app.conf.id + "-seen", value_serializer="json", partitions=1)

    def teller(name):
        async def tell(key, value):
            await told.send(value=[name, key, value])
        return tell

    minute = app.Table("minute", default=int, on_window_close=teller("minute"))
    minute = minute.tumbling(60, grace=GRACE)
    visits = app.Table("visits", default=int, on_window_close=teller("visits"))
    visits = visits.session(30, merge=operator.add, grace=GRACE)
    timers = app.Timers("timers", on_due=teller("timers"), grace=GRACE)
    spent = app.Table("spent", default=int).sliding(30, merge=operator.add, grace=GRACE)
    everywhere = app.GlobalTable("everywhere", default=int)
    history = app.Table("history", history=10 * GRACE).follow(views)

    @app.agent(clicks, after=[history])
    async def count(stream):
        async for event in stream.events():
            minute[event.key] += 1
            visits[event.key] += 1
            spent[event.key] += 1
            everywhere[event.key] += 1
            timers.set(event.key, event.timestamp + 50, event.value)
            before = history[event.key].at(event.timestamp)
            await seen.send(value=[event.key, event.value, spent[event.key].value(), before])

    final = onceflow.Output(told, emit="final")
    columns = app.windowed_aggregate("columns", onceflow.Windows(60, grace=GRACE), output=final)
    runs = app.windowed_aggregate("runs", onceflow.Sessions(30, grace=GRACE), output=final)

    @app.agent(views)
    async def add(stream):
        async for batch in stream.batches():
            columns.update(batch)
            runs.update(batch)
            for value in batch.values:
                await seen.send(value=["view", int(value)])

    @app.agent(app.join(clicks, views, within=(-20, 20), grace=GRACE))
    async def match(stream):
        async for key, pair in stream.items():
            await told.send(value=["pair", key, [int(each) for each in pair]])
"""
KEYS = [f"key-{number}" for number in range(30)]


class Kinds(AppWithWorkers):
    def __init__(self, folder, kafka, app_id):
        super().__init__(folder, kafka, app_id, KINDS, 2)
        self.topics = [self.topic(f"{app_id}-{name}", 2) for name in ("clicks", "views")]
        self.sent = 0

    def publish(self, begin_s, count):
        """Views before the clicks that look at them; all within the grace."""
        for name in reversed(self.topics):
            rows = [
                (key.encode(), b"%d" % (number + begin_s), partition_for(key.encode(), count), at)
                for number, key in enumerate(KEYS * 3)
                for at in [(begin_s + number * 2 + name.endswith("clicks")) * 1000]
            ]
            self.program.send(name, rows)
            self.sent += len(rows)

    def seen(self):
        return self.program.wait_values(f"{self.app_id}-seen", self.sent)

    def results(self):
        found = [json.loads(row[2]) for row in [*self.seen(), *self.told()]]
        return sorted(map(json.dumps, found))

    def has_read_all(self):
        """Whether nothing waits for it, not even what it sent to itself."""
        return json.loads(self.run("lag", "APP", "-o", "json")[1])["lag"] == 0

    def rescale(self, *options):
        self.build_document("rescale", "APP", f"{self.topics[0]}=6", *options, "--execute")

    def told(self):
        return self.program.read(f"{self.app_id}-told")


@pytest.fixture
def make(tmp_path, kafka, unique):
    with apps_in_folder(tmp_path) as made:
        yield lambda: made.append(Kinds(tmp_path, kafka, unique("kinds"))) or made[-1]


@pytest.mark.long
def test_every_kind_of_table_gives_the_same_results_across_a_rescale(make):
    still, growing = make(), make()
    for each in (still, growing):
        each.publish(100, 2)
        worker = each.program.start("w")
        each.seen()
        worker.stop()
    tables = ("minute", "visits", "timers", "spent", "everywhere", "history", "columns", "runs")
    same = [word for name in tables for word in ("--record-key", f"{name}=same")]
    growing.rescale("--producers-stopped", *same)
    growing.rescale("--undo", "--producers-stopped")
    worker = growing.program.start("w")
    until(growing.has_read_all, growing.program.tails)
    worker.stop()
    growing.rescale("--settle=0", *same)
    for each, count in ((still, 2), (growing, 6)):
        each.publish(300, count)
        assert each.program.run("w").wait() == 0, each.program.tails()
    assert growing.results() == still.results()

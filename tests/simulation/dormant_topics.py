"""Tenants with a topic each, of which some are dormant or new, for `test_dormant_topics`."""

from __future__ import annotations

import json
import time
import traceback
from collections import Counter

import onceflow
from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.simulation import Simulation

DAY_S = 86_400
WINDOW_S = 2
GRACE_S = 1
STALL_S = 30
"""For how long a dormant topic may hold back a result."""
SOON_S = 12


def _declare_send(_app, target, _number):
    async def forward(stream):
        async for event in stream.events():
            if event.key != "ignored":
                await target.send(key=event.key, value=event.value)

    return forward


def _declare_windows(app, target, number):
    async def emit_each(key, count):
        for _ in range(count):
            await target.send(key=key[0], value={"tenant": key[0]})

    seconds = app.Table(f"seconds{number}", default=int, on_window_close=emit_each)
    seconds = seconds.tumbling(1, grace=GRACE_S)

    async def collect(stream):
        async for event in stream.events():
            seconds[event.key] += 1

    return collect


def _declare_timers(app, target, number):
    async def emit(_, value):
        await target.send(key=value["tenant"], value=value)

    timers = app.Timers(f"later{number}", on_due=emit, grace=GRACE_S, per_partition=True)

    async def postpone(stream):
        async for event in stream.events():
            timers.set(str(event.value["id"]), at=event.timestamp + 1, value=event.value)

    return postpone


def _declare_table(app, source):
    """Without a table of its own, a pattern reads topics of any partition count directly."""
    seen = app.Table("seen", default=int)

    @app.agent(source, name="remember")
    async def remember(stream):
        async for event in stream.events():
            seen[event.key] += 1


class Billing:
    """Counts the records of each tenant per window.

    ``source`` says how the topics are declared, and ``route`` how their records reach the table.
    """

    def __init__(self, simulation, source, route, options):
        self.simulation = simulation
        self.kafka = simulation.kafka
        self.source = source
        self.route = route
        self.partitions = options.get("partitions", 1)
        self.workers = options.get("workers", 1)
        self.idle_after_s = options.get("idle_after")
        self.has_misfits = bool(options.get("misfits"))
        self.sent = Counter()
        self.topics = {}
        for topic in ("usage-big", "usage-small", "parsed", "extra", "invoices"):
            self.kafka.create_topic(topic, self.partitions)

    def _make_app(self):
        ignored = ["record_key_elsewhere", "table_key_split"]  # The scenarios choose partitions.
        app = onceflow.App(
            "billing",
            topic_partitions=self.partitions,
            web_enabled=False,
            ignore_diagnostics=[] if self.has_misfits else ignored,
        )
        invoices = app.topic("invoices", key_type=str, value_serializer="json")

        async def invoice(key, count):
            await invoices.send(key=key[0], value=count)

        async def invoice_and_remember(key, count):
            previous[key[0]] = count
            await invoice(key, count)

        async def count(stream):
            async for event in stream.events():
                counts[event.key] += 1

        async def count_with_previous(stream):
            async for event in stream.events():
                counts[event.key] += previous[event.key] >= 0

        uses_previous = self.route.endswith("previous")
        previous = app.Table("previous", default=int) if uses_previous else None
        on_close = invoice_and_remember if uses_previous else invoice
        counts = app.Table("counts", default=int, on_window_close=on_close)
        counts = counts.tumbling(WINDOW_S, grace=GRACE_S)
        order = {"order": "time"} if self.route.startswith("sorted") else {}
        for number, each in enumerate(self._declare_sources(app)):
            stream = self._declare_route(app, each, number)
            agent = count_with_previous if uses_previous else count
            app.agent(stream, name=f"count{number}", **order)(agent)
        return app

    def _declare_sources(self, app):
        options = {"key_type": str, "value_serializer": "json", "idle_after": self.idle_after_s}
        if self.source == "pattern":
            return [app.topic(pattern="usage-", **options)]
        if self.source == "mixed":
            return [app.topic("usage-big", **options), app.topic(pattern="usage-[^b]", **options)]
        if self.source == "list":
            return [app.topic("usage-big", "usage-small", **options)]
        return [app.topic("usage-big", **options), app.topic("usage-small", **options)]

    def _declare_route(self, app, source, number):
        if self.route in ("direct", "previous"):
            return source
        if self.has_misfits:
            _declare_table(app, source)
        if self.route in ("group_by", "sorted", "sorted_previous"):
            return app.group_by(source, "tenant", name=f"tenant{number}")
        return self._declare_first_stage(app, source, number)

    def _declare_first_stage(self, app, source, number):
        """Routes that end with "+" have a repartition before and after the stage."""
        route = self.route.removesuffix("+")
        target = app.topic(("parsed", "extra")[number], key_type=str, value_serializer="json")
        if route != self.route:
            source = app.group_by(source, "tenant", name=f"before{number}")
        declare = {"send": _declare_send, "windows": _declare_windows, "timers": _declare_timers}
        app.agent(source, name=f"first{number}")(declare[route](app, target, number))
        return target if route == self.route else app.group_by(target, "tenant", name="after")

    def start(self):
        for _ in range(self.workers):
            self.simulation.add_worker(self._make_app).start()

    def restart(self, down_s):
        workers = self.simulation.workers
        for each in workers:
            each.shut_down()
        assert self.simulation.wait_until(lambda: not any(each.process for each in workers), 60)
        self.simulation.sleep(down_s)
        for each in workers:
            each.start()

    def send(self, tenant, age_s=0, *, key=None, partition=0):
        key = key or tenant
        self.sent[key] += 1
        value = json.dumps({"tenant": key, "id": self.sent.total()}).encode()
        at_ms = round((time.time() - age_s) * 1000)
        topic = self.topics.get(tenant, f"usage-{tenant}")
        self.kafka.append(topic, key.encode(), value, partition=partition, timestamp_ms=at_ms)

    def stay_live(self, duration_s, tenants=("big",)):
        for _ in range(duration_s * 2):
            for each in tenants:
                self.send(each)
            self.simulation.sleep(0.5)

    def count_billed(self):
        billed = Counter()
        for each in self.kafka.records("invoices"):
            billed[each.key.decode().strip('"')] += int(each.value)
        return billed

    def expect_result_within(self, limit_s):
        key = f"probe{self.sent.total()}"
        self.send("big", key=key)
        for _ in range(WINDOW_S + GRACE_S + limit_s):
            self.stay_live(1)
            if self.count_billed()[key]:
                return
        raise AssertionError(f"A window is still open after {limit_s} s")

    def expect_all_billed(self, limit_s=STALL_S + SOON_S):
        self.simulation.wait_until(lambda: self.count_billed() == self.sent, limit_s)
        assert self.count_billed() == self.sent, (self.count_billed(), self.sent)


def empty(billing):
    """Results stay on time, and the first records of the small tenant count."""
    billing.start()
    billing.stay_live(5)
    billing.expect_result_within(STALL_S)
    billing.stay_live(10)
    billing.expect_result_within(SOON_S)
    billing.stay_live(3, ("big", "small"))
    billing.stay_live(10)
    billing.expect_result_within(SOON_S)
    billing.expect_all_billed()


def dormant(billing):
    billing.send("small", DAY_S)
    empty(billing)


def nothing_forwarded(billing):
    """The topic that the application writes for the small tenant stays empty."""
    billing.send("small", DAY_S, key="ignored")
    del billing.sent["ignored"]
    empty(billing)


def other_producer(billing):
    """Only the records that another producer writes to the target of a send are live."""
    billing.send("small", DAY_S)
    billing.topics["big"] = "extra"
    billing.start()
    billing.stay_live(5)
    billing.expect_result_within(STALL_S)


def restart(billing):
    billing.send("small", DAY_S)
    billing.start()
    billing.stay_live(30)
    billing.restart(600)
    billing.stay_live(5)
    billing.expect_result_within(STALL_S)
    billing.expect_all_billed()


def one_late_record(billing):
    """It is no evidence of a producer that is ten minutes behind."""
    billing.start()
    billing.stay_live(20)
    billing.send("small", 600)
    billing.expect_result_within(STALL_S)


def history(billing):
    """Without live input, no pause closes a window."""
    billing.send("small", 2 * DAY_S)
    billing.send("big", DAY_S)
    billing.start()
    billing.simulation.sleep(90)
    assert not billing.count_billed()


def load_beside_live_input(billing):
    """History arrives in portions, one partition after the other."""
    for partition in range(billing.partitions):
        billing.send("small", 2 * DAY_S, partition=partition)
    billing.start()
    for partition in range(billing.partitions):
        for portion in range(4):
            billing.stay_live(10)
            billing.send("small", DAY_S - 3600 * portion, partition=partition)
    billing.expect_result_within(STALL_S)
    billing.expect_all_billed()


def files_beside_live_input(billing):
    """The small tenant delivers the records of each minute at its end."""
    billing.start()
    billing.simulation.sleep(10)
    for _ in range(3):
        for age_s in range(59, 0, -10):
            billing.send("small", age_s)
        billing.stay_live(60)
    billing.stay_live(70)
    billing.expect_all_billed()


def new_topics(billing):
    billing.start()
    billing.stay_live(25)
    tenants = ["big"]
    for name in ("c", "d", "e"):
        billing.kafka.create_topic(f"usage-{name}", billing.partitions)
        tenants.append(name)
        billing.stay_live(7, tenants)
    billing.expect_result_within(STALL_S)
    billing.expect_all_billed()


def acl_follows(billing):
    billing.start()
    billing.stay_live(25)
    billing.kafka.create_topic("usage-c", billing.partitions)
    billing.kafka.set_read_acl("usage-c", is_granted=False)
    billing.stay_live(10, ("big", "c"))
    billing.kafka.set_read_acl("usage-c", is_granted=True)
    billing.expect_result_within(STALL_S)
    billing.expect_all_billed()


def deleted_beside_history(billing):
    """The repartition topic of a deleted topic holds nothing back, until another one needs it."""
    billing.kafka.delete_topic("usage-small")
    billing.send("big", DAY_S)
    billing.start()
    billing.simulation.sleep(5)
    for name, age_s in (("c", DAY_S), ("d", DAY_S - 1000)):
        billed = billing.count_billed()
        billing.kafka.create_topic(f"usage-{name}", 2)
        billing.send(name, age_s)
        billing.simulation.sleep(10)
        for later_s in (400, 500):  # A second stage needs a later result of the first.
            billing.send("big", age_s - later_s, key="later")
        billing.simulation.sleep(10)
        assert billing.count_billed() == billed
        billing.kafka.delete_topic(f"usage-{name}")
        billing.simulation.sleep(SOON_S)
        assert billing.count_billed()["big"] == billing.count_billed()[name] == 1


def deleted_beside_live_input(billing):
    """The pattern loses its only topic."""
    billing.start()
    billing.stay_live(5, ("big", "small"))
    billing.stay_live(3)
    billing.kafka.delete_topic("usage-small")
    billing.expect_result_within(STALL_S)
    billing.restart(5)
    billing.expect_result_within(STALL_S)
    billing.expect_all_billed()


def play(request: str) -> str:
    """Run "SCENARIO SOURCE ROUTE NAME=NUMBER ...", and return its failure and unexpected exits."""
    name, source, route, *words = request.split()
    options = {key: int(value) for key, value in (each.split("=") for each in words)}
    with temporary_run_directory() as directory:
        simulation = Simulation(0, directory)
        try:
            simulation.run(lambda: globals()[name](Billing(simulation, source, route, options)))
        except AssertionError:
            return traceback.format_exc(limit=-2) + " ".join(map(str, simulation.problems[:1]))
        return " ".join(map(str, simulation.problems))

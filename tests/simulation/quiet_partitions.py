"""Timers on topics with quiet partitions, for `test_quiet_partitions`."""

from __future__ import annotations

import time
import traceback

import onceflow
from onceflow.ids import Partition
from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.simulation import Simulation

LIVE, QUIET = 0, 1
TOPICS = "doors", "parsed", "alarms", "gates"
DAY_S = 86_400
SOON_S = 10


class Doors:
    """Each record sets a timer by its own time. Two workers share two partitions."""

    def __init__(self, simulation, route):
        self.simulation, self.kafka, self.route = simulation, simulation.kafka, route
        for topic in TOPICS:
            self.kafka.create_topic(topic, 2)
        self.sent, self.timeout_s = 0, 1
        self.idle_after_s, self.topics_with_timeout = None, TOPICS

    def _make_app(self, settings):
        app = onceflow.App("doors", topic_partitions=2, web_enabled=False, **settings)
        timeouts = dict.fromkeys(self.topics_with_timeout, self.idle_after_s)
        doors, parsed, alarms, gates = (
            app.topic(name, key_type=str, value_serializer="json", idle_after=timeouts.get(name))
            for name in TOPICS
        )

        async def alarm(_, number):
            await alarms.send(value=number)

        timers = app.Timers("open", on_due=alarm, grace=0, per_partition=self.route != "group_by")
        source = doors
        if self.route == "group_by":
            source = app.group_by(doors, str, name="number")
        elif self.route == "send":
            source = parsed

            @app.agent(doors)
            async def parse(stream):
                async for event in stream.events():
                    number = event.message.partition
                    await parsed.send(key=event.key, value=event.value, partition=number)

        async def watch(stream):
            async for event in stream.events():
                timers.set(event.key, at=event.timestamp + self.timeout_s, value=event.value)

        app.agent(source)(watch)
        if self.route == "two_topics":
            app.agent(app.group_by(gates, str, name="gate"), name="watch_gates")(watch)
        return app

    def start(self, workers=2, **settings):
        for _ in range(workers):
            self.simulation.add_worker(lambda: self._make_app(settings)).start()

    def restart(self, down_s):
        workers = self.simulation.workers
        for each in workers:
            each.shut_down()
        assert self.simulation.wait_until(lambda: not any(each.process for each in workers), 60)
        self.simulation.sleep(down_s)
        for each in workers:
            each.start()

    def send(self, partition, age_s=0):
        self.sent += 1
        data, at_ms = b"%d" % self.sent, round((time.time() - age_s) * 1000)
        self.kafka.append("doors", data, data, partition=partition, timestamp_ms=at_ms)
        return self.sent

    def stay_live(self, duration_s):
        for _ in range(duration_s):
            self.send(LIVE)
            self.simulation.sleep(1)

    def has_fired(self, number):
        return any(int(each.value) == number for each in self.kafka.records("alarms"))

    def is_on_time(self):
        number = self.send(LIVE)
        self.stay_live(SOON_S)
        return self.has_fired(number)


def silent_at_first_start(doors):
    old = doors.send(QUIET, 2 * DAY_S)
    doors.start()
    doors.stay_live(20)
    assert doors.is_on_time()
    assert doors.has_fired(old)


def silent_across_a_takeover(doors):
    silent_at_first_start(doors)
    doors.restart(600)
    doors.stay_live(20)
    assert doors.is_on_time()


def late_records(doors):
    doors.start()
    for age_s in (0, 600, 600, 600):
        doors.stay_live(10)
        doors.send(QUIET, age_s)
    doors.stay_live(10)
    assert doors.is_on_time()


def broker_outage(doors):
    """No record follows the outage, so no partition can follow another."""
    doors.timeout_s = 60
    doors.start()
    doors.simulation.sleep(10)
    doors.send(QUIET)
    doors.stay_live(10)
    doors.kafka.network.stop_broker()
    doors.simulation.sleep(10)
    last = doors.send(LIVE)
    doors.simulation.sleep(80)
    doors.kafka.network.start_broker()
    assert doors.simulation.wait_until(lambda: doors.has_fired(last), 20)


def pause_in_history(doors):
    """The timers wait, and the log says for which partition."""
    warnings = []
    doors.simulation.on_log.append(warnings.append)
    numbers = doors.send(QUIET, 2 * DAY_S), doors.send(LIVE, DAY_S)
    doors.start(workers=1)
    doors.simulation.sleep(190)
    assert not any(map(doors.has_fired, numbers))
    [fields] = [e.msg.keys for e in warnings if str(e.msg).startswith("watermark_behind")]
    assert (fields["table"], fields["topic"], fields["partition"]) == ("open", "doors", QUIET)


def short_timeout_of_an_empty_partition(doors):
    doors.idle_after_s = 2
    number = doors.send(LIVE, DAY_S)
    doors.start(workers=1)
    assert doors.simulation.wait_until(lambda: doors.has_fired(number), 30)


def long_timeout_of_an_empty_partition(doors):
    """Its first records may be older than those of the others."""
    doors.idle_after_s = 40
    doors.start(workers=1)
    doors.stay_live(20)
    assert not doors.has_fired(1)
    doors.stay_live(25)
    assert doors.is_on_time()


def timeout_of_over_an_hour(doors):
    doors.idle_after_s, doors.topics_with_timeout = 3700, ["doors"]
    doors.start(workers=1, commit_interval_ms=2000)
    doors.simulation.sleep(10)
    numbers = doors.send(LIVE), doors.send(QUIET)
    doors.simulation.sleep(3680)
    assert not any(map(doors.has_fired, numbers))
    doors.simulation.sleep(60)
    assert all(map(doors.has_fired, numbers))


def long_timeout_of_an_empty_sender(doors):
    """Another producer writes to the topic that the application sends to."""
    doors.idle_after_s, doors.topics_with_timeout = 40, ["doors"]
    doors.start(workers=1)
    doors.kafka.append("parsed", b"1", b"1", partition=LIVE)
    doors.simulation.sleep(30)
    assert not doors.has_fired(1)
    assert doors.simulation.wait_until(lambda: doors.has_fired(1), 20)


def expired_transaction_marker(doors):
    """Retention empties a partition whose records were all processed."""
    doors.kafka.has_transactional_input = True
    doors.start(workers=1)
    for restarts in (1, 0):
        number = doors.send(QUIET)
        doors.stay_live(15)
        assert doors.has_fired(number)
        for topic in TOPICS[:2]:
            for last in [e for e in doors.kafka.records(topic) if e.partition == QUIET][-1:]:
                doors.kafka.delete_records(Partition(topic, QUIET), last.offset + 2)
        if restarts:
            doors.restart(1)
    number = doors.send(QUIET)
    assert doors.simulation.wait_until(lambda: doors.has_fired(number), 30)


def restarts_within_the_timeout(doors):
    """The timeout starts again at each restart, and the log says what the timers wait for."""
    warnings, doors.idle_after_s = [], 900
    doors.simulation.on_log.append(warnings.append)
    number = doors.send(LIVE)
    doors.start(workers=1, commit_interval_ms=2000)
    for _ in range(4):
        doors.simulation.sleep(300)
        doors.restart(1)
    assert not doors.has_fired(number)
    assert any(str(each.msg).startswith("watermark_behind") for each in warnings)


def play(request: str) -> str:
    """Run "SCENARIO ROUTE", and return its failure and any unexpected exits."""
    name, route = request.split()
    with temporary_run_directory() as directory:
        simulation = Simulation(0, directory)
        try:
            simulation.run(lambda: globals()[name](Doors(simulation, route)))
        except AssertionError:
            return traceback.format_exc(limit=-1) + " ".join(map(str, simulation.problems[:1]))
        return " ".join(map(str, simulation.problems))

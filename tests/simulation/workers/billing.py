"""Runs programs with calendar windows, sessions that close on request, and topic patterns.

A run has rounds of input and faults, during which topics are created and deleted. No operator acts.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import count

from onceflow.kafka.partitioner import partition_for
from onceflow.observe.logs import StructuredLogMessage
from onceflow.simulation.faults import inject_faults
from onceflow.simulation.simulation import Simulation
from simulation.workers.billing_design import (
    APP_ID,
    SHORT_SCAN_S,
    Design,
    Event,
    Round,
    Step,
    draw_design,
)
from simulation.workers.billing_oracle import Oracle
from simulation.workers.billing_program import Failures, encode, make_app
from simulation.workers.capacities import override_capacities
from simulation.workers.rescales import RunFailedError
from simulation.workers.time_bound import MARGIN_S, failover_terms

NEW_TOPIC_S = 100
"""How long after the last fault a new topic must have been read."""

_SESSION_S = 2.0
_SCAN_INTERVAL = "engine.commit.pattern_watcher.SCAN_INTERVAL_S"
_FALSE_ALARMS = "window_bounds_kept", "window_bounds_conflict"
_FIRST_SENTINEL = 100


class Run:
    def __init__(self, simulation: Simulation, design: Design) -> None:
        self.simulation, self.design, self.kafka = simulation, design, simulation.kafka
        self.oracle = Oracle(simulation, design)
        self.inputs = list[str]()
        late = ["late"] if design.has_tables else []
        for name in ("log", *late, *(each.name for each in design.windows if each.is_aggregate)):
            self.kafka.create_topic(design.name_output(name), design.partitions)
        for topic in design.first_topics:
            self.create_topic(Step(0, "create", topic))
        self.excused = set[str]()
        """The diagnostics that a deletion under faults justifies."""
        self.ignored = list[str]()
        """Those that the operator has stated after an error."""
        make = partial(make_app, design, Failures(), self.ignored)
        simulation.is_expected_exit = lambda ended: any(e in str(ended.error) for e in self.ignored)
        for _ in range(design.workers):
            simulation.add_worker(make)
        self.kafka.network.session_s_max = _SESSION_S
        self.kafka.on_commit.append(self.oracle.add_commit)
        simulation.on_log.append(self.check_log)

    def check_log(self, record: logging.LogRecord) -> None:
        if isinstance(record.msg, StructuredLogMessage):
            event, text = record.msg.event.value, str(record.msg)
            if event == "pattern_records_lost":
                stated = [e for e in self.excused if all(part in text for part in e.split(":"))]
                self.ignored += stated
                if not stated:
                    self.simulation.report_problem(f"false alarm {event}", text)
            elif event in _FALSE_ALARMS:
                self.simulation.report_problem(f"false alarm {event}", text)

    def wait_for(self, kind: str, list_missing: Callable[[], object], bound_s: float) -> None:
        simulation = self.simulation
        if not simulation.wait_until(lambda: simulation.problems or not list_missing(), bound_s):
            simulation.report_problem(kind, f"missing after {bound_s:.0f} s: {list_missing()}")
        if simulation.problems:
            raise RunFailedError

    def create_topic(self, step: Step) -> None:
        is_misfit = step.action == "create misfit"
        partitions = self.design.partitions + is_misfit
        self.kafka.create_topic(step.topic, partitions, {"retention.ms": "-1"})
        if step.action == "create" or is_misfit:
            self.inputs.append(step.topic)
            self.oracle.add_topic(step.topic, partitions)
        else:
            self.append(step.topic, Event(-1, "nobody", self.oracle.newest_ms, "decoy"))

    def append(self, topic: str, event: Event, partition: int | None = None) -> int:
        key = f"order{event.number}" if self.design.has_group_by else event.customer
        value, at_ms = json.dumps(encode(event)).encode(), event.at_ms
        at = self.kafka.append(topic, key.encode(), value, timestamp_ms=at_ms, partition=partition)
        self.simulation.scheduler.trace("input", topic, at, *event)
        return at[0]

    def take_step(self, step: Step) -> None:
        if step.event:
            self.oracle.add_input(step.topic, self.append(step.topic, step.event), step.event)
            return
        self.simulation.scheduler.trace("topics", step.action, step.topic)
        self.simulation.scheduler.count_path(f"billing.{step.action.replace(' ', '_')}")
        if step.action == "delete":
            self.inputs.remove(step.topic)
            self.kafka.delete_topic(step.topic)
        else:
            self.create_topic(step)

    def list_unread(self) -> list:
        lagging = [each for each in self.inputs if self.kafka.lag(APP_ID, [each])]
        return [*lagging, *sorted(self.oracle.unread)]

    def play(self, round_: Round) -> None:
        simulation, start_s = self.simulation, self.simulation.scheduler.now
        faults = simulation.spawn(partial(inject_faults, simulation, round_.faults), "faults")
        for step in round_.steps:
            if step.action == "delete" and any(each.faults for each in self.design.rounds):
                self.excused.add(f"pattern_records_lost:{step.topic}")
            simulation.sleep(max(0, start_s + step.at_s - simulation.scheduler.now))
            self.take_step(step)
        faults.join()
        self.wait_for("topic not read in time", self.list_unread, NEW_TOPIC_S)

    def write_sentinels(self) -> None:
        """Advance each partition to the time at which the last window or session is due."""
        numbers, at_ms = count(_FIRST_SENTINEL), self.oracle.due_ms
        for topic in self.inputs:
            for number in range(partitions := self.kafka.topics()[topic]):
                keys = map("end{}".format, count())
                key = next(k for k in keys if partition_for(k.encode(), partitions) == number)
                event = Event(next(numbers), key, at_ms, "sentinel")
                self.oracle.add_input(topic, self.append(topic, event, number), event)

    def run(self) -> None:
        bound_s = MARGIN_S + sum(failover_terms(self.design.settings, _SESSION_S).values())
        for worker in self.simulation.workers:
            worker.start()
        self.wait_for("no start", lambda: not self.kafka.has_members(APP_ID), MARGIN_S)
        for each in self.design.rounds:
            self.play(each)
        self.write_sentinels()
        self.wait_for("no result", self.oracle.list_missing_results, bound_s)
        self.simulation.sleep(1)  # A duplicate would be in the next commits.


def billing(simulation: Simulation) -> None:
    design = draw_design(simulation.scheduler.get_random("billing"))
    simulation.scheduler.trace("design", str(design))
    is_shortened = design.has_pattern and not design.has("real scan interval")
    capacities = [(_SCAN_INTERVAL, SHORT_SCAN_S)] * is_shortened
    with override_capacities(capacities), suppress(RunFailedError):
        Run(simulation, design).run()
    simulation.problems[:] = [
        each._replace(detail=f"{each.detail}; in {design}") for each in simulation.problems[:1]
    ]

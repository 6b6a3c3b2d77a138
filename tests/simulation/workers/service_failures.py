"""Runs agents, most of them with no error options, through outages, among bad records.

The service answers a bad record with the same errors that all records get in an outage. Healthy
records keep arriving in partitions 0 and 1, so the agent always has other calls to make. Some of
them may use another service, which never fails.
"""

from __future__ import annotations

import asyncio
import json
from collections import Counter
from dataclasses import dataclass, field
from functools import partial
from random import Random

import onceflow
from onceflow.simulation.faults import Fault, FaultKind, inject_faults
from onceflow.simulation.simulation import Simulation
from simulation.workers.upgrader import SESSION_S

TIMEOUT_S = 2
GAP_S = 3
"""The mean time between two of those records."""
BAD_RECORD_S = 150
"""The time that one bad record may take while all other records call its service."""

STYLES = (
    *("plain", "plain after a write", "concurrent", "lists", "ahead", "ahead lists", "key order"),
    *("function sink", "function sink of timers", "callback", "callback after a write"),
)
BAD_RECORDS = "refused", "refused", "503", "500", "hang", "429", "too large", "400"
OUTAGES = "refused", "503", "529", "500", "500", "hang", "429", "retry after"
PATTERNS = "down", "down", "down", "flaky", "flapping", "quota", "creeping"
CREEP_S = 10
"""For so long, a creeping outage affects only one record, which other calls overtake."""


class StatusError(Exception):
    def __init__(self, status, message="", headers=None):
        super().__init__(f"{status} {message}")
        self.status_code, self.headers = status, headers


@dataclass(frozen=True)
class Outage:
    error: str
    pattern: str
    start_s: float
    lasts_s: float


@dataclass(frozen=True)
class Design:
    style: str
    partitions: int
    options: dict
    call_s: float
    outages: tuple[Outage, ...]
    bad: dict[int, str]
    faults: tuple[Fault, ...]
    cached: float
    """The share of the healthy records that need no call."""
    elsewhere: float
    """The share of the healthy records that call another service instead."""
    backlog: int
    arrivals_s: tuple[float, ...] = field(repr=False)


def draw_design(rng: Random) -> Design:
    style, partitions = rng.choice(STYLES), rng.choice((3, 4))
    options = rng.choice(({}, {}, {}, {"on_error": "dead_letter"}))
    slots = rng.choice((2, 4, 20))
    if style == "concurrent":
        options["concurrency"] = slots
    elif style.startswith("ahead"):
        options |= {"at_once": slots, "batch": 4 if style == "ahead lists" else None}
    elif style == "key order":
        options |= {"concurrency": slots, "in_order": "key"}
    if style.startswith(("ahead", "key order")):
        options |= {"call_timeout_s": TIMEOUT_S, "rate_limit": rng.choice((None, 2, 20))}
    bad_errors = BAD_RECORDS
    if style.startswith("callback"):  # An error that is no outage stops the worker.
        bad_errors = [each for each in bad_errors if each not in {"too large", "400"}]
    outages, end_s = [], 0.0
    for _ in range(rng.choice((1, 1, 2))):
        start_s = end_s + rng.choice((0, 0.3, 4, 20)) * rng.random()
        lasts_s = rng.choice((3, 20, 50, 110, 250, 400))
        outages.append(Outage(rng.choice(OUTAGES), rng.choice(PATTERNS), start_s, lasts_s))
        end_s = start_s + lasts_s
    backlog = rng.choice((4, 20))
    arrivals_s = (*[0.0] * backlog, *sorted(rng.uniform(0, end_s) for _ in range(6)))
    others = [n for n in range(len(arrivals_s)) if n % partitions > 1]
    bad = {n: rng.choice(bad_errors) for n in rng.sample(others, rng.choice((1, 1, 2)))}
    kinds = rng.choice(((), (), (FaultKind.KILL,), (FaultKind.STOP,), (FaultKind.ABORTABLE_ERROR,)))
    faults = tuple(Fault(each, rng.uniform(0, end_s), 0, 0.5, None) for each in kinds)
    call_s, cached = rng.choice((0.01, 0.1, 0.4)), rng.choice((0, 0, 0.4))
    shares = cached, rng.choice((0, 0, 0.5))
    return Design(
        style, partitions, options, call_s, (*outages,), bad, faults, *shares, backlog, arrivals_s
    )


class Service:
    def __init__(self, simulation: Simulation, design: Design) -> None:
        self._scheduler, self._design = simulation.scheduler, design
        self._rng = simulation.scheduler.get_random("service")
        self._token_s = 0.0
        self._first_victims: dict[Outage, int] = {}
        self.started_s: float | None = None

    def _is_down(self, outage: Outage, now_s: float, numbers: list[int]) -> bool:
        if not 0 <= now_s - outage.start_s < outage.lasts_s:
            return False
        if outage.pattern == "creeping" and now_s < outage.start_s + CREEP_S:
            return self._first_victims.setdefault(outage, numbers[0]) in numbers
        if outage.pattern == "quota" and now_s >= self._token_s:
            self._token_s = now_s + GAP_S / 2
            return False
        return {"flaky": self._rng.random() < 0.5, "flapping": now_s % 13 > 2}.get(
            outage.pattern, True
        )

    async def call(self, argument):
        design, numbers = self._design, argument if isinstance(argument, list) else [argument]
        self.started_s = self.started_s or self._scheduler.now
        bad = [design.bad[each] for each in numbers if each in design.bad]
        if not bad and all(Random(each).random() < design.cached for each in numbers):
            return argument
        if not bad and all(Random(f"{each}").random() < design.elsewhere for each in numbers):
            await asyncio.sleep(design.call_s)
            return argument
        await asyncio.sleep(design.call_s * self._rng.uniform(0.5, 1.5))
        now_s = self._scheduler.now - self.started_s
        errors = [each.error for each in design.outages if self._is_down(each, now_s, numbers)]
        errors = errors or bad
        self._scheduler.trace("call", numbers, errors)
        await asyncio.sleep(3600 if errors[:1] == ["hang"] else 0)  # One call site for both.
        match errors:
            case []:
                return argument
            case ["refused", *_]:
                raise ConnectionRefusedError
            case ["too large", *_]:
                raise StatusError(429, "Request too large on tokens per min")
            case ["retry after", *_]:
                raise StatusError(429, headers={"Retry-After": "7"})
        raise StatusError(int(errors[0]))


def make_app(design: Design, service: Service) -> onceflow.App:  # noqa: C901 - all styles
    app = onceflow.App(
        "calls",
        topic_partitions=design.partitions,
        record_timeout_s=TIMEOUT_S,
        commit_interval_ms=500,
        ignore_diagnostics=["record_key_elsewhere"],  # The design chooses the partitions.
    )
    source, out = app.topic("in", value_type=int), app.topic("out", value_type=int)

    async def receive(stream):
        async for value, _ in stream:
            await out.send(value=value)

    async def request(stream):
        async for value in stream:
            await out.send(value=await service.call(value))

    async def send_and_request(stream):
        async for value in stream:
            await send_and_call(value)

    async def request_lists(stream):
        async for values in stream.take(3, within=0.1):
            for value in await service.call(values):
                await out.send(value=value)

    async def push(value):
        await out.send(value=await service.call(value))

    async def send_and_call(value):
        await out.send(value=value)
        await service.call(value)

    async def pass_on(stream):
        async for value in stream:
            yield value

    async def set_timers(stream):
        async for event in stream.events():
            timers.set(event.key, at=event.timestamp, value=event.value)

    transient = onceflow.is_transient_error if "on_error" in design.options else None
    declare = partial(app.agent, source, transient=transient, **design.options)
    if design.style.startswith("ahead"):
        declare(ahead=service.call)(receive)
    elif design.style == "function sink":
        declare(sink=[push])(pass_on)
    elif design.style == "function sink of timers":
        timers = app.Timers("due", on_due=lambda _, value: [value], clock="wall", sink=[push])
        declare()(set_timers)
    elif design.style.startswith("callback"):
        on_due = push if design.style == "callback" else send_and_call
        timers = app.Timers("due", on_due=lambda _, value: on_due(value), clock="wall")
        declare()(set_timers)
    else:
        agents = {"plain after a write": send_and_request, "lists": request_lists}
        declare()(agents.get(design.style, request))
    return app


class Run:
    def __init__(self, simulation: Simulation, design: Design) -> None:
        self.simulation, self.design = simulation, design
        self.service = Service(simulation, design)
        self.results, self.dead = Counter(), Counter()
        self.written: set[int] = set()
        self.is_over = False

    def write(self, number: int, partition: int) -> None:
        self.written.add(number)
        self.simulation.kafka.append("in", b"%d" % number, b"%d" % number, partition=partition)

    def write_arrivals(self, numbers: range) -> None:
        start_s = self.simulation.scheduler.now
        for number in numbers:
            due_s = start_s + self.design.arrivals_s[number]
            self.simulation.sleep(max(0, due_s - self.simulation.scheduler.now))
            self.write(number, number % self.design.partitions)

    def write_healthy_records(self) -> None:
        rng, number = self.simulation.scheduler.get_random("healthy records"), 1000
        while not self.is_over:
            self.write(number := number + 1, number % 2)
            self.simulation.sleep(GAP_S * rng.uniform(0.5, 1.5))

    def check_commit(self, transaction) -> None:
        for each in transaction.records:
            if each.topic in {"out", "calls-dead-letter"}:
                is_result = each.topic == "out"
                is_timer = not is_result and self.design.style.startswith("callback")
                number = int(each.key.strip(b"\"b'")) if is_timer else json.loads(each.value)
                (self.results if is_result else self.dead)[number] += 1
                if self.results[number] + self.dead[number] > 1:
                    self.simulation.report_problem("duplicate", f"record {number}")
                if is_result == (number in self.design.bad):
                    kind = "result of a bad record" if is_result else "healthy record dead-lettered"
                    self.simulation.report_problem(kind, f"record {number}")

    def wait_for(self, kind: str, numbers: set[int], bound_s: float) -> None:
        simulation = self.simulation
        for _ in range(int(bound_s)):
            if simulation.problems or not (missing := numbers - {*+self.results, *+self.dead}):
                return
            simulation.sleep(1)
        simulation.report_problem(kind, f"missing after {bound_s} s: {sorted(missing)}")

    def run(self) -> None:
        simulation, design = self.simulation, self.design
        simulation.kafka.network.session_s_max = SESSION_S
        simulation.kafka.create_topic("in", design.partitions)
        simulation.kafka.create_topic("out", 1)
        simulation.kafka.on_commit.append(self.check_commit)
        self.write_arrivals(range(design.backlog))
        simulation.add_worker(partial(make_app, design, self.service)).start()
        simulation.wait_until(lambda: self.service.started_s, 60)
        later = range(design.backlog, len(design.arrivals_s))
        writers = [partial(self.write_arrivals, later), self.write_healthy_records]
        threads = [simulation.spawn(each, "producer") for each in writers]
        inject_faults(simulation, design.faults, [])
        end_s = self.service.started_s + design.outages[-1].start_s + design.outages[-1].lasts_s
        simulation.sleep(max(0, end_s - simulation.scheduler.now))
        threads[0].join()
        calling = (1 - design.cached) * (1 - design.elsewhere)
        self.wait_for("blocked", {*self.written}, 60 + BAD_RECORD_S * len(design.bad) / calling)
        self.is_over = True
        threads[1].join()
        self.wait_for("no progress", self.written, 60)


def service_failures(simulation: Simulation) -> None:
    design = draw_design(simulation.scheduler.get_random("service failures"))
    simulation.scheduler.trace("design", str(design))
    Run(simulation, design).run()
    simulation.problems[:] = [
        each._replace(detail=f"{each.detail}; in {design}") for each in simulation.problems[:1]
    ]

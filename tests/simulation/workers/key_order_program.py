"""Builds the program of a design for `key_order`, and the service that its agents call.

Each agent appends its record to table entries, and sends what it has read to the topic ``out``.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass

import faust

import onceflow
from onceflow.simulation.scheduler import Scheduler, SimulatedProcess
from onceflow.simulation.sinks import SimulatedDatabase
from simulation.workers.key_order_design import CALL_TIMEOUT_S, FIRST, RETRIES, Design, Ticket

APP_ID = "support"
_FOREVER_S = 1000


@dataclass
class Call:
    agent: str
    ticket: Ticket
    history: list[str]
    idempotency_key: str
    process: SimulatedProcess
    start_s: float
    trouble: str
    is_running: bool = True

    def __str__(self) -> str:
        return f"{self.agent}:{self.ticket.number} at {self.start_s:.3f} on {self.process.name}"


class Service:
    """Records the calls of all workers. A slow call lasts for as long as ``is_slow`` is set."""

    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler, self.calls, self.is_slow = scheduler, list[Call](), True
        self.running_max = 0
        """The most calls that one agent of one process has made at a time."""

    async def call(self, agent: str, ticket: Ticket, history: list[str]) -> bool:
        """Take the ticket's time, and return whether the agent is to fail."""
        earlier = [each for each in self.calls if each.agent == agent]
        trouble = ticket.trouble if agent == FIRST else ""
        if not any(each.ticket == ticket for each in earlier):
            trouble = trouble.removesuffix(" once")
        process, key = self._scheduler.current, faust.current_event().idempotency_key()
        call = Call(agent, ticket, history, key, process, self._scheduler.now, trouble)
        self.calls.append(call)
        running = 1 + sum(each.is_running and each.process is process for each in earlier)
        self.running_max = max(self.running_max, running)
        self._scheduler.trace("call", agent, ticket.number, history, trouble)
        try:
            while trouble == "slow" and self.is_slow:  # noqa: ASYNC110 - set by another process
                await asyncio.sleep(0.2)
            if call_s := _FOREVER_S if trouble == "hangs" else ticket.call_s:
                await asyncio.sleep(call_s if agent == FIRST else call_s / 2)
        finally:
            call.is_running = False
            self._scheduler.trace("call ended", agent, ticket.number)
        return trouble == "fails"


def make_app(design: Design, service: Service, database: SimulatedDatabase, **settings):
    app = onceflow.App(APP_ID, topic_partitions=design.partitions, **design.settings, **settings)
    per_partition = design.has("null keys") or design.scanning is not None
    tables = {"history": app.Table("history", default=list, per_partition=per_partition)}
    if design.has("totals after", "totals across"):
        tables["totals"] = app.Table("totals", default=int, per_partition=True)
    for name, topic in design.topics.items():
        uses, options = dict(tables), {}
        if design.is_ordered(name):
            options = {"concurrency": design.concurrency, "in_order": "key"}
        if name == FIRST:
            sinks = [database.sink(each) for each in ("two_phase", "outbox") if design.has(each)]
            options |= {
                "sink": sinks + ([_topic(app, "yields")] if design.has("topic sink") else []),
                "on_error": design.on_error,
                "retries_max": RETRIES,
                "transient": (),  # The oracle counts the retries after timeouts too.
                "retry_backoff_ms": 10,
                "call_timeout_s": CALL_TIMEOUT_S if design.has("timeouts") else _FOREVER_S,
            }
            if design.has("prices"):
                uses["prices"] = app.Table("prices").follow(_topic(app, "prices"))
            if design.has("window", "closing window"):
                uses["answers"] = _declare_window(app)
        body = _make_body(design, name, service, _topic(app, "out"), **uses)
        app.agent(_topic(app, topic), name=name, **options)(_make_loop(body, options.get("sink")))
    return app


def _topic(app: onceflow.App, name: str):
    return app.topic(name, key_type=str, value_serializer="json")


def _make_loop(body, sinks: list | None):
    async def send(stream):
        async for key, fields in stream.items():
            await body(Ticket(*fields)._replace(key=key))

    async def send_and_yield(stream):
        async for fields in stream:
            await body(ticket := Ticket(*fields))
            yield {"number": ticket.number, "trouble": ticket.trouble}

    return send_and_yield if sinks else send


def _make_body(design, name, service, out, *, history, totals=None, prices=None, answers=None):
    async def process(ticket: Ticket) -> None:
        entry, mark = history[ticket.entry], f"{name}:{ticket.number}"
        seen = {"history": list(entry)}
        if design.has("totals across"):
            seen["totals"] = totals[ticket.label]
        if prices is not None:
            seen["price"] = prices.get(ticket.key, -1) if ticket.key else -1
        if answers is not None:
            await answers.send(key=ticket.label, value=ticket.number)
        if design.has("in place"):
            entry.append(mark)
        makes_call = name == FIRST or not design.has("plain second")
        fails = makes_call and await service.call(name, ticket, seen["history"])
        if ticket.number == design.scanning and name == FIRST:
            len(history)
        if ticket.deletes:
            history.pop(ticket.entry, None)
        else:
            history[ticket.entry] = entry if design.has("in place") else [*entry, mark]
        if totals is not None:
            totals[ticket.label] = seen.setdefault("totals", totals[ticket.label]) + 1
        seen["written"] = history.get(ticket.entry) if ticket.entry in history else None
        await out.send(value=[name, ticket.number, seen])
        if fails:
            raise OSError(mark)

    return process


def _declare_window(app: onceflow.App):
    """Declare an agent that counts the records of a topic in windows, and return that topic."""
    answers, closed = _topic(app, "answers"), _topic(app, "closed")

    async def close(_, count: int) -> None:
        await closed.send(value=count)

    table = app.Table("counts", default=int, on_window_close=close, late=_topic(app, "late"))
    counts = table.tumbling(1, grace=0.05)

    @app.agent(answers, name="count")
    async def count(stream):
        async for event in stream.events():
            counts[event.key] += 1

    return answers

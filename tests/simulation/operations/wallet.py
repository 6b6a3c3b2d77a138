"""The wallet application, which books payments and reports each new balance."""

from __future__ import annotations

import asyncio
import re
from dataclasses import dataclass
from math import inf

import onceflow
from onceflow.errors import ParticipantUnavailable
from onceflow.simulation.scheduler import Scheduler
from onceflow.simulation.sinks import SimulatedDatabase
from simulation.advice.shop import CONFIG, topic
from simulation.operations.coordinator import ADDRESS
from simulation.operations.design import Design

INPUT, OUTPUT, TABLE = "payments", "entries", "balances"


@dataclass(frozen=True)
class Code:
    """What the operator changes between two deployments.

    Attributes:
        newest_format: Payments of a later format are dead-lettered. Raising it is the bug fix.
        skipped_copies: The filter that ``--sent-back-skipped`` confirms: a pattern for the header
            of the replayed records that the agent skips.
    """

    partitions: int
    version: int = 1
    upgrade_from: str | None = None
    newest_format: int = 0
    skipped_copies: str = ""

    @property
    def app_id(self) -> str:
        return "wallet" if self.version == 1 else f"wallet-v{self.version}"


class Database(SimulatedDatabase):
    """A database whose table can be locked. Unlike in a full outage, workers can still start."""

    is_locked = False

    def call(self, request):
        if self.is_locked and request.rows:
            raise ParticipantUnavailable(f"the table in database {self.name} is locked")
        return super().call(request)


class Surroundings:
    """The systems besides Kafka that the application needs.

    Attributes:
        databases: The database of each sink, by the sink's name, which is also its delivery.
        blocked_from: The service does not respond for the payments from this number on.
    """

    def __init__(self, design: Design, scheduler: Scheduler) -> None:
        sinks = {"outbox": design.has_outbox, "two_phase": design.has_two_phase}
        self.databases = {name: Database(scheduler, name) for name in sinks if sinks[name]}
        self.blocked_from = inf
        self._scheduler, self._ended_s = scheduler, -inf

    @property
    def may_report_outage(self) -> bool:
        """Whether there is an outage, or its last errors may still be on their way."""
        return self.has_outage or self._scheduler.now < self._ended_s + 0.5

    @property
    def has_outage(self) -> bool:
        return self.blocked_from < inf or any(e.is_locked for e in self.databases.values())

    def end_outages(self) -> None:
        if self.has_outage:
            self._ended_s = self._scheduler.now
        self.blocked_from = inf
        for database in self.databases.values():
            database.is_locked = False

    async def screen(self, payment: dict, *, can_wait: bool) -> None:
        """Call the service. Only an agent in key order can wait outside its transaction."""
        while payment["number"] >= self.blocked_from:
            if not can_wait:
                raise ConnectionError("the screening service is down")
            await asyncio.sleep(0.5)


def make_app(design: Design, code: Code, surroundings: Surroundings, **settings) -> onceflow.App:
    upgrade = "after" if design.has_rebuilds else "upgrade_from"
    app = onceflow.App(
        "wallet",
        version=code.version,
        broker=f"onceflow://{CONFIG.bootstrap_servers}",
        topic_partitions=code.partitions,
        strict=design.is_strict,
        drain_timeout_s=0.2,
        **({upgrade: code.upgrade_from} if code.upgrade_from else {}),
        **({"coordinator": ADDRESS} if design.has_two_phase else {}),
        **settings,
    )
    payments, entries = topic(app, INPUT), topic(app, OUTPUT)
    balances = app.Table(TABLE, default=int)
    if design.has_group_by:
        payments = app.group_by(payments, lambda payment: payment["account"], name="account")
    order = {"concurrency": 50, "in_order": "key", "call_timeout_s": 3600}

    @app.agent(
        payments,
        name="book",
        sink=[database.sink(name) for name, database in surroundings.databases.items()],
        on_error="dead_letter",
        transient=ConnectionError,
        retry_backoff_ms=500,
        **(order if design.has_key_order else {}),
    )
    async def book(stream):
        async for event in stream.events():
            payment = event.value
            replay_of = event.headers.get("onceflow-replay-of", b"").decode()
            if replay_of and re.fullmatch(code.skipped_copies, replay_of):
                continue
            if payment["format"] > code.newest_format:
                raise ValueError("unknown format")
            await surroundings.screen(payment, can_wait=design.has_key_order)
            account = payment["account"]
            balances[account] += payment["cents"]
            entry = {"number": payment["number"], "balance": balances[account]}
            await entries.send(key=account, value=entry)
            yield entry

    return app

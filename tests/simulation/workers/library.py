"""The functions and classes that generated programs call."""

from __future__ import annotations

import asyncio
import hashlib
import json
import time
from collections import Counter
from collections.abc import Iterable
from typing import Any, NamedTuple

import pyarrow as pa
from pydantic import BaseModel, Field

from simulation.workers.model import ALWAYS, Agent, Error, Failure, Plan

SENTINEL = "end"
"""The id of the records that end each partition, and the prefix of their keys."""

SCHEMA = pa.schema(
    {
        "id": pa.string(),
        "key": pa.string(),
        "group": pa.string(),
        "time_ms": pa.int64(),
    }
)
SLEEPS_S = (0, 0, 0.001, 0.005, 0.07, 0.2)
TIMEOUTS_S = (0.003, 0.02, 0.06, 0.1, 0.2)
DEADLINE_DELAYS_S = (None, None, -20, 0, 1, 4, 4, 9, 30)
"""How far ahead of its record a deadline is set. None cancels the deadline."""
TTL_ACTIONS = ("append", "append", "append", "append", "read", "read", "delete")
FOREVER_S = 10_000
OVERSIZED_TEXT = "x" * 1_000_000


def weight(text: str) -> int:
    """Return a positive 32-bit hash, so that a sum of weights identifies its terms."""
    return int.from_bytes(hashlib.blake2b(text.encode(), digest_size=4).digest()) + 1


class Tags(BaseModel):
    tags: list[str] = Field(default_factory=list)


class Entry(BaseModel):
    """A table value whose JSON shows its tags only as long as its hidden state is restored."""

    nested: Tags = Field(default_factory=Tags)
    hidden: tuple[str, ...] = Field((), exclude=True)

    def add(self, tag: str) -> None:
        self.hidden += (tag,)
        self.nested.tags = [*self.hidden]


class Item(NamedTuple):
    """A record, or a pair of a join, as one agent receives it.

    Attributes:
        id: the id of the record, or the ids of the pair with a "+" between them.
    """

    agent: str
    id: str
    key: str
    time_ms: int

    @property
    def tag(self) -> str:
        """The text that identifies the effects of this agent for this record."""
        return f"{self.agent}:{self.id}"

    @property
    def weight(self) -> int:
        return weight(self.tag)

    @property
    def delay_s(self) -> int | None:
        return DEADLINE_DELAYS_S[self.weight % len(DEADLINE_DELAYS_S)]

    @property
    def ttl_action(self) -> str:
        return TTL_ACTIONS[self.weight % len(TTL_ACTIONS)]


def id_of(value: Any) -> str:
    """Return the id of a record's value or of a pair."""
    return "+".join(side["id"] for side in _sides(value))


def items(agent: str, key_field: str, values: Iterable[Any]) -> list[Item]:
    """Return the items for the values that an agent has received, without sentinels."""
    return [
        Item(agent, id_of(value), last[key_field], last["time_ms"])
        for value in values
        if (last := _sides(value)[-1])["id"] != SENTINEL
    ]


def _sides(value: Any) -> list[dict[str, Any]]:
    return [value] if isinstance(value, dict) else [side for side in value if side]


def values_in(batch: Any) -> list[dict[str, Any]]:
    """Return the values of a batch, decoded as columns."""
    return batch.to_arrow(SCHEMA).to_pylist()


def pairs_in(batch: Any) -> list[list[Any]]:
    """Return the pairs in a batch of a join."""
    pairs = zip(*[side.values for side in batch.sides()], strict=True)
    return [[side and json.loads(side) for side in pair] for pair in pairs]


def passes_filter(item_id: str) -> bool:
    return weight(item_id) % 4 != 0


def is_rejected_by_outbox(plan: Plan, tag: str) -> bool:
    return plan.rejects_outbox_rows and weight(f"outbox {tag}") % 5 == 0


def call_hangs(tag: str) -> bool:
    return weight(tag) % 5 == 0


def failure_of(agent: Agent, item_id: str) -> Failure | None:
    """Return how an agent fails on an item. A pair fails like its first record."""
    record = item_id.partition("+")[0]
    return next((each for each in agent.failures if each.record == record), None)


def is_failing_callback(name: str, share: float) -> bool:
    return weight(f"callback {name}") < share * 2**32


def oversized_timer_share(plan: Plan) -> float:
    """Return the share of the timers that are dead-lettered because they send too much."""
    has_default_policy = "on_error" not in plan.settings
    return plan.callback_failure_share if has_default_policy and not plan.operations else 0


def is_oversized_timer(share: float, tag: str) -> bool:
    return is_failing_callback(f"oversized {tag}", share)


class Service:
    """The outside world of a program, which is slow and fails as the plan says.

    It outlives the workers. It holds no reference to the simulation, because the engine follows an
    agent's references to find the tables that the agent may use.
    """

    def __init__(self, plan: Plan) -> None:
        self._seed = plan.seed
        self._oversized_share = oversized_timer_share(plan)
        self._sleep_share = plan.sleep_share
        self._callback_s = plan.callback_s
        self._callback_failure_share = plan.callback_failure_share
        self._skips_failed_callbacks = plan.skips_failed_callbacks
        self._agents = {agent.name: agent for agent in plan.all_agents}
        self._calls: Counter[str] = Counter()
        self.events: Counter[str] = Counter()
        """How often each kind of failure has occurred."""
        self.received: Counter[int] = Counter()
        """How often the agents of each version have received records."""

    def receive(self, version: int) -> None:
        self.received[version] += 1

    def swallow(self, error: Exception) -> None:
        self.events[f"swallowed.{type(error).__name__}"] += 1

    def wrap(self, error: Exception) -> Exception:
        self.events[f"wrapped.{type(error).__name__}"] += 1
        return RuntimeError(f"a step has failed: {error}")

    async def sleep(self, name: str) -> None:
        """Suspend for a while, or not at all. Each call with the same name draws again."""
        if self._draw(f"sleep {name}") < self._sleep_share:
            await asyncio.sleep(self._choose(f"duration {name}", SLEEPS_S))

    async def attempt(self, item: Item, place: str) -> None:
        """Fail if the plan has a failure for the item at this place."""
        agent = self._agents[item.agent]
        failure = failure_of(agent, item.id)
        if failure is None or failure_place(agent, failure) != place:
            return
        is_raised_elsewhere = failure.error in (Error.REJECTED_ROW, Error.OVERSIZED)
        if is_raised_elsewhere or self._count(item.tag) > failure.times:
            return
        self.events[failure.error] += 1
        if failure.error is Error.VALUE_ERROR:
            raise ValueError(item.tag)
        if failure.error is Error.OS_ERROR:
            raise OSError(item.tag)
        async with asyncio.timeout(None if failure.error is Error.HANG else self.timeout_s(item)):
            await asyncio.sleep(FOREVER_S)

    def oversized_text(self, item: Item, place: str) -> str:
        """Return a text that is too large for Kafka if the plan has one at this place, or ""."""
        agent = self._agents[item.agent]
        failure = failure_of(agent, item.id)
        if failure is None or failure.error is not Error.OVERSIZED:
            return ""
        if failure_place(agent, failure) != place:
            return ""
        self.events[failure.error] += 1
        return OVERSIZED_TEXT

    def timer_padding(self, tag: str) -> str:
        """Return what a timer's callback sends in addition, which is too much or nothing."""
        return OVERSIZED_TEXT if is_oversized_timer(self._oversized_share, tag) else ""

    async def unreliable_call(self, item: Item) -> None:
        """Return immediately, or never for one item in five."""
        if call_hangs(item.tag):
            self.events["fallback"] += 1
            await asyncio.sleep(FOREVER_S)

    def timeout_s(self, item: Item) -> float:
        return self._choose(f"timeout {item.tag}", TIMEOUTS_S)

    def row(self, item: Item) -> dict[str, Any]:
        failure = failure_of(self._agents[item.agent], item.id)
        is_rejected = failure is not None and failure.error is Error.REJECTED_ROW
        return {"tag": item.tag, "is_rejected": int(is_rejected)}

    async def finish_callback(self, name: str) -> None:
        """End a window callback: compute, perhaps suspend, and perhaps fail once."""
        await self._finish(name, 0 if self._skips_failed_callbacks else 1)

    async def finish_timer(self, name: str) -> None:
        """End a timer callback, which fails permanently if the application skips such callbacks."""
        await self._finish(name, ALWAYS if self._skips_failed_callbacks else 1)

    async def _finish(self, name: str, failures: int) -> None:
        if self._callback_s:
            time.sleep(self._callback_s)  # noqa: ASYNC251 - computing blocks the event loop
        if self._draw(f"suspend {name}") < self._sleep_share / 4:
            await asyncio.sleep(0.003)
        is_failing = is_failing_callback(name, self._callback_failure_share)
        if is_failing and self._count(f"callback {name}") <= failures:
            self.events["callback_failure"] += 1
            raise OSError(name)

    def _count(self, name: str) -> int:
        self._calls[name] += 1
        return self._calls[name]

    def _draw(self, name: str) -> float:
        return (weight(f"{self._seed} {name} {self._count(name)}") - 1) / 2**32

    def _choose(self, name: str, choices: tuple[float, ...]) -> float:
        return choices[int(self._draw(name) * len(choices))]


def failure_place(agent: Agent, failure: Failure) -> str:
    """Return the step before which a failure occurs, "ahead" or "end"."""
    is_in_call = failure.before == "ahead" and agent.style.startswith("ahead")
    is_in_call &= failure.error is not Error.OVERSIZED  # An async call may not write or send.
    return failure.before if is_in_call or failure.before in agent.steps else "end"

"""Runs an application on what it read at a moment of its past, with the tables of then.

The real engine runs in this process, on a log that has the recorded records (`past_log`), so that a
debugger works and nothing outside changes. Commit epochs end where they ended then, and event time
is as far as it was, so that the same records are late and the same windows close.

Topics between agents have the records of then as well, so that each task is replayed exactly. Only
a *whole* replay fills them anew: a changed program may send others. Records that were given up then
are left out.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, closing
from dataclasses import dataclass
from itertools import chain, groupby
from operator import attrgetter
from pathlib import Path
from types import TracebackType
from typing import Any, Final, NamedTuple, Self

from onceflow.decisions.replay_checkpoints import Start, Step, start_at, unrecorded, way
from onceflow.engine.execution.external_call_guard import opaque_drivers
from onceflow.engine.runtime.runtime import runtime_of
from onceflow.engine.runtime.topology_description import TopicRole, topology_of
from onceflow.engine.serde.schema_codec import json_for_schemas
from onceflow.engine.tables.row_layouts import forms_of_key, plain
from onceflow.errors import ConfigError, OnceflowError
from onceflow.ids import Partition, TaskId
from onceflow.kafka.admin import Admin
from onceflow.kafka.changelog_reader import read_to_end
from onceflow.kafka.partitioner import partition_for
from onceflow.kafka.records import Run
from onceflow.observe.health import TaskState
from onceflow.operate.dlq.dead_letters import letters_of
from onceflow.operate.records.trial_run import Failed, Sent, result_of
from onceflow.operate.replay.log_view import PastLog, Recorded, part_of
from onceflow.operate.replay.state_history import Past
from onceflow.safe_text import moment
from onceflow.settings import SilentCalls
from onceflow.testing import TopologyDriver

_SETTLE_S: Final = 86_400.0
"""Somebody may stand in a debugger for as long."""

_STALL_LOOK_S: Final = 0.25
"""The interval of the check for stalled agents."""

_CLOCKS_MS: Final = 60_000
"""By so much may the clocks of machines differ."""


class Taken(NamedTuple):
    """A record that was processed."""

    topic: str
    partition: int
    offset: int
    key: Any
    value: Any
    timestamp_ms: int


Result = Taken | Sent | Failed


@dataclass(frozen=True, slots=True)
class Wish:
    """What is replayed.

    Attributes:
        from_ms, until_ms: the time of the commits whose records are wanted.
        key: only its partitions are replayed, and only what belongs to it is shown.
        is_whole: whether topics between agents are filled anew.
        is_reversed: whether of several topics the last one comes first.
        with_calls: whether agents may call services.
    """

    from_ms: int
    until_ms: int
    key: str | None = None
    is_whole: bool = False
    is_reversed: bool = False
    with_calls: bool = False


class _PastDriver(TopologyDriver):
    """Runs the application on its past."""

    def __init__(self, app: Any, directory: Path, log: PastLog) -> None:
        super().__init__(app, directory, settle_s=_SETTLE_S)
        self._log = self._past = log
        self._error: ConfigError | None = None

    def end_with(self, error: ConfigError) -> None:
        """Make the present call and all later ones raise an error; nothing more is committed."""
        self._error = self._error or error
        self._left(error, error.exit_code)

    def _check(self) -> None:
        if self._error is not None:
            raise self._error
        super()._check()

    async def watch_for_stall(self, bound_s: float) -> None:
        """End the replay if agents wait for longer than a worker would allow, and tasks are off.

        It counts its checks, because time also passes while a debugger has stopped the process.
        """
        runtime, checks, before = self._runtime, 0, None
        while checks * _STALL_LOOK_S < bound_s or not runtime.background.skipped:
            await asyncio.sleep(_STALL_LOOK_S)
            progress = self._places(), runtime.inbox.machine.commit_epoch
            checks = checks + 1 if progress == before and self._waits_for_application() else 0
            before = progress
        self.end_with(
            ConfigError(
                f"The replay made no progress for {bound_s:g} s. An agent may be waiting for one "
                "of these tasks, which do not run in a replay or an audit: "
                f"{', '.join(runtime.background.skipped)}. Nothing was changed. Move the "
                "initialization that agents need into the agent, before its loop, or into "
                "on_start() of a service. See app/docs/replay.md."
            )
        )

    def _waits_for_application(self) -> bool:
        """Return whether work is left that waits for no restore, ``take()`` or ``ahead=``."""
        runtime = self._runtime
        return (
            runtime.context.health.tasks_by_state().keys() == {TaskState.RUNNING}
            and not runtime.inflow.calls.are_busy
            and not any(cursor.collected for cursor in runtime.gate.cursors)
            and (not runtime.inbox.is_open or bool(self._behind(self._processed_to())))
        )

    async def process(self, runs: Sequence[Run]) -> None:
        """Process records as a part of the open epoch."""
        self._past.arrive(runs)
        await self._process()

    async def commit(self) -> None:
        """End the epoch, and process what follows from it."""
        await self._end_epoch()
        if not self._is_settled():
            await self.settle()


class Replay:
    """A replay of one application; an asynchronous context manager.

    Fields:
        start: where it begins.
        log: has the rows that it changed.
    """

    def __init__(self, app: Any, directory: Path, past: Past, wish: Wish) -> None:
        past.check(wish.from_ms)
        runtime = runtime_of(app)
        self._app, self._wish, self._past = app, wish, past
        self._forms = frozenset[bytes]() if wish.key is None else {*forms_of_key(wish.key)}
        self._config = runtime.clients.config
        self._sources = {
            str(each.changelog_topic_name): each for each in runtime.state_registry.sources()
        }
        self.log = PastLog(self._config, {n: each.layout for n, each in self._sources.items()})
        self.start = self._limited(start_at(past.notes, wish.from_ms))
        self._driver = _PastDriver(app, directory, self.log)
        self._life = AsyncExitStack()
        self._reached: dict[TaskId, Mapping[frozenset[str], int]] = dict(self.start.reached)
        clocks = chain.from_iterable(note.reached.values() for note in past.notes)
        self._feeds = frozenset(chain.from_iterable(clocks))
        self._recorded: Recorded

    def _limited(self, start: Start) -> Start:
        """Leave out the partitions that cannot have the key."""
        if not self._forms:
            return start
        counts = {name: n for note in self._past.notes for name, (_, n) in note.topics.items()}

        def has_key(partition: Partition) -> bool:
            numbers = {partition_for(each, counts[partition.topic]) for each in self._forms}
            return partition.number in numbers

        offsets = {p: at for p, at in start.offsets.items() if has_key(p)}
        tasks = {(counts[p.topic], p.number) for p in offsets}
        tables = {
            p: at
            for p, at in start.tables.items()
            if (self._sources[p.topic].partition_count, p.number) in tasks
        }
        reached = {t: at for t, at in start.reached.items() if t in tasks}
        return start._replace(offsets=offsets, tables=tables, reached=reached)

    async def __aenter__(self) -> Self:
        """Start the application with the tables of then."""
        runtime = runtime_of(self._app)
        remade = self._remade() if self._wish.is_whole else frozenset[str]()
        await self._make_topics(remade)
        stall_s = runtime.context.settings.record_bound_s
        calls = SilentCalls.ALLOW if self._wish.with_calls else SilentCalls.REFUSE
        runtime.context.settings = runtime.context.settings.model_copy(
            update={"retries_max": 0, "record_bound_s": _SETTLE_S, "silent_calls": calls}
        )
        runtime.call_guard.is_replay, runtime.call_guard.stop = True, self._driver.end_with
        runtime.context.succession.left_out = await asyncio.to_thread(self._given_up)
        runtime.tasks.clocks.recorded = self._reached_ms
        self.log.ahead_ms = self._wish.from_ms
        recorded = {p: at for p, at in self.start.offsets.items() if p.topic not in remade}
        self._recorded = await asyncio.to_thread(Recorded, self._config, recorded)
        self._life.callback(self._recorded.close)
        self._life.enter_context(json_for_schemas())
        self._life.enter_context(runtime.background.disabled())
        self._life.callback(asyncio.ensure_future(self._driver.watch_for_stall(stall_s)).cancel)
        try:
            await self._life.enter_async_context(self._driver)
        except OnceflowError:
            await self._life.aclose()
            raise
        return self

    async def __aexit__(
        self,
        error_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await self._life.__aexit__(error_type, error, traceback)

    def _remade(self) -> frozenset[str]:
        """Return the topics that the application fills itself."""
        between = {TopicRole.REPARTITION, TopicRole.OUTPUT}
        return frozenset(
            each.name
            for each in topology_of(runtime_of(self._app)).topics
            if between & {*each.roles} and TopicRole.SOURCE in each.roles
        ) | frozenset(runtime_of(self._app).context.repartition_topics)

    async def _make_topics(self, remade: frozenset[str]) -> None:
        """Let the log have the topics of the application, as they are in Kafka."""
        wanted = {name for note in self._past.notes for name in note.topics} | {*self._sources}
        with closing(Admin(self._config)) as admin:
            found = await admin.topics(wanted)
            configs = await admin.topic_configs(found)
            changelogs = [
                Partition(name, number)
                for name in found.keys() & self._sources.keys()
                for number in range(found[name].partition_count)
            ]
            ends = await admin.end_offsets(changelogs)
        for name, topic in found.items():
            self.log.create(name, topic.partition_count, configs[name])
        self.log.begin(self.start, {**ends, **self.start.tables}, remade)

    def _given_up(self) -> dict[Partition, dict[int, set[str]]]:
        """Return the records that agents gave up then, with these agents."""
        found = dict[Partition, dict[int, set[str]]]()
        for partition, first in asyncio.run(self._first_letters()).items():
            for run in chain.from_iterable(
                runs for runs, _ in read_to_end(self._config, partition, first)
            ):
                for letter in letters_of(run):
                    if letter.origin is not None and letter.agent:
                        place = Partition(letter.origin.topic, letter.origin.partition)
                        agents = found.setdefault(place, {}).setdefault(letter.origin.offset, set())
                        agents.add(letter.agent)
        return found

    async def _first_letters(self) -> dict[Partition, int]:
        """Return where the dead letters since the start begin, in partitions that have any."""
        topic = runtime_of(self._app).context.dead_letter_topic
        with closing(Admin(self._config)) as admin:
            count = found[topic].partition_count if (found := await admin.topics([topic])) else 0
            since_ms = self.start.at_ms - _CLOCKS_MS
            times_ms = {Partition(topic, number): since_ms for number in range(count)}
            firsts = await admin.offsets_for_times(times_ms)
        return {partition: first for partition, first in firsts.items() if first is not None}

    def _reached_ms(self, task: TaskId, feeds: frozenset[str]) -> int | None:
        """Return how far a table was; by the slowest one if the program has changed its topics."""
        known = self._reached.get(task, {})
        return known.get(feeds) if feeds in self._feeds else min(known.values(), default=None)

    def compacted_inputs(self) -> set[str]:
        """Return the input topics from which compaction may have removed records."""
        inputs = {partition.topic for partition in self.start.offsets}
        return {n for n in inputs if "compact" in self.log.config(n).get("cleanup.policy", "")}

    def caveats(self) -> Iterator[str]:
        """Yield the ways in which the replay may differ from what the workers did."""
        notes, wish = self._past.notes, self._wish
        if skipped := runtime_of(self._app).background.skipped:
            yield (
                f"These tasks, timers and crontabs do not run: {', '.join(skipped)}. Results that "
                "depend on them may differ from the original ones."
            )
        if not wish.with_calls and (drivers := opaque_drivers()):
            yield (
                f"Queries through {', '.join(drivers)} cannot be blocked. If agents use a "
                "connection that is already open, their queries are made again."
            )
        if compacted := self.compacted_inputs():
            yield (
                f"The replay lacks any records that compaction has removed from "
                f"{', '.join(sorted(compacted))}, so its results may differ from the original ones."
            )
        if gap := unrecorded(notes, wish.from_ms, wish.until_ms):
            yield (
                f"The state history lacks commits between {moment(gap[0] / 1000)} and "
                f"{moment(gap[1] / 1000)} UTC, because a worker crashed or keep_past was off. "
                "Their input is replayed as one commit at the end of that gap."
            )
        if wish.until_ms > notes[-1].at_ms:
            yield (
                f"The state history ends at {moment(notes[-1].at_ms / 1000)} UTC; later input is "
                "not replayed."
            )

    async def results(self) -> AsyncIterator[tuple[int, list[Result]]]:
        """Process the records; yield the time that each epoch had, and what came of it."""
        await self._driver.commit()  # adopts the event time of the start
        for step in way(self._past.notes, self.start, self._wish.until_ms):
            self.log.forget()
            self.log.ahead_ms = max(self.log.ahead_ms, step.at_ms)
            found: list[Result] = []
            for runs, taken in self._pieces(step):
                if taken is not None:  # by itself, so that what it sends is known
                    await self._driver.commit()
                    found += self._news()
                await self._driver.process(runs)
                if taken is not None:
                    await self._driver.commit()
                    found += [taken, *self._news(is_of_key=True)]
            self._reached.update(step.reached)
            await self._driver.commit()
            found += self._news()
            yield step.at_ms, found if step.at_ms >= self._wish.from_ms else []

    def _pieces(self, step: Step) -> Iterator[tuple[list[Run], Taken | None]]:
        """Yield the records of a step, topic by topic; each one with the wanted key by itself."""
        partitions = sorted(step.offsets.keys() & self._recorded.partitions)
        by_topic = groupby(partitions, key=attrgetter("topic"))
        topics = [list(each) for _, each in by_topic]
        for topic in reversed(topics) if self._wish.is_reversed else topics:
            runs = [run for p in topic for run in self._recorded.take(p, step.offsets[p])]
            if not self._forms:
                yield runs, None
                continue
            for run in runs:
                first = 0
                for index in [i for i, key in enumerate(run.keys) if key in self._forms]:
                    if first < index:
                        yield [part_of(run, first, index)], None
                    yield [part_of(run, index, index + 1)], _taken(run, index)
                    first = index + 1
                if first < len(run):
                    yield [part_of(run, first, len(run))], None

    def _news(self, *, is_of_key: bool = False) -> list[Sent | Failed]:
        """Return what was sent since the last call, as far as it belongs to the wanted key."""
        dead_letters = runtime_of(self._app).context.dead_letter_topic
        sent, self.log.sent = self.log.sent, []
        own = runtime_of(self._app).context.own_topics - {dead_letters}
        return [
            result_of(each.topic, each, dead_letters)
            for each in sent
            if each.topic not in own
            and (is_of_key or not self._forms or _has_key(each.key, self._forms))
        ]


def _taken(run: Run, index: int) -> Taken:
    key, value = plain(run.keys[index], is_json=True), plain(run.values[index], is_json=True)
    return Taken(run.topic, run.number, run.offsets[index], key, value, run.event_times[index])


def _has_key(key: bytes | None, forms: frozenset[bytes] | set[bytes]) -> bool:
    """Whether a key is one of these, alone or with its window."""
    return key is not None and (key in forms or any(key.startswith(b"[" + f + b",") for f in forms))

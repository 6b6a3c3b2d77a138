"""Answers questions about rows of tables, from this worker's stores or by asking another worker.

`decisions.query_routing` says who may answer, and why a strong answer is one. Everything here runs
on the event loop of the worker, where the stores are; an answer is read in steps of a millisecond.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from dataclasses import replace
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING, Any, NamedTuple, cast

from onceflow.decisions.query_routing import Proof, Read, Standing, Way, judge, left_to_ask, way_of
from onceflow.engine.clients.context import wall_ms
from onceflow.engine.clients.offset_backup import Directory, WorkerPlace
from onceflow.engine.execution.epoch_inbox import EndsWithEpoch, EpochEnded
from onceflow.engine.serde.key_identity import unpack_key
from onceflow.engine.tables.query_reads import (
    RowPage,
    ShownRow,
    StoredCopy,
    equal_forms,
    read_page,
    read_single,
)
from onceflow.engine.tables.row_layouts import (
    RowWish,
    Shape,
    TableShape,
    VersionedShape,
    forms_of_key,
    forms_of_prefix,
    shape_of,
    show_encoded,
)
from onceflow.environment import env
from onceflow.errors import OnceflowError, Unanswered
from onceflow.gil_switch_interval import prompt_threads
from onceflow.http.query_api import Position, Question, Workers
from onceflow.http.query_handoff import Asked
from onceflow.ids import LEADER_SUFFIX, Incarnation, Partition, TaskId
from onceflow.kafka.offsets import Stability
from onceflow.kafka.partitioner import partition_for
from onceflow.limits import STATE_AGAIN_S, STATE_MARKERS_EVERY_S, STATE_WAIT_S_MAX

if TYPE_CHECKING:
    from onceflow.decisions.commit.marker import CommittedOffset, Marker
    from onceflow.engine.clients.kafka_clients import Clients
    from onceflow.engine.runtime.wiring import Parts
    from onceflow.state.task_store import TaskStore

Answer = dict[str, Any]
"""The rows of one partition, or an answer to a client, as JSON has it."""

MarkerReading = asyncio.Future["Mapping[Partition, CommittedOffset]"]

_FOREVER_MS = 1 << 61

_DIRECTORY_S = 0.2
"""How often the directory is read at most because an address is missing."""


class MarkerReadings:
    """Reads markers for questions: one reading for all that wait when it begins, as in Raft."""

    def __init__(self, clients: Clients, stability: Stability) -> None:
        self._clients = clients
        self._stability = stability
        self._asked: set[Partition] = set()
        self._next: MarkerReading | None = None
        self._reading: asyncio.Task[None] | None = None

    async def read(self, partitions: Iterable[Partition]) -> Mapping[Partition, CommittedOffset]:
        """Return what a reading that begins after this call has of these partitions, at least."""
        return await asyncio.shield(self.ask(partitions))

    def ask(self, partitions: Iterable[Partition]) -> MarkerReading:
        """Return the same reading as soon as it is asked for. Others wait for it too."""
        self._asked.update(partitions)
        if self._next is None:
            self._next = asyncio.get_running_loop().create_future()
        waiting = self._next
        if self._reading is None or self._reading.done():
            self._reading = asyncio.create_task(self._read())
        return waiting

    async def _read(self) -> None:
        while self._next is not None:
            next_s = env.monotonic() + STATE_MARKERS_EVERY_S
            waiting, asked = self._next, self._asked
            self._next, self._asked = None, set()
            try:
                with prompt_threads:
                    found = await self._clients.read_offsets(asked, self._stability)
            except OnceflowError as error:
                waiting.set_exception(error)
                waiting.exception()  # Those who asked may have left.
            else:
                waiting.set_result(found)
            await asyncio.sleep(next_s - env.monotonic())


class Target(NamedTuple):
    """A table or aggregate that was asked for, with what each step needs of it."""

    source: Any
    name: str
    partition_count: int
    shape: Shape


class Queries(EndsWithEpoch):
    """Answers the questions that this worker is asked."""

    def __init__(self, runtime: Parts) -> None:
        self._runtime = runtime
        self.stable = MarkerReadings(runtime.clients, Stability.PROVEN)
        self._latest = MarkerReadings(runtime.clients, Stability.LATEST)
        self._owners: dict[TaskId, Incarnation] = {}
        self.directory = Directory({}, frozenset())
        self.workers: Workers | None = None
        """Asks other workers; None unless a setting allows questions."""
        self._ended: asyncio.Future[None] | None = None
        self._looked_s = float("-inf")
        self._targets: dict[str, Target] = {}
        """Those that were asked for since the last end of an epoch."""
        self._after: dict[TaskStore, str] = {}
        """How far the records of stores are committed, as ``after=`` takes it, until the same."""
        self._sought: dict[TaskId, asyncio.Task[None]] = {}
        """Partitions that change hands, and what ends when they are answered again."""
        self._answering: set[asyncio.Task[Answer]] = set()

    def committed(self, ended: EpochEnded) -> None:
        """Wake the questions that wait for a commit."""
        self._runtime.positions.committed()
        self.aborted(ended)

    def aborted(self, ended: EpochEnded) -> None:
        """Wake them as well: the worker may have lost their partitions."""
        del ended
        self._targets.clear()
        self._after.clear()
        waited_for, self._ended = self._ended, None
        if waited_for is not None and not waited_for.done():
            waited_for.set_result(None)

    async def stop(self) -> None:
        """Close the connections to other workers."""
        for seeking in self._sought.values():
            seeking.cancel()
        if self.workers is not None:
            await self.workers.close()

    async def _changed(self, until_s: float) -> bool:
        """Wait for the next end of an epoch, or a moment; return False if the time is over."""
        left_s = until_s - env.monotonic()
        if left_s <= 0:
            return False
        if self._ended is None:
            self._ended = asyncio.get_running_loop().create_future()
        await asyncio.wait({self._ended}, timeout=min(left_s, STATE_AGAIN_S))
        return True

    # -- questions --

    @property
    def is_ready(self) -> bool:
        """Whether the worker has begun, and knows its topics."""
        runtime = self._runtime
        is_running = runtime.inbox.is_running and runtime.context.ended is None
        return is_running and bool(runtime.context.partition_counts)

    async def answer(self, question: Question) -> Answer:
        """Answer a question of a client, or one that another worker passed on."""
        until_s = env.monotonic() + question.wait_s
        if not self.is_ready:
            raise Unanswered(503, str(self._runtime.context.ended or "The worker is starting."))
        target = self.target(question.table)
        self._check(target, question)
        try:
            return await self._answer(target, question, until_s)
        except Unanswered:
            raise
        except OnceflowError as error:
            raise unanswered(error) from error

    def take(self, asked: Asked) -> None:
        """Answer a question that came over HTTP: at once if the value is here and needs no proof.

        Starting a task for each would take several times as long, beside the worker's records.
        """
        try:
            found = self._value(asked.question) if asked.question.read is Read.WEAK else None
        except OnceflowError as error:
            asked.answer(unanswered(error))
            return
        if found is not None:
            asked.answer(found)
            return
        answering = asyncio.create_task(self.answer(asked.question))
        self._answering.add(answering)
        answering.add_done_callback(self._answering.discard)
        answering.add_done_callback(partial(_told, asked))

    def _value(self, question: Question) -> Answer | None:
        """Answer the usual question, for the present value of a key, from this worker's store.

        None if the row is not here, or cannot be read yet: then it is sought, or waited for.
        """
        if not self.is_ready or not question.is_usual:
            return None
        target = self.target(question.table)
        count = target.partition_count
        task = TaskId(count, partition_of(target.shape, question, count))
        store = self._runtime.tasks.store(task)
        committed = self._runtime.inbox.machine.committed_offsets
        if (
            store is None
            or not target.shape.is_single
            or not self.is_here(target, task.number)
            or self.is_scattered(target.name)
            or any(committed.get(Partition(*at[:2]), 0) <= at.offset for at in question.after)
        ):
            return None
        copy = StoredCopy(store, target.name)
        shape = show_encoded(target.shape) if question.is_encoded else target.shape
        row = read_single(copy, shape, forms_in(question))
        if row is None:
            return None
        as_of = self.as_of(copy, task, is_here=True)
        return document_of_value(question, row[1], task.number, as_of)

    async def _answer(self, target: Target, question: Question, until_s: float) -> Answer:
        if question.is_usual and target.shape.is_single:
            count = target.partition_count
            task = TaskId(count, partition_of(target.shape, question, count))
            is_proven = question.read is Read.WEAK or await self._is_proven(task, until_s)
            found = self._value(question) if is_proven else None
            if found is not None:
                return found
        if question.owner:
            return {"parts": await self._ask(target, question, question.partitions, until_s)}
        if question.key is None or question.next or question.partitions:
            return await self._page(target, question, until_s)
        parts = await self._of_key(target, question, until_s)
        return document_of(target.shape, question, parts)

    @property
    def is_provable(self) -> bool:
        """Whether Kafka can prove a reading of markers, see `kafka.offsets`."""
        return self._runtime.positions.is_kept

    def target(self, table: str) -> Target:
        found = self._targets.get(table)
        if found is not None:
            return found
        for source in self._runtime.state_registry.sources():
            if source.name == table:
                found = Target(source, table, source.partition_count, shape_of(source))
                self._targets[table] = found
                return found
        raise Unanswered(404, "The application has no such table.")

    def _check(self, target: Target, question: Question) -> None:
        """Refuse a question that neither this worker nor a later attempt can answer."""
        if question.owner not in {"", self._runtime.context.incarnation}:
            raise Unanswered(421, "The query was addressed to a worker instance that has stopped.")
        is_versioned = isinstance(target.shape, VersionedShape)
        if question.at_ms is not None and (not is_versioned or question.key is None):
            raise Unanswered(400, "at= requires a key and a versioned table (history=).")
        unknown = {
            each.topic for each in question.after
        } - self._runtime.context.partition_counts.keys()
        if unknown:
            raise Unanswered(400, "after= specifies a topic that the application does not read.")
        if question.after and question.read is Read.EVENTUAL:
            raise Unanswered(
                400,
                "after= requires read=weak or read=strong, because an eventual read may use a "
                "stale copy.",
            )
        if question.read is Read.STRONG and not self.is_provable:
            raise Unanswered(
                501,
                "read=strong requires the offset backup topic, which is unavailable. See the event "
                "positions_not_kept in the worker's log for the reason.",
            )
        if any(number >= target.partition_count for number in question.partitions):
            raise Unanswered(
                400,
                "The partition does not exist. The table's partition count is "
                f"{target.partition_count}.",
            )

    async def _of_key(self, target: Target, question: Question, until_s: float) -> list[Answer]:
        """Ask the partition that the key chooses, and the others if they may have rows of it."""
        count = target.partition_count
        first = partition_of(target.shape, question, count)
        parts = await self._ask(target, question, [first], until_s)
        further = left_to_ask(
            first,
            range(count),
            has_rows=bool(parts[0]["rows"]),
            is_scattered=self.is_scattered(target.name),
        )
        return parts + (await self._ask(target, question, further, until_s) if further else [])

    def is_scattered(self, table: str) -> bool:
        """Return whether rows of a table lie elsewhere than their keys would."""
        return table in self.directory.scattered or table in self._runtime.tasks.scattered

    async def _page(self, target: Target, question: Question, until_s: float) -> Answer:
        """Return rows of one partition after the other, up to the limit."""
        numbers = list(question.partitions or range(target.partition_count))
        start = ""
        if question.next:
            number, _, start = question.next.partition(".")
            if not number.isdigit() or int(number) not in numbers:
                raise Unanswered(
                    400, "next= is invalid. Pass the value from the previous response."
                )
            numbers = numbers[numbers.index(int(number)) :]
        parts: list[Answer] = []
        left, following = question.limit, None
        for number in numbers:
            if left <= 0:
                following = f"{number}."
                break
            asked = question._replace(next=start, limit=left)
            [part] = await self._ask(target, asked, [number], until_s)
            parts.append(part)
            left, start = left - len(part["rows"]), ""
            if part["next"] is not None:
                following = f"{number}.{part['next']}"
                break
        return {
            "table": question.table,
            "rows": [row for part in parts for row in part["rows"]],
            "next": following,
            "as_of": [part["as_of"] for part in parts],
            "read": question.read,
        }

    # -- partitions --

    async def _ask(
        self, target: Target, question: Question, numbers: Collection[int], until_s: float
    ) -> list[Answer]:
        """Return the answers of partitions, in their order, from whoever has them."""
        if len(numbers) == 1 and self.is_here(target, *numbers):
            part = await self._answer_here(target, question, *numbers, until_s=until_s)
            if part is not None:
                return [part]
        found: dict[int, Answer] = {}
        while left := [number for number in numbers if number not in found]:
            if question.owner or await self._are_found(target, question.read, left, until_s):
                found |= await self._ask_once(target, question, left, until_s)
            if len(found) < len(numbers) and not await self._changed(until_s):
                raise Unanswered(
                    503,
                    "The partition is being reassigned, its records are not committed yet, or the "
                    "address of its owner is unknown.",
                )
        return [found[number] for number in numbers]

    async def _ask_once(
        self, target: Target, question: Question, numbers: list[int], until_s: float
    ) -> dict[int, Answer]:
        """Return the answers of partitions that somebody is known to have."""
        here, away = await self._sorted_out(target, question, numbers)
        asked = [self._answer_here(target, question, number, until_s) for number in here]
        passed = [
            self._pass_on(target, question, owner, of_owner, until_s)
            for owner, of_owner in away.items()
        ]
        own, others = await asyncio.gather(asyncio.gather(*asked), asyncio.gather(*passed))
        parts = [part for part in (*own, *chain.from_iterable(others)) if part is not None]
        found = {part["partition"]: part for part in parts}
        for number in numbers:
            task = TaskId(target.partition_count, number)
            if not (number in found or task in self._sought or self.is_here(target, number)):
                self._sought[task] = asyncio.create_task(self._seek(target, number))
        return found

    async def _seek(self, target: Target, number: int) -> None:
        """Ask for a partition that changes hands until it is answered, for all who wait for it."""
        until_s = env.monotonic() + STATE_WAIT_S_MAX
        asked = Question(target.name, limit=1)
        try:
            while not await self._ask_once(target, asked, [number], until_s):
                if not await self._changed(until_s):
                    return
        except OnceflowError:
            pass  # The waiting questions are asked now, and raise the same error.
        finally:
            del self._sought[TaskId(target.partition_count, number)]

    async def _are_found(
        self, target: Target, read: Read, numbers: list[int], until_s: float
    ) -> bool:
        """Wait for partitions that are sought; return False if the time is over."""
        tasks = [
            TaskId(target.partition_count, n) for n in numbers if not self._copy(target, n, read)
        ]
        sought = [self._sought[task] for task in tasks if task in self._sought]
        if not sought:
            return True
        _, left = await asyncio.wait(sought, timeout=max(0.0, until_s - env.monotonic()))
        return not left

    async def _sorted_out(
        self, target: Target, question: Question, numbers: list[int]
    ) -> tuple[list[int], dict[Incarnation, list[int]]]:
        """Return the partitions to be answered here, and those of other workers."""
        count = target.partition_count
        if not question.owner:
            away = [n for n in numbers if self._copy(target, n, question.read) is None]
            await self._find_owners([TaskId(count, number) for number in away])
        here: list[int] = []
        others: dict[Incarnation, list[int]] = defaultdict(list)
        for number in numbers:
            task = TaskId(count, number)
            standing = Standing(
                is_here=self.is_here(target, number),
                has_copy=self._copy(target, number, question.read) is not None,
                has_owner=task in self._owners,
                was_passed_on=bool(question.owner),
            )
            way = way_of(question.read, standing)
            if way in {Way.ANSWER, Way.PROVE}:
                here.append(number)
            elif way is Way.PASS_ON:
                others[self._owners[task]].append(number)
            elif way is Way.REFUSE:
                raise Unanswered(421, "This worker does not own the partition.")
        return here, others

    def is_here(self, target: Target, number: int) -> bool:
        """Return whether a partition is open here, claimed, and was not taken away meanwhile.

        A store is open before the claim, but has no committed positions to answer with.
        """
        runtime = self._runtime
        task = runtime.tasks.open.get(TaskId(target.partition_count, number))
        if task is None or number not in target.source.parts:
            return False
        inputs = task.partitions
        return inputs <= runtime.membership.assigned and runtime.inbox.machine.has_claimed(inputs)

    def _copy(self, target: Target, number: int, read: Read) -> StoredCopy | None:
        """Return the open store with a partition; of copies that may be behind only if allowed."""
        store = self._runtime.tasks.store(TaskId(target.partition_count, number))
        if store is not None and self.is_here(target, number):
            return StoredCopy(store, target.name)
        if read is Read.EVENTUAL:
            replica = self._runtime.replicas.by_table.get(target.name)
            if replica is not None:
                return StoredCopy(replica.store, str(number))
            if store is not None:  # It is being restored.
                return StoredCopy(store, target.name)
        return None

    async def _answer_here(
        self, target: Target, question: Question, number: int, until_s: float
    ) -> Answer | None:
        """Answer from a store; None if the partition is not this worker's, or the time is over."""
        task = TaskId(target.partition_count, number)
        if not await self._has_committed(question.after, until_s):
            return None
        if question.read is Read.STRONG and not await self._is_proven(task, until_s):
            return None
        copy = self._copy(target, number, question.read)
        if copy is None:
            return None
        shape = target.shape
        if question.is_encoded:
            shape = show_encoded(shape)
        wish = _with_equal_keys(_wish(question), question, copy, shape)
        if question.at_ms is None:
            page = await read_page(copy, shape, wish, _start(question), question.limit)
        else:
            forms = sorted(wish.keys or ()) if question.equal_to else forms_in(question)
            page = _page_at(target, shape, question, number, forms)
        if self._copy(target, number, question.read) != copy:
            return None  # It was closed while it was read.
        return {
            "partition": task.number,
            "rows": [_shown(row, task.number) for row in page.rows],
            "next": None if page.next_key is None else page.next_key.hex(),
            # What is read later with these positions is never older than these rows.
            "as_of": self.as_of(copy, task, is_here=self.is_here(target, number)),
        }

    def as_of(self, copy: StoredCopy, task: TaskId, *, is_here: bool) -> Answer:
        """Return how far a copy is, now that it was read."""
        runtime = self._runtime
        here = runtime.tasks.open.get(task)
        as_of: Answer = {
            "partition": task.number,
            "offset": copy.store.changelog_position(copy.family) or 0,
            "clock_ms": None if here is None else here.clock.clock_ms,
        }
        if is_here:
            after = self._after.get(copy.store)
            if after is None:
                after = self._after[copy.store] = self._committed_in(task)
            as_of["after"] = after
        else:
            is_replica = runtime.tasks.store(task) is not copy.store
            complete_ms = (
                runtime.replicas.complete_ms
                if is_replica
                else copy.store.complete_as_of_ms(copy.family)
            )
            as_of["age_ms"] = None if complete_ms is None else max(0, wall_ms() - complete_ms)
        return as_of

    def _committed_in(self, task: TaskId) -> str:
        """Return the last committed records of a task's inputs, as ``after=`` takes them."""
        committed = self._runtime.inbox.machine.committed_offsets
        inputs = sorted(self._runtime.tasks.open[task].partitions)
        at = ((p, committed.get(p, 0)) for p in inputs if not p.topic.endswith(LEADER_SUFFIX))
        return ",".join(str(Position(*p, end - 1)) for p, end in at if end > 0)

    async def _has_committed(self, after: Iterable[Position], until_s: float) -> bool:
        """Wait until records are committed; return False if the time is over before."""
        for topic, number, offset in after:
            partition = Partition(topic, number)
            while (await self._committed(partition)) <= offset:
                if not await self._changed(until_s):
                    return False
        return True

    async def _committed(self, partition: Partition) -> int:
        own = self._runtime.inbox.machine.committed_offsets.get(partition)
        if own is not None:
            return own
        # What a latest reading has is committed. A stable one would wait for another worker's
        # transaction, and all strong questions with it.
        return (await self._latest.read([partition]))[partition].offset or 0

    async def _is_proven(self, task: TaskId, until_s: float) -> bool:
        """Return whether Kafka proves that this worker has everything of a task."""
        source = self.source_of(task)
        marker = None if source is None else (await self.stable.read([source]))[source].marker
        while (proof := self.judge(marker)) is Proof.UNAPPLIED:
            if not await self._changed(until_s):
                return False
        if proof is Proof.OTHERS and marker is not None:
            self._owners[task] = marker.incarnation
        return proof is Proof.OURS

    def source_of(self, task: TaskId) -> Partition | None:
        """Return the partition whose marker proves that a task is here; None if it has none."""
        here = self._runtime.tasks.open.get(task)
        return None if here is None else min(here.partitions)

    def judge(self, marker: Marker | None) -> Proof:
        """Return what a stable marker proves to this worker at this moment."""
        runtime = self._runtime
        return judge(marker, runtime.context.incarnation, runtime.epochs.transactions.begun)

    # -- other workers --

    async def _find_owners(self, tasks: Collection[TaskId]) -> None:
        """Read from Kafka's markers which workers have tasks, unless that is known already."""
        counts = self._runtime.context.partition_counts.items()
        inputs = {
            Partition(topic, task.number): task
            for task in tasks
            if task not in self._owners
            for topic, count in counts
            if count == task.partition_count and not topic.endswith(LEADER_SUFFIX)
        }
        if not inputs:
            return
        found = await self._latest.read(inputs)
        for partition, task in inputs.items():
            marker = found[partition].marker
            if marker is not None and self.judge(marker) is Proof.OTHERS:
                self._owners[task] = marker.incarnation

    async def place_of(self, task: TaskId) -> WorkerPlace:
        """Return where the worker is reached that has a task, which is not this one."""
        self._owners.pop(task, None)  # A view is not passed on a second time.
        await self._find_owners([task])
        owner = self._owners.get(task)
        if owner is None:
            raise Unanswered(503, "The partition is being reassigned.")
        place = await self._place(owner)
        if place is None:
            raise Unanswered(503, "The address of the worker that owns the partition is unknown.")
        return place

    async def _place(self, owner: Incarnation) -> WorkerPlace | None:
        """Return where a worker is reached; None if that is not known, as of earlier versions."""
        now_s = env.monotonic()
        if owner not in self.directory.workers and now_s - self._looked_s > _DIRECTORY_S:
            self._looked_s = now_s
            await self.look()
        return self.directory.workers.get(owner)

    async def look(self) -> None:
        """Read what other workers have noted about themselves and about tables."""
        self.directory = await self._runtime.positions.directory()

    async def _pass_on(
        self,
        target: Target,
        question: Question,
        owner: Incarnation,
        numbers: list[int],
        until_s: float,
    ) -> list[Answer]:
        """Ask the owner of partitions; nothing if it does not have them any more, or is gone."""
        if self.workers is None:
            raise Unanswered(
                501,
                "Another worker owns the partition, and the query cannot be forwarded without a "
                "token. Set http_state_token_file on all workers.",
            )
        place = await self._place(owner)
        if place is None:
            self._forget_owner(target, numbers)
            return []
        if not place.url:
            raise Unanswered(
                501, "The worker that owns the partition has no HTTP server (http=off)."
            )
        wait_s = max(0.0, round(until_s - env.monotonic(), 3))
        asked = question._replace(owner=owner, partitions=tuple(numbers), wait_s=wait_s)
        try:
            return cast("list[Answer]", (await self.workers.ask(place.url, asked))["parts"])
        except Unanswered as error:
            if error.status not in {421, 503}:
                raise
            self._forget_owner(target, numbers)
            return []

    def _forget_owner(self, target: Target, numbers: Iterable[int]) -> None:
        """Have the owner of partitions read from Kafka again: the known one may have ended."""
        for number in numbers:
            self._owners.pop(TaskId(target.partition_count, number), None)


def _told(asked: Asked, answering: asyncio.Task[Answer]) -> None:
    """Send the outcome of a search back."""
    if answering.cancelled():
        asked.answer(Unanswered(503, "The worker is shutting down."))
        return
    error = answering.exception()
    if error is None:
        asked.answer(answering.result())
    elif isinstance(error, Unanswered):
        asked.answer(error)
    else:
        asked.answer(Unanswered(500, f"The query failed: {type(error).__name__}."))
        raise error  # The event loop logs it.


def unanswered(error: OnceflowError) -> Unanswered:
    """Return the error for a client, without its text: that may contain a key."""
    if isinstance(error, Unanswered):
        return error
    return Unanswered(503, f"The query cannot be served at the moment: {type(error).__name__}.")


def partition_of(shape: Shape, question: Question, count: int) -> int:
    """Return the partition that the key of a question chooses among so many."""
    key = _spelled(question)
    return partition_for(shape.record_key(key) if question.is_encoded else key, count) or 0


def _spelled(question: Question) -> bytes:
    """Return the bytes of the key that chooses a partition."""
    key = question.key or ""
    return bytes.fromhex(key) if question.is_encoded else key.encode(errors="surrogateescape")


def forms_in(question: Question) -> Iterable[bytes]:
    """Return all forms that the key of a question may have in a store, the usual one first."""
    return [_spelled(question)] if question.is_encoded else forms_of_key(question.key or "")


def _start(question: Question) -> bytes:
    """Return the store key at which the rows of an answer begin."""
    try:
        return bytes.fromhex(question.next)
    except ValueError:
        raise Unanswered(
            400, "next= is invalid. Pass the value from the previous response."
        ) from None


def _wish(question: Question) -> RowWish:
    from_ms, to_ms = question.from_ms, question.to_ms
    is_bounded = from_ms is not None or to_ms is not None
    return RowWish(
        keys=None if question.key is None else frozenset(forms_in(question)),
        prefixes=forms_of_prefix(question.prefix) if question.prefix else (b"",),
        moment_ms=(from_ms or 0) if is_bounded else None,
        until_ms=(_FOREVER_MS if to_ms is None else to_ms) if is_bounded else None,
    )


def _with_equal_keys(wish: RowWish, question: Question, copy: StoredCopy, shape: Shape) -> RowWish:
    """Return the filter for the other spellings of a key, if the question asks for them."""
    if not question.equal_to:
        return wish
    try:
        key = unpack_key(bytes.fromhex(question.equal_to))
    except (ValueError, TypeError, LookupError, AttributeError):
        raise Unanswered(400, "Invalid value for query parameter equal_to=.") from None
    return replace(wish, keys=frozenset(equal_forms(copy, shape, wish, key)))


def _page_at(
    target: Target, shape: Shape, question: Question, number: int, forms: Iterable[bytes]
) -> RowPage:
    """Return the value that a key of a table with a history had at a time."""
    for form in forms:
        version = target.source.parts[number].committed_at(form, question.at_ms)
        if version is None:
            raise Unanswered(410, "The table's history no longer includes that time.")
        if version.row is not None:
            value = cast("TableShape", shape).value(version.row)
            return RowPage([ShownRow(shape.key(form), None, value)], None)
    return RowPage([], None)


def _shown(row: ShownRow, number: int) -> Answer:
    window = None if row.window is None else row.window._asdict()
    return {"partition": number, "key": row.key, "window": window, "value": row.value}


def document_of(shape: Shape, question: Question, parts: list[Answer]) -> Answer:
    """Put the answers of partitions together.

    A table with one value per key has it as ``value``. If several partitions have a row of the key,
    ``rows`` has all of them, ``is_split`` says so, and there is no ``value``.
    """
    rows = [row for part in parts for row in part["rows"]]
    having = [part for part in parts if part["rows"]] or parts[:1]
    following = [f"{part['partition']}.{part['next']}" for part in parts if part["next"]]
    is_split = len(having) > 1
    if shape.is_single and not is_split:
        row = rows[0] if rows else {"value": None, "partition": None}
        return document_of_value(question, row["value"], row["partition"], having[0]["as_of"])
    return {
        "table": question.table,
        "key": question.key,
        "rows": rows,
        "is_split": is_split,
        "next": following[0] if following else None,
        "as_of": [part["as_of"] for part in having],
        "read": question.read,
    }


def document_of_value(question: Question, value: Any, partition: int | None, as_of: Any) -> Answer:
    """Return the answer to a question for one value; without a row there is no partition."""
    return {
        "table": question.table,
        "key": question.key,
        "value": value,
        "partition": partition,
        "as_of": as_of,
        "read": question.read,
    }

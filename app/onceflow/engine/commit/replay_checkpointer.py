"""Notes what leads back to each moment, if the setting ``keep_past`` asks for it.

`decisions.replay_checkpoints` says what a note has. The next transaction writes the note about an
epoch, because only then it is known where the changelogs end. A worker that gets other partitions
writes one at once, so that little is missing when they change their owner.

Kafka keeps what leads on from a note: compaction leaves the changelogs alone for ``keep_past``, and
of repartition topics only what is behind the oldest note is deleted.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Mapping
from contextlib import closing
from hashlib import blake2b
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, cast

from onceflow.decisions.replay_checkpoints import Note, Step, decode, encode, oldest_offsets
from onceflow.engine.clients.context import moments_topic, wall_ms
from onceflow.engine.clients.topic_creation import TopicPlan
from onceflow.engine.execution.epoch_inbox import EndsWithEpoch, EpochEnded
from onceflow.environment import env
from onceflow.errors import OnceflowError, Unreachable
from onceflow.ids import Partition, TaskId
from onceflow.kafka.admin import set_topic_configs
from onceflow.kafka.changelog_reader import LOG_START, poll_on
from onceflow.kafka.features import Feature
from onceflow.limits import TOPICS_LOOK_S
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger

if TYPE_CHECKING:
    from onceflow.engine.clients.context import Context
    from onceflow.engine.clients.kafka_clients import Clients
    from onceflow.engine.clients.offset_backup import Positions
    from onceflow.engine.clients.topic_creation import Declarations
    from onceflow.engine.tables.state_registry import StateRegistry
    from onceflow.engine.tasks.task_manager import Tasks

log = EventLogger(__name__)

NOTE_MS: Final = 30_000
"""How often a worker notes where it is. A replay begins at a note, and after a kill it may lack the
epochs since the last one."""

_MOVES_MAX: Final = 20_000
"""So many moved offsets make a note of about 100 kB; then it is written earlier."""

_OLDEST_S: Final = 600.0
"""How often the oldest note is looked up, before records behind it are deleted."""

LAG: Final = "min.compaction.lag.ms"


def moments_plan(keep_past_ms: int) -> TopicPlan:
    """Return how the topic of notes is made; they are kept a bit longer than they are needed."""
    config = {
        "cleanup.policy": "delete",
        "message.timestamp.type": "LogAppendTime",
        "retention.ms": str(keep_past_ms + 3_600_000),
        "segment.ms": str(max(60_000, keep_past_ms // 10)),
    }
    return TopicPlan(1, None, config, is_internal=True)


def compaction_lags_ms(configs: Mapping[str, Mapping[str, str]]) -> dict[str, int]:
    """Return how long each of the compacted topics keeps a record that has been overwritten."""
    return {
        name: int(config.get(LAG, "0"))
        for name, config in sorted(configs.items())
        if "compact" in config.get("cleanup.policy", "")
    }


def lag_problem(configs: Mapping[str, Mapping[str, str]], keep_ms: int) -> str:
    """Return which changelogs may be compacted too early, as a clause; empty if there are none."""
    short = [f"{ms} on {name}" for name, ms in compaction_lags_ms(configs).items() if ms < keep_ms]
    return f"keep_past needs {LAG}={keep_ms}, but it is {', '.join(short)}" if short else ""


def program_of(app: Any) -> str:
    """Return a text that changes with the modules of the application.

    They are those in the packages of its agents, and those beside these packages. What is installed
    belongs to the environment, and so does onceflow, which loads some of its modules late.
    """
    agents = {agent.fun.__module__ for agent in app.agents.values()}
    packages = {name.partition(".")[0] for name in agents} - {"onceflow"}
    loaded = [(name, vars(each).get("__file__")) for name, each in sys.modules.copy().items()]
    files = {name: Path(file) for name, file in loaded if isinstance(file, str)}
    places = {_place_of(files[name]) for name in packages & files.keys()}
    places = {each for each in places if each.name not in _INSTALLED}
    packages |= {n for n, file in files.items() if "." not in n and _place_of(file) in places}
    own = {f for n, f in files.items() if n in agents or n.partition(".")[0] in packages}
    found = blake2b(digest_size=6)
    for path in sorted(each for each in own if each.is_file()):
        found.update(path.read_bytes())
    return found.hexdigest()


_INSTALLED: Final = ("site-packages", "dist-packages")


def _place_of(file: Path) -> Path:
    """Return the directory of a module, or the one that its package lies in."""
    return file.parents[1] if file.stem == "__init__" else file.parent


class Moments(EndsWithEpoch):
    """The notes of one worker."""

    def __init__(
        self,
        context: Context,
        state_registry: StateRegistry,
        clients: Clients,
        declarations: Declarations,
        positions: Positions,
        tasks: Tasks,
    ) -> None:
        self.topic = moments_topic(context.app.conf.id)
        self._context = context
        self._state_registry = state_registry
        self._clients = clients
        self._declarations = declarations
        self._positions = positions
        self._tasks = tasks
        self._has_begun = self._is_kept = False
        self._raised_s = 0.0
        self._program = self._lag_problem = ""
        self._steps: list[Step] = []
        self._moves = 0
        self._last: tuple[int, Mapping[Partition, int]] = (0, {})
        """When the last epoch was committed, and its offsets."""
        self._noted: tuple[int, Mapping[Partition, int]] = (0, {})
        """The same of the last note."""
        self._taken: int | None = None
        """How many steps the open transaction has in a note."""
        self._oldest: tuple[float, Mapping[Partition, int]] = (float("-inf"), {})

    async def begin(self) -> None:
        """Let Kafka keep what is needed, before the first partitions are claimed."""
        keep_ms = self._context.settings.keep_past_ms
        if self._has_begun or not keep_ms:
            return
        try:
            await self._let_keep(keep_ms)
        except Unreachable:
            raise
        except OnceflowError as error:
            feature = Feature.ALTER_CONFIGS
            log.warning(
                LogEvent.PAST_NOT_KEPT,
                topic=self.topic,
                error=str(error),
                meaning=feature.consequence,
                action=feature.action,
            )
        else:
            self._is_kept, self._raised_s = True, env.monotonic()
        self._has_begun, self._program = True, program_of(self._context.app)

    async def _let_keep(self, keep_ms: int) -> None:
        admin, plan = self._clients.admin, moments_plan(keep_ms)
        self._declarations.plans[self.topic] = plan
        await self._declarations.require([self.topic])
        changelogs = {str(each.changelog_topic_name) for each in self._state_registry.sources()}
        configs = await admin.topic_configs([self.topic, *changelogs])
        retention_ms = int(configs.pop(self.topic).get("retention.ms", "-1"))
        lags_ms = compaction_lags_ms(configs)
        wanted = {name: {LAG: str(keep_ms)} for name in lags_ms if lags_ms[name] < keep_ms}
        if 0 <= retention_ms < keep_ms:
            wanted[self.topic] = {"retention.ms": plan.config["retention.ms"]}
        if wanted:
            await set_topic_configs(admin, wanted)

    def check_lags(self, configs: Mapping[str, Mapping[str, str]]) -> None:
        """Warn if the changelogs, which have these settings now, no longer keep the history.

        The setting is not raised again: a tool that manages the topics would revert it again.
        """
        if not self._is_kept or env.monotonic() < self._raised_s + TOPICS_LOOK_S:
            return  # The settings may be those from before this worker raised them.
        problem = lag_problem(configs, self._context.settings.keep_past_ms)
        was_reported, self._lag_problem = problem == self._lag_problem, problem
        if problem and not was_reported:
            log.warning(
                LogEvent.PAST_NOT_KEPT,
                topic=self.topic,
                error=problem,
                meaning="the setting was lowered, so Kafka can compact the state history away",
                action="restore the setting; if a tool such as Strimzi or Terraform manages the "
                "topics, set it there",
            )

    def take(self, *, is_last: bool) -> bytes | None:
        """Return a note about the last committed epoch, if it is due; runs beside the event loop.

        ``is_last`` says whether partitions are handed over with the transaction that writes it.
        """
        if not self._is_kept:
            return None
        at_ms, offsets = self._last
        is_due = (
            is_last
            or offsets.keys() != self._noted[1].keys()
            or wall_ms() - self._noted[0] >= NOTE_MS
            or self._moves > _MOVES_MAX
        )
        if not (offsets and is_due):
            return None
        self._taken = len(self._steps)
        return self._note(at_ms, offsets)

    def committed(self, ended: EpochEnded) -> None:
        """Remember the epoch."""
        if not self._is_kept:
            return
        if self._context.succession.frozen:  # Replaying the input would not explain copied entries.
            self._steps, self._moves, self._taken = [], 0, None
            self._last = self._noted = 0, {}
            return
        if self._taken is not None:
            del self._steps[: self._taken]
            self._noted, self._moves, self._taken = self._last, 0, None
        self._last = wall_ms(), ended.offsets
        self._add(self._last[0], ended)

    def aborted(self, ended: EpochEnded) -> None:
        """Write the note of the aborted transaction again."""
        del ended
        self._taken = None

    def _add(self, at_ms: int, ended: EpochEnded) -> None:
        """Add the epoch to the steps, with the event times before and after it."""
        before: dict[TaskId, Mapping[frozenset[str], int]] = {}
        after: dict[TaskId, Mapping[frozenset[str], int]] = {}
        for task in self._tasks.open.values():
            if task.clock.reached != task.noted:  # an epoch moved it that was not committed
                before[task.id] = task.noted = task.clock.reached
            if task.pending is not None and task.pending.reached != task.noted:
                after[task.id] = task.noted = task.pending.reached
        offsets = {at.partition: ended.offsets.get(at.partition, 0) for at in ended.inputs}
        if before:
            self._steps.append(Step(at_ms, {}, before))
        if offsets or after:
            self._steps.append(Step(at_ms, offsets, after))
        self._moves += len(offsets) + len(before) + len(after)

    def _note(self, at_ms: int, committed: Mapping[Partition, int]) -> bytes:
        """Return the note about the tasks whose partitions were all committed."""
        open_tasks = [*self._tasks.open.values()]  # the event loop may open others meanwhile
        tasks = [each for each in open_tasks if each.partitions <= committed.keys()]
        tables = {
            Partition(str(source.changelog_topic_name), task.id.number): (
                task.store.changelog_position(source.name) or 0
            )
            for task in tasks
            for source in self._state_registry.sources()
            if task.store is not None and source.partition_count == task.id.partition_count
        }
        topics = {n: (at.topic_id, at.partition_count) for n, at in self._positions.topics.items()}
        offsets = {
            partition: committed[partition] for task in tasks for partition in task.partitions
        }
        reached = {task.id: task.noted for task in tasks}
        return encode(Note(at_ms, self._program, topics, offsets, tables, reached, self._steps))

    async def delete_read(self, read: Mapping[Partition, int]) -> None:
        """Delete records of repartition topics that are processed, and that no note leads to."""
        if self._is_kept:
            now_s = env.monotonic()
            if now_s - self._oldest[0] > _OLDEST_S:
                self._oldest = now_s, await asyncio.to_thread(self._find_oldest, {*read})
            oldest = self._oldest[1]
            read = {each: min(at, oldest[each]) for each, at in read.items() if each in oldest}
        await self._clients.features.delete_records(read)

    def _find_oldest(self, partitions: set[Partition]) -> Mapping[Partition, int]:
        found: dict[Partition, int] = {}
        with closing(self._clients.open_reader({Partition(self.topic, 0): LOG_START})) as reader:
            for runs in poll_on(reader):
                notes = [decode(cast("bytes", value)) for run in runs for value in run.values]
                found = oldest_offsets(notes) | found
                if partitions <= found.keys():
                    break
        return found

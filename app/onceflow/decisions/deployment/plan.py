"""Turns the changes between two versions of the code into the steps that deploy the new one."""

from __future__ import annotations

import shlex
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum, auto
from typing import Final

from onceflow.decisions.deployment.input_changes import describe_topics_in_former_time
from onceflow.decisions.deployment.rules import LEFTOVERS, Change, ChangeKind, Method

_ADDITIONS: Final = frozenset({ChangeKind.SINK_COLUMN_ADDED})
_REPLACEMENTS: Final = frozenset({ChangeKind.SINK_TABLE_CHANGED, ChangeKind.OUTBOX_TABLE_CHANGED})
"""The alterations after which a sink's table may reject the rows of the running version."""
_ALTERATIONS: Final = _ADDITIONS | _REPLACEMENTS


class Action(StrEnum):
    """What a step asks for. The values are part of the JSON output of ``onceflow check``."""

    RUN = auto()
    WAIT = auto()
    """Repeat the command until it exits with code 0."""
    EDIT_CODE = auto()
    STOP_PRODUCERS = auto()
    START_PRODUCERS = auto()
    STOP_WORKERS = auto()
    START_WORKERS = auto()
    RESTART_WORKERS = auto()
    DELETE_TOPIC = auto()
    ALTER_TABLE = auto()


class Code(StrEnum):
    """The version of the code that a step concerns."""

    RUNNING = auto()
    NEW = auto()


@dataclass(frozen=True, slots=True)
class Step:
    """One step of a deployment. Its fields are the JSON output, a public interface.

    Attributes:
        command: The arguments of the step's command; empty if it has none.
        code: The version that the command imports, or whose workers the step concerns.
        app_arguments: The arguments that the step sets in the ``App`` of the new code.
        topic: The topic that the step deletes.
        sink, sql: The sink whose table the step alters, and the statement that does it.
    """

    action: Action
    description: str
    command: Sequence[str] = ()
    code: Code = Code.NEW
    app_arguments: Mapping[str, object] = field(default_factory=dict[str, object])
    topic: str | None = None
    is_optional: bool = False
    sink: str | None = None
    sql: str | None = None


@dataclass(frozen=True, slots=True)
class PlannedChange:
    """A change with the method that it needs. Its fields are the JSON output."""

    kind: str
    subject: str
    method: Method
    description: str


@dataclass(frozen=True, slots=True)
class DeploymentPlan:
    """How to deploy new code. Its fields are the JSON output, a public interface.

    Attributes:
        unknown: What the comparison cannot see, and the reader has to judge.
    """

    method: Method
    changes: Sequence[PlannedChange]
    steps: Sequence[Step]
    unknown: Sequence[str]

    @property
    def label(self) -> str:
        """The method for readers. An upgrade that the code declares may carry all its tables."""
        is_needed = any(each.method is Method.REBUILD for each in self.changes)
        is_declared = self.method is Method.REBUILD and not is_needed
        return "blue/green upgrade" if is_declared else self.method.label

    def format_steps(self) -> Iterator[str]:
        """Yield the steps as numbered lines, each followed by its command."""
        for number, step in enumerate(self.steps, start=1):
            yield f"  {number}. {'Optional: ' * step.is_optional}{step.description}"
            if step.command:
                code = "old" if step.code is Code.RUNNING else "new"
                yield f"     $ {shlex.join(step.command)}  # with the {code} code"
            if step.sql:
                yield f"     {step.sql};"


@dataclass(frozen=True, slots=True)
class Situation:
    """What a plan depends on, besides the changes.

    Attributes:
        app_path: ``MODULE:APP``.
        options: The options that each command needs, such as ``--broker``.
        has_run: Whether the application has committed anything.
        is_running: Whether any worker has not released its partitions.
        is_killed: Whether those workers have left the consumer group.
        has_failed: Whether an error has stopped the running version, whose code may then be
            unable to run again.
        is_refused: Whether an error about misplaced keys has stopped the running version, which
            therefore cannot take part in a blue/green upgrade.
        ignored: The setting ``ignore_diagnostics`` of the new code.
        savepoint: A location for a savepoint.
        upgrade: The arguments that the new code lacks to be the next version of a blue/green
            upgrade.
        is_upgrade: Whether the new code already declares such an upgrade.
        prefix: What precedes each command, so that it acts on a copy (``--into``).
        former_time_topics: The intermediate topics that keep a rebuild from changing event time.
    """

    app_path: str
    options: Sequence[str] = ()
    has_run: bool = True
    is_running: bool = True
    ignored: Sequence[str] = ()
    savepoint: str = ""
    upgrade: Mapping[str, object] = field(default_factory=dict[str, object])
    is_upgrade: bool = False
    prefix: Sequence[str] = ()
    is_refused: bool = False
    is_killed: bool = False
    has_failed: bool = False
    former_time_topics: Sequence[str] = ()

    def build_command(self, name: str, *arguments: str) -> list[str]:
        return [*self.prefix, "onceflow", *name.split(), self.app_path, *arguments, *self.options]


def get_method(change: Change, ignored: Sequence[str]) -> Method:
    """Return what a change needs, unless ``ignore_diagnostics`` accepts its effect."""
    return change.rule.accepted_method if change.is_accepted(ignored) else change.rule.method


def choose_method(changes: Sequence[Change], ignored: Sequence[str]) -> Method:
    methods = [Method.ROLLING_RESTART, *[get_method(each, ignored) for each in changes]]
    return max(methods, key=[*Method].index)


def list_entries(changes: Sequence[Change], ignored: Sequence[str]) -> list[str]:
    """Return the value of ``ignore_diagnostics`` that also accepts these changes, if it can."""
    return [*dict.fromkeys([*ignored, *filter(None, [each.selector for each in changes])])]


def plan_deployment(
    changes: Sequence[Change], situation: Situation, unknown: Sequence[str]
) -> DeploymentPlan:
    if not situation.has_run:
        start = Step(Action.START_WORKERS, "Start the workers.", situation.build_command("worker"))
        steps = [*_iter_alter_steps(changes, _ALTERATIONS), start]
        return DeploymentPlan(Method.FIRST_START, (), steps, unknown)
    method = Method.REBUILD if situation.is_upgrade else choose_method(changes, situation.ignored)
    after_failure = None
    if needs_reset(method, changes, situation):
        method = after_failure = Method.REBUILD
        steps = [*_iter_reset_steps(changes, situation)]
    elif not _needs_old_workers(method, changes, situation):
        if situation.has_failed and method is Method.DRAIN_FIRST:
            method = after_failure = Method.STOP_AND_START
        steps = [*_iter_restart_steps(method, changes, situation)]
    else:
        steps = [*_iter_steps_with_old_workers(method, changes, situation)]
        if situation.has_failed:
            method = after_failure = Method.CORRECT_FIRST
    described = dict.fromkeys(
        _describe_change(e, situation.ignored, after_failure) for e in changes
    )
    return DeploymentPlan(method, [*described], steps, unknown)


def needs_reset(method: Method, changes: Sequence[Change], situation: Situation) -> bool:
    """Return whether misplaced keys leave state or records that no code can process any more."""
    removed = {e.topic for e in changes if e.kind is ChangeKind.INTERNAL_TOPIC_REMOVED}
    is_stuck = any(
        e.kind in LEFTOVERS and e.topic in removed and not e.is_accepted(situation.ignored)
        for e in changes
    )
    return situation.is_refused and (method is Method.REBUILD or is_stuck)


def _needs_old_workers(method: Method, changes: Sequence[Change], situation: Situation) -> bool:
    """Return whether the running version has to process, deliver or commit something first."""
    found = {each.kind for each in changes if not each.is_accepted(situation.ignored)}
    backlogs = {*LEFTOVERS, ChangeKind.PARTITIONS_ADDED}
    has_backlog = not backlogs.isdisjoint(found)
    may_get_backlog = situation.is_running and not situation.has_failed
    return (
        method is Method.REBUILD
        or (method is Method.DRAIN_FIRST and (has_backlog or may_get_backlog))
        or (situation.is_running and ChangeKind.TWO_PHASE_SINK_REMOVED in found)
    )


def _iter_steps_with_old_workers(
    method: Method, changes: Sequence[Change], situation: Situation
) -> Iterator[Step]:
    if situation.has_failed:
        yield Step(
            Action.EDIT_CODE,
            "An error has stopped the running version, which has to run once more before these "
            "changes. Remove the cause that its log names. If that is in the code, make only this "
            "correction, in the old code.",
            code=Code.RUNNING,
        )
    if situation.has_failed or situation.is_killed or not situation.is_running:
        text = "Start the workers of the running version again."
        yield Step(Action.START_WORKERS, text, situation.build_command("worker"), Code.RUNNING)
    if any(
        each.kind is ChangeKind.DEAD_LETTERS_LEFT_BEHIND and not each.is_accepted(situation.ignored)
        for each in changes
    ):
        yield Step(
            Action.RUN,
            "Remove the cause of the dead letters from the running version, and replay them. Or "
            "discard them with 'onceflow dlq discard'.",
            situation.build_command("dlq replay", "--all", "--execute"),
            Code.RUNNING,
        )
    if method is Method.REBUILD:
        yield from _iter_upgrade_steps(changes, situation)
    else:
        running = replace(situation, is_running=True, has_failed=False)
        yield from _iter_restart_steps(method, changes, running)


def _iter_alter_steps(changes: Sequence[Change], wanted: Collection[ChangeKind]) -> Iterator[Step]:
    for each in changes:
        if each.kind in wanted:
            text = f"Alter the table: {each.detail}."
            yield Step(Action.ALTER_TABLE, text, sink=each.subject, sql=each.new[0] or None)


def _describe_change(
    change: Change, ignored: Sequence[str], after_failure: Method | None
) -> PlannedChange:
    """``after_failure`` replaces a drain, if an error has stopped the running version."""
    method, text = get_method(change, ignored), f"{change.detail}. {change.rule.effect}"
    if change.is_accepted(ignored):
        text += " ignore_diagnostics accepts that."
    elif change.selector:
        text += f" To accept that, add {change.selector!r} to ignore_diagnostics."
    if method is Method.DRAIN_FIRST:
        method = after_failure or method
    return PlannedChange(change.kind, change.subject, method, text)


def _iter_restart_steps(
    method: Method, changes: Sequence[Change], situation: Situation
) -> Iterator[Step]:
    losses = [
        e for e in changes if e.rule.needs_acceptance and not e.is_accepted(situation.ignored)
    ]
    if losses:
        yield _build_edit_step(
            "If this loss is intended, state that, or the workers do not start.",
            {"ignore_diagnostics": list_entries(losses, situation.ignored)},
        )
    yield Step(
        Action.RUN,
        "Create a savepoint, so that you can roll the state back.",
        situation.build_command("savepoint create", situation.savepoint),
        Code.RUNNING,
        is_optional=True,
    )
    if situation.is_running and any(e.kind is ChangeKind.TWO_PHASE_SINK_REMOVED for e in changes):
        yield Step(
            Action.WAIT,
            "Repeat this command until the sinks are available. Otherwise the old workers stop "
            "with transactions in doubt, and must run again before the new code can start.",
            situation.build_command("check", "--no-probe", "--sinks"),
            Code.RUNNING,
        )
    start = situation.build_command("worker")
    if method is Method.DRAIN_FIRST and situation.is_running:
        yield from _iter_drain_steps(changes, situation)
    elif method is Method.ROLLING_RESTART and situation.is_running:
        yield from _iter_alter_steps(changes, _ALTERATIONS)
        text = "Restart the workers one at a time with the new code. Wait until each is ready."
        yield Step(Action.RESTART_WORKERS, text, start)
    else:
        if situation.is_running or situation.has_failed:
            yield _build_stop_step(changes)
        yield from _iter_alter_steps(changes, _ALTERATIONS)
        yield Step(Action.START_WORKERS, "Start the workers with the new code.", start)
    for each in changes:
        if each.kind is ChangeKind.TABLE_REMOVED:
            text = (
                f"Once no worker runs the old code and you need no rollback, delete {each.topic}."
            )
            yield Step(Action.DELETE_TOPIC, text, topic=each.topic, is_optional=True)


_WHILE_MEMBERS_REMAIN = (
    "Repeat the command while it reports group members: a stopped worker can remain one until its "
    "session timeout."
)

_STOP_WORKERS = Step(
    Action.STOP_WORKERS, "Stop all workers of the running version with SIGTERM.", code=Code.RUNNING
)


def _build_stop_step(changes: Sequence[Change]) -> Step:
    """In a rebalance, a worker releases its partitions before its sinks have committed."""
    if all(each.kind is not ChangeKind.TWO_PHASE_SINK_REMOVED for each in changes):
        return _STOP_WORKERS
    text = (
        "Stop all workers of the running version with SIGTERM, one at a time and 10 s apart, so "
        "that no rebalance interrupts a last commit in the removed sink."
    )
    return replace(_STOP_WORKERS, description=text)


def _iter_drain_steps(changes: Sequence[Change], situation: Situation) -> Iterator[Step]:
    start, drained = situation.build_command("worker"), ("lag", "--require-drained")
    yield Step(Action.STOP_PRODUCERS, "Stop the producers of the input topics.")
    yield Step(
        Action.WAIT,
        "Repeat this command until it succeeds. Then no record or row is on its way.",
        situation.build_command(*drained),
        Code.RUNNING,
    )
    yield _build_stop_step(changes)
    yield Step(
        Action.RUN,
        "Make sure that no window or timer has emitted more since. If one has, start the old "
        "workers, and repeat the last two steps.",
        situation.build_command(*drained),
        Code.RUNNING,
    )
    # Topics with equal counts grow together, so one command covers the tables with that count.
    targets = {e.detail: e.new[0] for e in changes if e.kind is ChangeKind.PARTITIONS_ADDED}
    for target in targets.values():
        command = situation.build_command("rescale", target, "--producers-stopped", "--execute")
        text = f"Add the partitions, and move the state. {_WHILE_MEMBERS_REMAIN}"
        yield Step(Action.WAIT, text, command, Code.RUNNING)
    yield from _iter_alter_steps(changes, _ALTERATIONS)
    yield Step(Action.START_WORKERS, "Start the workers with the new code.", start)
    yield Step(Action.START_PRODUCERS, "Start the producers.")


def _iter_reset_steps(changes: Sequence[Change], situation: Situation) -> Iterator[Step]:
    yield _STOP_WORKERS
    yield from _iter_alter_steps(changes, _ALTERATIONS)  # The reset checks the keys of sinks.
    yield Step(
        Action.WAIT,
        "An error has stopped the running version, so no blue/green cutover is possible. Reset the "
        "application instead: it then recomputes all tables from the input, and emits all results "
        f"again. {_WHILE_MEMBERS_REMAIN}",
        situation.build_command("reset", "--execute"),
    )
    start = situation.build_command("worker")
    yield Step(Action.START_WORKERS, "Start the workers with the new code.", start)


def _iter_upgrade_steps(changes: Sequence[Change], situation: Situation) -> Iterator[Step]:
    if situation.upgrade:
        text = "Make the new code the next version of a blue/green upgrade."
        yield _build_edit_step(text, situation.upgrade)
    if situation.former_time_topics:
        yield Step(Action.EDIT_CODE, describe_topics_in_former_time(situation.former_time_topics))
    yield from _iter_retiming_steps(changes, situation)
    start = situation.build_command("worker")
    replaced = sorted({each.subject for each in changes if each.kind in _REPLACEMENTS})
    for sink in replaced:
        yield Step(
            Action.EDIT_CODE,
            f"Give the sink {sink} a new table, or deploy its change separately: both versions "
            "open their sinks, and no table suits both declarations.",
            sink=sink,
        )
    yield from _iter_alter_steps([e for e in changes if e.subject not in replaced], _ADDITIONS)
    yield Step(Action.START_WORKERS, "Start workers with the new code next to the old ones.", start)
    yield Step(
        Action.RUN,
        "Cut over. The command waits until the new version has its state, and checks it.",
        situation.build_command("upgrade cutover", "--execute"),
    )
    yield _STOP_WORKERS
    yield Step(
        Action.WAIT,
        f"Remove the old version, once you need no rollback. {_WHILE_MEMBERS_REMAIN}",
        situation.build_command("upgrade finish", "--execute"),
        is_optional=True,
    )


def _iter_retiming_steps(changes: Sequence[Change], situation: Situation) -> Iterator[Step]:
    """A cutover compares the open windows of a table that has another event time."""
    pending = [each for each in changes if not each.is_accepted(situation.ignored)]
    retimed = {each.subject for each in pending if each.kind is ChangeKind.EVENT_TIME_CHANGED}
    reshaping = ChangeKind.RETENTION_CHANGED, ChangeKind.DEFINITION_CHANGED
    for name in sorted(retimed & {each.subject for each in changes if each.kind in reshaping}):
        yield Step(
            Action.EDIT_CODE,
            f"If {name} emits windows or unmatched records, change only its event time now, and "
            "deploy its other changes afterwards. Its open windows must be equal in both versions.",
        )


def _build_edit_step(purpose: str, arguments: Mapping[str, object]) -> Step:
    listed = ", ".join(f"{name}={value!r}" for name, value in arguments.items())
    return Step(Action.EDIT_CODE, f"{purpose} Set in App(): {listed}", app_arguments=arguments)

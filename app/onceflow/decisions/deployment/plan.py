"""Turns the changes between two versions of the code into the steps that deploy the new one."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum, auto

from onceflow.decisions.deployment.rules import Change, ChangeKind, Method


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
    """

    action: Action
    description: str
    command: Sequence[str] = ()
    code: Code = Code.NEW
    app_arguments: Mapping[str, object] = field(default_factory=dict[str, object])
    topic: str | None = None
    is_optional: bool = False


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


@dataclass(frozen=True, slots=True)
class Situation:
    """What a plan depends on, besides the changes.

    Attributes:
        app_path: ``MODULE:APP``.
        options: The options that each command needs, such as ``--broker``.
        has_run: Whether the application has committed anything.
        is_running: Whether any worker has not released its partitions.
        is_refused: Whether an error about misplaced keys has stopped the running version, which
            therefore cannot take part in a blue/green upgrade.
        ignored: The setting ``ignore_diagnostics`` of the new code.
        errors: The diagnostics that would stop a strict worker, and that the user intends.
        savepoint: A location for a savepoint.
        upgrade: The arguments that the new code lacks to be the next version of a blue/green
            upgrade.
        is_upgrade: Whether the new code already declares such an upgrade.
        prefix: What precedes each command, so that it acts on a copy (``--into``).
    """

    app_path: str
    options: Sequence[str] = ()
    has_run: bool = True
    is_running: bool = True
    ignored: Sequence[str] = ()
    errors: Sequence[str] = ()
    savepoint: str = ""
    upgrade: Mapping[str, object] = field(default_factory=dict[str, object])
    is_upgrade: bool = False
    prefix: Sequence[str] = ()
    is_refused: bool = False

    def build_command(self, name: str, *arguments: str) -> list[str]:
        return [*self.prefix, "onceflow", *name.split(), self.app_path, *arguments, *self.options]


def get_method(change: Change, ignored: Sequence[str]) -> Method:
    """Return what a change needs, unless ``ignore_diagnostics`` accepts its effect."""
    is_accepted = change.selector and not {change.selector, change.rule.diagnostic}.isdisjoint(
        ignored
    )
    return Method.ROLLING_RESTART if is_accepted else change.rule.method


def choose_method(changes: Sequence[Change], ignored: Sequence[str]) -> Method:
    methods = [Method.ROLLING_RESTART, *[get_method(each, ignored) for each in changes]]
    return max(methods, key=[*Method].index)


def plan_deployment(
    changes: Sequence[Change], situation: Situation, unknown: Sequence[str]
) -> DeploymentPlan:
    if not situation.has_run:
        start = Step(Action.START_WORKERS, "Start the workers.", situation.build_command("worker"))
        return DeploymentPlan(Method.FIRST_START, (), [start], unknown)
    method = Method.REBUILD if situation.is_upgrade else choose_method(changes, situation.ignored)
    if method is Method.REBUILD:
        steps = [*(_iter_reset_steps if situation.is_refused else _iter_upgrade_steps)(situation)]
    else:
        steps = [*_iter_restart_steps(method, changes, situation)]
    described = dict.fromkeys(_describe_change(each, situation.ignored) for each in changes)
    return DeploymentPlan(method, [*described], steps, unknown)


def _describe_change(change: Change, ignored: Sequence[str]) -> PlannedChange:
    method, text = get_method(change, ignored), f"{change.detail}. {change.rule.effect}"
    if method is not change.rule.method:
        text += " ignore_diagnostics accepts that."
    elif change.selector:
        text += f" To accept that, add {change.selector!r} to ignore_diagnostics."
    return PlannedChange(change.kind, change.subject, method, text)


def _iter_restart_steps(
    method: Method, changes: Sequence[Change], situation: Situation
) -> Iterator[Step]:
    if situation.errors:
        yield _build_edit_step(
            "Confirm that the state may be abandoned, or the strict workers do not start.",
            {"ignore_diagnostics": [*situation.ignored, *situation.errors]},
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
    backlogs = (ChangeKind.RECORDS_LEFT_BEHIND, ChangeKind.PARTITIONS_ADDED)
    has_backlog = any(each.kind in backlogs for each in changes)
    if method is Method.DRAIN_FIRST and (situation.is_running or has_backlog):
        yield from _iter_drain_steps(changes, situation)
    elif method is Method.ROLLING_RESTART and situation.is_running:
        text = "Restart the workers one at a time with the new code. Wait until each is ready."
        yield Step(Action.RESTART_WORKERS, text, start)
    else:
        if situation.is_running:
            yield _STOP_WORKERS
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


def _iter_drain_steps(changes: Sequence[Change], situation: Situation) -> Iterator[Step]:
    start, drained = situation.build_command("worker"), ("lag", "--require-drained")
    yield Step(Action.STOP_PRODUCERS, "Stop the producers of the input topics.")
    if not situation.is_running:
        text = "Start the workers of the running version again."
        yield Step(Action.START_WORKERS, text, start, Code.RUNNING)
    yield Step(
        Action.WAIT,
        "Repeat this command until it succeeds. Then no record or row is on its way.",
        situation.build_command(*drained),
        Code.RUNNING,
    )
    yield _STOP_WORKERS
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
    yield Step(Action.START_WORKERS, "Start the workers with the new code.", start)
    yield Step(Action.START_PRODUCERS, "Start the producers.")


def _iter_reset_steps(situation: Situation) -> Iterator[Step]:
    yield _STOP_WORKERS
    yield Step(
        Action.WAIT,
        "An error has stopped the running version, so no blue/green cutover is possible. Reset the "
        "application instead: it then recomputes all tables from the input, and emits all results "
        f"again. {_WHILE_MEMBERS_REMAIN}",
        situation.build_command("reset", "--execute"),
    )
    start = situation.build_command("worker")
    yield Step(Action.START_WORKERS, "Start the workers with the new code.", start)


def _iter_upgrade_steps(situation: Situation) -> Iterator[Step]:
    if situation.upgrade:
        text = "Make the new code the next version of a blue/green upgrade."
        yield _build_edit_step(text, situation.upgrade)
    start = situation.build_command("worker")
    if not situation.is_running:
        text = "Start the workers of the running version again."
        yield Step(Action.START_WORKERS, text, start, Code.RUNNING)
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


def _build_edit_step(purpose: str, arguments: Mapping[str, object]) -> Step:
    listed = ", ".join(f"{name}={value!r}" for name, value in arguments.items())
    return Step(Action.EDIT_CODE, f"{purpose} Set in App(): {listed}", app_arguments=arguments)

"""Refuses a deployment that abandons, splits or reinterprets state, or strands records or rows.

A worker decides before it creates a topic or joins its group. The manifest then stays as it is, so
every further start is refused too. ``onceflow check`` reports what a worker would refuse now.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple

from onceflow.decisions.commit.offset_metadata_codec import CommittedOffset
from onceflow.decisions.deployment.plan import (
    DeploymentPlan,
    choose_method,
    get_method,
    list_entries,
    plan_deployment,
)
from onceflow.decisions.deployment.refusals import list_harmful_changes
from onceflow.decisions.deployment.rules import LEFTOVERS, Change, ChangeKind, Method
from onceflow.engine.metadata import kinds
from onceflow.engine.runtime.deployment_planning import assess_deployment, create_situation
from onceflow.engine.runtime.deployment_review import DeploymentReview
from onceflow.engine.runtime.table_records import update_table_records
from onceflow.environment import env
from onceflow.errors import ConfigError, StorageFailed
from onceflow.ids import Partition
from onceflow.observe.diagnostic_kinds import DiagnosticKind
from onceflow.observe.diagnostics import DiagnosticReporter
from onceflow.observe.health import HeartbeatSource
from onceflow.state.data_files import read_file, replace_file

if TYPE_CHECKING:
    from onceflow.engine.runtime.component_wiring import EngineComponents

_BROKER_SESSION_S: Final = 45.0
"""Kafka's default session timeout, which the consumer protocol takes from the brokers."""

_EXPIRY_MARGIN_S: Final = 5.0
_RECHECK_S: Final = 1.0

_REBALANCE_S: Final = 10.0
"""How long a start waits for other members of the group to claim, and so to show their code."""


class _Verdict(NamedTuple):
    """The harmful changes of a start.

    Fields:
        peer_offsets: The offsets of the running workers, if only these make the changes harmful.
        needs_stop: Whether the changes are harmless only because no worker owns partitions.
    """

    harms: list[Change]
    peer_offsets: dict[Partition, CommittedOffset] | None = None
    needs_stop: bool = False


async def report_harmful_changes(components: EngineComponents) -> None:
    """Report what a worker that started now would refuse. Read the offset backup first."""
    verdict = await _judge(components, await _create_review(components), None, is_restart=False)
    for each in verdict.harms:
        _report(
            components.context.diagnostics, each, components.context.settings.ignore_diagnostics
        )


async def refuse_harmful_deployment(components: EngineComponents) -> None:
    """Raise `ConfigError` if this worker must not start. Read the offset backup first."""
    context, review = components.context, await _create_review(components)
    path = components.stores.directory / "parts" / (context.settings.worker_id or "worker")
    changelogs = [each.changelog for each in review.new.tables.values()]
    parts, last_parts = "\n".join(sorted([*changelogs, *review.program.sinks])).encode(), None
    with suppress(StorageFailed):  # Without the file, a restart is judged like a deployment.
        last_parts = read_file(path)
    review, harms = await _judge_start(components, review, is_restart=parts == last_parts)
    if harms:
        ignored = context.settings.ignore_diagnostics
        found = await assess_deployment(components, review, create_situation(components))
        for each in harms:
            _report(context.diagnostics, each, ignored)
        plan = plan_deployment(found.changes, found.situation, ())
        raise _build_error(
            harms, found.changes, plan, ignored, has_failed=found.situation.has_failed
        )
    await update_table_records(components, review, is_restart=parts == last_parts)
    if parts != last_parts:
        with suppress(StorageFailed):
            replace_file(path, parts)


async def _create_review(components: EngineComponents) -> DeploymentReview:
    return await DeploymentReview.create(components, components.offset_backup.store.snapshot)


async def _judge_start(
    components: EngineComponents, review: DeploymentReview, *, is_restart: bool
) -> tuple[DeploymentReview, list[Change]]:
    """Return the harms once they are certain.

    Two things can only look like old workers: a new worker that has claimed partitions since the
    manifest was read, and a killed one whose session has not expired. In a rebalance, on the other
    hand, old workers own nothing.
    """
    context, backup = components.context, components.offset_backup
    session_s = max(_BROKER_SESSION_S, context.settings.session_timeout_ms / 1000)
    until_s = env.monotonic() + session_s + _EXPIRY_MARGIN_S
    rebalanced_by_s = env.monotonic() + _REBALANCE_S
    first_offsets = None
    while True:
        context.health.record_heartbeat(HeartbeatSource.POLL)  # Nothing polls yet.
        harms, offsets, needs_stop = await _judge(
            components, review, context.settings.worker_id, is_restart=is_restart
        )
        may_wait = needs_stop and env.monotonic() < rebalanced_by_s
        if not (harms or (may_wait and await review.has_other_members())):
            return review, []
        if offsets or may_wait:
            await asyncio.sleep(_RECHECK_S)
        first_offsets = first_offsets or offsets
        is_certain = not offsets or offsets != first_offsets or env.monotonic() > until_s
        if (metadata := await backup.read_stable_metadata()).get(kinds.MANIFEST) != review.stored:
            review, first_offsets = await DeploymentReview.create(components, metadata), None
        elif harms and (is_certain or context.is_stopping):
            return review, harms


async def _judge(
    components: EngineComponents,
    review: DeploymentReview,
    worker_id: str | None,
    *,
    is_restart: bool,
) -> _Verdict:
    if not review.has_run:
        return _Verdict([])
    context = components.context
    ignored = context.settings.ignore_diagnostics
    changes = [
        each
        for each in await review.find_changes()
        if not context.diagnostics.is_silenced(_get_kind(each, ignored), each.diagnostic_subject)
    ]
    if not (suspects := list_harmful_changes(changes, ignored, has_peers=True)):
        return _Verdict([])
    offsets = await review.find_peer_offsets(worker_id)
    stored = await review.drop_changes_of_empty_tables(suspects)
    lasting = list_harmful_changes(stored, ignored, has_peers=False)
    sinks = [each for each in suspects if each.kind is ChangeKind.TWO_PHASE_SINK_REMOVED]
    if review.running.program is None:  # An inferred program has topics that are no longer read.
        suspects = [each for each in suspects if each in lasting or each in review.state_changes]
    harms = list_harmful_changes(suspects, ignored, has_peers=True, is_restart=is_restart)
    if offsets:
        return _Verdict(harms, None if any(each in lasting for each in harms) else offsets)
    if sinks and (cause := await review.explain_unfinished_sinks()):
        lasting.append(sinks[0]._replace(detail=cause.removesuffix(".")))
    return _Verdict(lasting, needs_stop=bool(harms) and not lasting)


def _get_kind(change: Change, ignored: Sequence[str]) -> DiagnosticKind:
    """Return the diagnostic of a change. Without a loss, it can only clash with old workers."""
    is_loss = change.selector and not change.is_accepted(ignored)
    return DiagnosticKind(change.rule.diagnostic) if is_loss else DiagnosticKind.UNSAFE_DEPLOYMENT


def _describe(change: Change, ignored: Sequence[str]) -> str:
    needs_stop = get_method(change, ignored) in (Method.STOP_AND_START, Method.DRAIN_FIRST)
    has_cause = change.kind in (*LEFTOVERS, ChangeKind.TWO_PHASE_SINK_REMOVED)
    cause = ", and workers of the previous version still run" * (needs_stop and not has_cause)
    return f"{change.kind} ({change.subject}): {change.detail}{cause}. {change.rule.effect}"


def _report(diagnostics: DiagnosticReporter, change: Change, ignored: Sequence[str]) -> None:
    action = "follow the deployment plan"
    kind, subject = _get_kind(change, ignored), change.diagnostic_subject
    if change.selector and not change.is_accepted(ignored):
        action += f". If the loss is intended, add {change.selector!r} to ignore_diagnostics"
    key = "table" if change.topic not in (subject, "") else "topic" if change.topic else "sink"
    meaning = _describe(change, ignored).removesuffix(".")
    diagnostics.report(kind, meaning=meaning, action=action, code=None, **{key: subject})


def _build_error(
    harms: Sequence[Change],
    changes: Sequence[Change],
    plan: DeploymentPlan,
    ignored: Sequence[str],
    *,
    has_failed: bool,
) -> ConfigError:
    goes_on = ", and the previous code can go on" * (not has_failed)
    lines = [
        f"This deployment is refused. Nothing was changed{goes_on}.",
        *dict.fromkeys(f"  {_describe(each, ignored)}" for each in harms),
        *[f"Hint: {e.detail}." for e in changes if e.kind is ChangeKind.AGENT_REMOVED and e.new],
        f"Deployment plan: {plan.label}",
        *plan.format_steps(),
    ]
    if (entries := list_entries(harms, ignored)) != [*ignored]:
        needs_stop = not choose_method(changes, entries).is_rolling
        stop = "stop all old workers, and " * needs_stop
        lines += [
            f"If the loss is intended, {stop}set in App():",
            f"  ignore_diagnostics={entries}",
        ]
    if any(each.kind is ChangeKind.INPUT_REMOVED for each in harms):
        lines.append("If the running workers are another application, give this one another id.")
    lines.append("See 'onceflow docs deploying-changes'.")
    return ConfigError("\n".join(lines))

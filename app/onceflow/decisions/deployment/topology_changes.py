"""Finds the agents, topics and sinks that new code adds or removes, and its other options."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Mapping

from onceflow.decisions.deployment.rules import Change, ChangeKind
from onceflow.decisions.upgrade.table_manifest import FUNCTION, ProgramDefinition, TopicUse

_LEADER_PARTITIONS = 1


def list_changed_topics(before: ProgramDefinition, now: ProgramDefinition, app_id: str) -> set[str]:
    """Return the topics that only one version reads.

    A repartition topic has the application id or not, depending on the application's first start.
    """
    names = [
        {
            name if use is TopicUse.INPUT else name.removeprefix(f"{app_id}-"): name
            for name, use in program.topics.items()
        }
        for program in (before, now)
    ]
    both = names[0].keys() & names[1].keys()
    changed = {name for each in names for short, name in each.items() if short not in both}
    return changed - (before.topics.keys() & now.topics.keys())


def match_moved_agents(before: Collection[str], now: Collection[str]) -> dict[str, str]:
    """Map new names of agents to old ones, where only the module in the name has changed."""
    removed, added = sorted({*before} - {*now}), sorted({*now} - {*before})
    pairs = [
        (new, old)
        for new in added
        for old in removed
        if new.rpartition(".")[2] == old.rpartition(".")[2]
    ]
    counts = Counter(name for pair in pairs for name in pair)
    return {new: old for new, old in pairs if counts[new] == counts[old] == 1}


def _describe_move(new: str, old: str) -> str:
    return (
        f'{old} seems to have moved to {new}. Keep its name with name="{old}" in app.agent(), or '
        f'pass renamed="{new}={old}" in a blue/green upgrade'
    )


def compare_agents(before: ProgramDefinition, now: ProgramDefinition) -> Iterator[Change]:
    for name in sorted({*now.agents} - {*before.agents}):
        yield Change(ChangeKind.AGENT_ADDED, name, "the agent is new")
    moved = match_moved_agents(before.agents, now.agents)
    for new, old in moved.items():
        yield Change(ChangeKind.AGENT_REMOVED, old, _describe_move(new, old), new=(new,))
    for name in sorted({*before.agents} - {*now.agents, *moved.values()}):
        yield Change(ChangeKind.AGENT_REMOVED, name, "the new code has no agent of this name")


def compare_topics(
    before: ProgramDefinition, now: ProgramDefinition, app_id: str, counts: Mapping[str, int]
) -> Iterator[Change]:
    """Compare the subscriptions. ``counts`` has the partition counts of both versions' topics."""
    for name in sorted(list_changed_topics(before, now, app_id)):
        is_added = name in now.topics
        own, other = (now, before) if is_added else (before, now)
        use, detail = own.topics[name], f"only the {'new code' if is_added else 'running version'}"
        shared_counts = {_LEADER_PARTITIONS, *[counts[each] for each in other.topics]}
        if is_added and use is TopicUse.PENDING:
            kind = ChangeKind.KEY_ORDER_ADDED
        elif not is_added and use is not TopicUse.INPUT:
            kind = ChangeKind.INTERNAL_TOPIC_REMOVED
        elif counts[name] not in shared_counts:
            kind = ChangeKind.SEPARATE_TOPIC_CHANGED
        else:
            kind = ChangeKind.TOPIC_ADDED if is_added else ChangeKind.INPUT_REMOVED
        yield Change(kind, name, f"{detail} reads this topic", name)


def compare_sinks(before: ProgramDefinition, now: ProgramDefinition) -> Iterator[Change]:
    for name, outbox in sorted(now.sinks.items() - before.sinks.items()):
        detail = f"the sink for {now.sink_labels.get(name) or name} is new"
        yield Change(ChangeKind.SINK_ADDED, name, detail, outbox)
    for name, outbox in sorted(before.sinks.items() - now.sinks.items()):
        kind = ChangeKind.OUTBOX_SINK_REMOVED if outbox else ChangeKind.TWO_PHASE_SINK_REMOVED
        detail = f"the new code lacks this sink for {before.sink_labels.get(name) or name}"
        yield Change(kind, name, detail, outbox)


def compare_options(before: ProgramDefinition, now: ProgramDefinition) -> Iterator[Change]:
    """Compare the options and functions that both versions describe."""
    for declaration in sorted(before.options.keys() & now.options.keys()):
        old, new = before.options[declaration], now.options[declaration]
        changed = [name for name in new if old.get(name, new[name]) != new[name]]
        edited = [name for name in changed if FUNCTION in old[name] and FUNCTION in new[name]]
        subject = declaration.partition(" ")[2] or declaration
        if values := [f"{e} is {new[e]} instead of {old[e]}" for e in changed if e not in edited]:
            yield Change(ChangeKind.OPTION_CHANGED, subject, ", ".join(values))
        if known := [name for name in edited if FUNCTION not in (old[name], new[name])]:
            yield Change(ChangeKind.FUNCTION_CHANGED, subject, f"its {' and '.join(known)} changed")

"""Keeps a retry from blocking the record that it needs.

A merge waits for a record that is being retried. If that record failed because a table lacked an
entry, and a slightly newer record of the merge writes the entry, no retry could succeed. So the
table's *suppliers* go ahead, and `ordering.input_merge` stops them as soon as the entry exists.

The entry may never come. In a backlog, the suppliers would then run to its end, and all later
lookups would see rows from the future. So they go only about as far as they would have got in live
processing. They go further only for a fetched record that may hold the entry.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable
from typing import TYPE_CHECKING, Final

from onceflow.decisions.order.table_suppliers import find_suppliers
from onceflow.engine.execution.missed_lookups import EntryWait, MissedLookup
from onceflow.environment import env
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger

if TYPE_CHECKING:
    from onceflow.decisions.error_policy import FailurePolicy, RecordFailure
    from onceflow.engine.execution.record_event import RecordEvent
    from onceflow.engine.ordering.input_merge import MergedInput
    from onceflow.engine.ordering.merged_inputs import MergedInputs
    from onceflow.engine.topology.dataflow_graph import DataflowGraph

log = EventLogger(__name__)

_LEAD_MS_MIN: Final = 100
"""The lead after the first failure if the backoff is shorter. Each failure doubles the lead."""

_KEY_LEAD_MS_MAX: Final = 60_000
"""How much newer a record with the missing key may be, if reaching it overtakes further records.

It covers the skew between producers. Beyond it, one dead letter does less harm than many lookups
that see the future.
"""

_KNOWN_WRITERS_FAILURES_MAX: Final = 6
"""After more failures, an agent that has only read the table so far counts as a writer too."""

_WARNING_INTERVAL_S: Final = 60


class EntryWaitPlanner:
    """Decides after each failure which inputs may overtake the failed record, and how far."""

    def __init__(self, merges: MergedInputs, graph: DataflowGraph, policy: FailurePolicy) -> None:
        self._merges, self._graph, self._policy = merges, graph, policy
        self._warned_s: dict[str, float] = {}

    def on_failure(self, record: RecordEvent, failure: RecordFailure) -> None:
        """Handle a failed attempt. Its writes must not have been undone yet.

        An entry that the attempt has written itself, as in ``table[key] += 1``, is not awaited.
        """
        merged = self._merges.find_input(failure.partition)
        if merged is None or failure.count > 1 or self._policy.get_action_if_not_retried(failure):
            return
        wait = self._merges.entry_waits.setdefault((failure.partition, failure.offset), EntryWait())
        wait.failures += 1
        options = self._policy.get_options(failure.agent)
        # An error that may be transient gets one retry in order, if the record can spare it.
        first = 1 if failure.cause or options.retries_max == 1 else 2
        if not first <= wait.failures <= options.retries_max:
            return
        if not (suppliers := self._pair_with_suppliers(record, wait.failures)):
            return
        order = self._graph.order
        strict = order.list_time_ordered_agents(order.merges[failure.partition.topic])
        self._warn(failure, suppliers, strict)
        if not strict:
            wait.suppliers, wait.failed_s = suppliers, env.monotonic()
            wait.lead_ms = 2 * wait.lead_ms + max(options.backoff_s * 1000, _LEAD_MS_MIN)
            wait.until_ms = max(wait.until_ms, _find_limit_ms(merged, record, wait))
            self._merges.on_progress(failure.partition)

    def _pair_with_suppliers(
        self, record: RecordEvent, failures: int
    ) -> list[tuple[MissedLookup, set[str]]]:
        # A default that was changed in place would have become the entry.
        written = record.held_values.find_changed_tables() if record.held_values else ()
        lookups = [each for each in record.missed_lookups or () if not each.is_table_written()]
        missed = [each for each in lookups if each.table not in written and each.is_missing()]
        if not missed:
            return []
        graph, topic = self._graph, record.batch.partition.topic
        stored = graph.list_valid_stored_edges() if failures <= _KNOWN_WRITERS_FAILURES_MAX else []
        edges, observed = graph.map_edges_to_origins(), {each.edge for each in stored}
        topics = {
            table: find_suppliers(graph.order, edges, observed, table, topic)
            for table in {each.table for each in missed}
        }
        return [(each, topics[each.table]) for each in missed if topics[each.table]]

    def _warn(
        self,
        failure: RecordFailure,
        suppliers: list[tuple[MissedLookup, set[str]]],
        strict_agents: list[str],
    ) -> None:
        if env.monotonic() - self._warned_s.get(failure.agent, -math.inf) < _WARNING_INTERVAL_S:
            return
        self._warned_s[failure.agent] = env.monotonic()
        lookup, topics = suppliers[-1]
        cause = f"the failed record found no entry in {lookup.table}"
        others = f"newer records of {', '.join(sorted(topics))}"
        where = {
            "agent": failure.agent,
            "table": lookup.table,
            "topic": failure.partition.topic,
            "partition": failure.partition.number,
            "offset": failure.offset,
        }
        if strict_agents:
            names = ", ".join(strict_agents)
            log.warning(
                LogEvent.RETRY_BLOCKS_TABLE,
                **where,
                meaning=f"{cause}, and {others} wait for its retries; if one of them writes the "
                "entry, no retry can succeed",
                action="keep such records in a table until the entry comes, or "
                f'remove order="time" from {names}',
            )
        else:
            log.warning(
                LogEvent.RETRY_OVERTAKEN,
                **where,
                meaning=f"{cause}, so {others} go ahead until the entry exists; the records that "
                "they overtake see their changes",
                action="none, if entries can arrive after their first lookup; to keep the order "
                'instead, give the agent order="time"',
            )


def _find_limit_ms(merged: MergedInput, record: RecordEvent, wait: EntryWait) -> float:
    run = record.batch.run
    if (record_ms := merged.get_times(run)[record.index]) < 0:
        return math.inf
    topics = wait.find_awaited_topics()
    suppliers = [peer for peer in merged.list_peers() if peer.partition.topic in topics]
    others = [each for each in merged.group.inputs.values() if each not in suppliers]
    times_ms = (ms for e in others for each in e.list_unfinished_runs() for ms in e.get_times(each))
    next_ms = min((each for each in times_ms if each > record_ms), default=math.inf)
    missing = {*_guess_record_keys(each.key for each, _ in wait.suppliers)}
    related = {*missing, run.keys[record.index], None}
    return max(
        record_ms + wait.lead_ms,
        *[_find_last_match_ms(each, missing, record_ms + _KEY_LEAD_MS_MAX) for each in suppliers],
        *[_find_last_match_ms(each, related, next_ms) for each in suppliers],
    )


def _guess_record_keys(table_keys: Iterable[object]) -> Iterable[bytes]:
    for key in table_keys:
        text = key if isinstance(key, bytes) else str(key).encode(errors="replace")
        yield from (text, b'"%b"' % text)


def _find_last_match_ms(
    supplier: MergedInput, keys: Collection[bytes | None], limit_ms: float
) -> float:
    """Return the merge time of the last fetched record up to a limit that has one of ``keys``."""
    found_ms = highest_ms = -math.inf
    for run in supplier.list_unfinished_runs():
        for key, at_ms in zip(run.keys, supplier.get_times(run), strict=True):
            highest_ms = max(highest_ms, at_ms)
            if highest_ms > limit_ms:
                return found_ms
            if key in keys:
                found_ms = highest_ms
    return found_ms

"""What must be true of each output when it is committed, even if a later one replaces it."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterator
from math import inf

from onceflow.ids import Partition
from onceflow.simulation.kafka import CommittedTransaction, StoredRecord
from onceflow.simulation.scheduler import START_WALL_S
from onceflow.simulation.simulation import GuaranteeViolation
from simulation.workers.inputs import partition_of, value_of
from simulation.workers.ledger import Ledger, Output, ids_in
from simulation.workers.library import SENTINEL, Item
from simulation.workers.model import (
    DIRECT_SOURCES,
    JOIN_SOURCES,
    LIST_STYLES,
    MODELLED_STEPS,
    TIMER_DELAY_S,
    WINDOW_S,
    Agent,
    Restart,
    Step,
)
from simulation.workers.oracle import Processed, tag_of
from simulation.workers.oracle_joins import check_table_join_commit
from simulation.workers.oracle_time import FIXED_WINDOWS, SESSIONS, check_aggregate_changes
from simulation.workers.table_models import MODELS, WindowModel, operate
from simulation.workers.versions import common_name


class OutputChecker:
    """Checks the outputs that each commit adds to a ledger."""

    def __init__(self, ledger: Ledger) -> None:
        self._ledger = ledger
        self._checked: defaultdict[str, int] = defaultdict(int)
        self._models: dict[tuple[str, int], object] = {}

    def check_commit(
        self, transaction: CommittedTransaction, processed: Processed
    ) -> Iterator[GuaranteeViolation]:
        ledger = self._ledger
        new = {kind: found[self._checked[kind] :] for kind, found in ledger.outputs.items()}
        self._checked.update({kind: len(found) for kind, found in ledger.outputs.items()})
        for agent, deliveries in processed.items():
            items = {tag_of(agent, each): Item(agent.name, *each[:3]) for each in deliveries}
            for kind, outputs in new.items():
                for output in outputs:
                    if kind == "closed":
                        yield from self._check_window(agent, output)
                    elif item := items.get(str(output.fields[0])):
                        yield from self._check_output_of_item(agent, kind, item, output)
        for record in transaction.records:
            yield from self._check_copy(record)
        yield from check_aggregate_changes(ledger, processed)
        yield from check_table_join_commit(ledger, transaction)

    def _check_output_of_item(
        self, agent: Agent, kind: str, item: Item, output: Output
    ) -> Iterator[GuaranteeViolation]:
        plan = self._ledger.plan
        time_ms = item.time_ms
        if kind == "fired" and agent.source not in JOIN_SOURCES:
            time_ms += TIMER_DELAY_S * 1000
            if self._get_stream_time_ms(agent, output) < time_ms + plan.grace_s * 1000:
                yield GuaranteeViolation("timer: fired early", str(output))
        has_own_time = agent.source not in JOIN_SOURCES and agent.style not in LIST_STYLES
        if has_own_time and _has_event_time(output) and output.timestamp_ms != time_ms:
            yield GuaranteeViolation(f"{kind}: wrong timestamp", f"{output}, expected {time_ms}")
        if kind in MODELLED_STEPS:
            place = agent.table(Step(kind)), partition_of(plan, item.key)
            model = self._models.setdefault(place, MODELS[kind]())
            if isinstance(model, WindowModel):
                model.now_ms = item.time_ms
            if output.fields[1] != (expected := operate(kind, model, item, plan.seed)):
                detail = f"{item.tag} saw {output.fields[1]}, expected {expected}"
                yield GuaranteeViolation(f"{kind}: differs from its model", detail)

    def _check_window(self, agent: Agent, output: Output) -> Iterator[GuaranteeViolation]:
        table, (start_s, end_s), _ = output.fields
        for step in agent.steps:
            if step in (*FIXED_WINDOWS, *SESSIONS, Step.EXPIRING) and agent.table(step) == table:
                end_ms = round((end_s if step in SESSIONS else start_s + WINDOW_S) * 1000)
                grace_ms = 0 if step is Step.EXPIRING else self._ledger.plan.grace_s * 1000
                if self._get_stream_time_ms(agent, output) < end_ms + grace_ms:
                    yield GuaranteeViolation(f"{step}: closed early", str(output))
                if _has_event_time(output) and not start_s * 1000 <= output.timestamp_ms <= end_ms:
                    yield GuaranteeViolation(f"{step}: wrong timestamp", str(output))

    def _get_stream_time_ms(self, agent: Agent, output: Output) -> float:
        """Return an upper bound of the watermark at which a callback has sent an output."""
        plan = self._ledger.plan
        if plan.idle_after_s or plan.is_bounded:
            return inf
        if agent.source in DIRECT_SOURCES and plan.restart is not Restart.RESCALE:
            return output.stream_times_ms[Partition(agent.source, partition_of(plan, output.key))]
        return max(output.stream_times_ms.values())

    def _check_copy(self, record: StoredRecord) -> Iterator[GuaranteeViolation]:
        """Check that a dead letter or a late record has the key and value of its original."""
        name, original = common_name(record.topic), self._ledger.records.get(ids_in(record.value))
        is_copy = name == "dead-letter" or name.startswith("late-")
        has_pairs = any(each.source in JOIN_SOURCES for each in self._ledger.plan.agents)
        if is_copy and original and not has_pairs and SENTINEL not in original.id:
            decode = bytes if original.is_malformed else json.loads
            has_key = any(each.encode() in record.key for each in (original.key, original.group))
            if not has_key or decode(record.value) != decode(value_of(original)):
                yield GuaranteeViolation("copy differs from its original", f"{record}: {original}")


def _has_event_time(output: Output) -> bool:
    """Return whether an output has inherited a timestamp, instead of getting the current time."""
    return output.timestamp_ms < (START_WALL_S - 1000) * 1000

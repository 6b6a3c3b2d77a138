"""Faults that a test puts into the product, to show that each oracle can fail."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import pytest

from onceflow.coordinator import transaction_log_state_machine
from onceflow.coordinator.messages import Leased
from onceflow.engine.intake import misrouted_records
from onceflow.errors import DataAtRisk
from onceflow.operate import reset_review
from onceflow.operate.dlq import key_placement
from onceflow.operate.rescale import execute
from simulation.operations.design import Design, Step

_BAD = {"has_bad_payments": True}


class Fault(NamedTuple):
    """A fault, a design that meets it, and the kind of problem that must be reported."""

    insert: Callable[[pytest.MonkeyPatch], None]
    design: Design
    kind: str


def _replay_to_the_old_partition(patch: pytest.MonkeyPatch) -> None:
    async def find_none(*_):
        return {}

    patch.setattr(key_placement, "find_key_placements", find_none)
    patch.setattr(misrouted_records, "_find_correct_partition", lambda _, run, __: run.number)


def _allow_a_reset_after_a_replay(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(reset_review, "block_reset_if_redrives_duplicate", lambda plan, *_: plan)


def _refuse_after_the_rescale(patch: pytest.MonkeyPatch) -> None:
    def rescale_and_refuse(*arguments):
        rescale(*arguments)
        raise DataAtRisk("Nothing was changed.")

    rescale = execute.execute_rescale
    patch.setattr(execute, "execute_rescale", rescale_and_refuse)


def _reject_reports(patch: pytest.MonkeyPatch) -> None:
    def reject_all_but_leases(batch):
        return None if any(isinstance(each, Leased) for each in batch.changes) else "rejected"

    patch.setattr(transaction_log_state_machine, "find_command_error", reject_all_but_leases)


FAULTS = {
    "replay to the old partition": Fault(
        _replay_to_the_old_partition,
        Design((Step("rescale", **_BAD),), has_key_order=True),
        "wrong balance",
    ),
    "reset after a replay": Fault(
        _allow_a_reset_after_a_replay,
        Design((Step("replay", **_BAD), Step("reset")), partitions=1),
        "payment counted twice",
    ),
    "late refusal": Fault(
        _refuse_after_the_rescale,
        Design((Step("rescale"),), partitions=1),
        "a refusal or a dry run wrote",
    ),
    "rejected reports": Fault(
        _reject_reports,
        Design((), has_two_phase=True, partitions=1),
        "false alert OnceflowRecordIncomplete",
    ),
}

"""``onceflow rescale``: adds partitions to a stopped application, and redistributes its state.

``operate.rescale.planning`` plans the rescale, and ``operate.rescale.execute`` performs it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from importlib import import_module
from typing import TYPE_CHECKING, Annotated, Any

import typer

from onceflow.cli.accept_option import accept_option
from onceflow.cli.console_output import print_message, print_result, print_table
from onceflow.cli.reset import load_app_and_in_doubt_txns
from onceflow.cli.shared_options import (
    ExecuteOption,
    OutputOption,
    parse_argument_with_regex,
    with_dataclass_options,
)
from onceflow.cli.target_app_options import AppPath, BrokerOption
from onceflow.cli.transaction_log_connection import CoordinatorCliOptions, Endpoints, TimeoutOption
from onceflow.decisions.harms import HarmName
from onceflow.errors import ConfigError
from onceflow.public_names import repr_error

if TYPE_CHECKING:
    from onceflow.operate.rescale.planning import RescalePlan, RescaleRequest
    from onceflow.operate.rescale.unread_records import TopicBacklog

app = typer.Typer()


@dataclass(frozen=True, slots=True)
class RescaleCliOptions:
    """The command-line options of ``onceflow rescale``."""

    settle_s: Annotated[
        float,
        typer.Option(
            "--settle",
            ge=0,
            description="Settling time in seconds: how long producers may need to learn the new "
            "partition count. Use a few times their metadata.max.age.ms.",
        ),
    ] = 900.0
    producers_stopped: Annotated[
        bool,
        typer.Option(
            "--producers-stopped",
            description="Confirm that all producers of the input are stopped, or were restarted "
            "after the partitions were added. This skips the settling time.",
        ),
    ] = False
    settled: Annotated[
        list[str] | None,
        typer.Option(
            "--settled",
            metavar="TOPIC",
            description="Confirm that all producers of this topic use its present partition count, "
            "because they were restarted after it grew, or the settling time has passed since. "
            "If all growing inputs are settled at COUNT, the state moves in this run. Repeatable.",
        ),
    ] = None
    shuffle: Annotated[
        bool,
        typer.Option(
            "--shuffle",
            description="Read no input between the two runs, even if COUNT is a multiple. The "
            "command does so by itself if records could overtake a timer or a window's callback. "
            "A shuffle cannot be undone.",
        ),
    ] = False
    record_keys: Annotated[
        list[str] | None,
        typer.Option(
            "--record-key",
            metavar="TABLE=MODULE:FUNCTION",
            description="A function that returns the record key for a key of this table, if the "
            "two differ. TABLE=same confirms that they are equal when the table has too few "
            "entries to verify it. Repeatable.",
        ),
    ] = None
    undo: Annotated[
        bool,
        typer.Option(
            "--undo",
            description="Move the state back to the old partitions, and let workers process only "
            "those. This is possible until a worker has started after the move. The topics keep "
            "their new partitions.",
        ),
    ] = False
    accept: Annotated[
        list[str] | None,
        accept_option(
            HarmName.REORDERED_INPUT, HarmName.UNMATCHED_WINDOWS, HarmName.INCOMPLETE_STATE
        ),
    ] = None
    endpoints: Endpoints = None
    timeout_s: TimeoutOption = 30.0

    def to_request(self, topic: str) -> RescaleRequest:
        """Build a `RescaleRequest` from these options and ``topic``, such as ``orders=32``."""
        from onceflow.operate.rescale.planning import (
            InputProducerRunState,
            RescaleDirection,
            RescaleRequest,
        )

        what = "topic and partition count (TOPIC=COUNT, for example orders=32)"
        name, count = parse_argument_with_regex(topic, r"(.+)=([0-9]+)", what)
        what = "value for --record-key (TABLE=MODULE:FUNCTION or TABLE=same)"
        keys: dict[str, str] = {}
        for each in self.record_keys or []:
            table, keys[table] = parse_argument_with_regex(each, r"([^=]+)=(.+)", what)
        return RescaleRequest(
            name,
            int(count),
            self.settle_s,
            InputProducerRunState.STOPPED
            if self.producers_stopped
            else InputProducerRunState.RUNNING,
            keys,
            RescaleDirection.BACK if self.undo else RescaleDirection.FORWARD,
            frozenset(self.settled or ()),
            self.shuffle,
            frozenset(self.accept or ()),
        )


@app.command()
@with_dataclass_options(RescaleCliOptions)
def rescale(
    growing: RescaleCliOptions,
    app_path: AppPath,
    topic: Annotated[
        str,
        typer.Argument(
            metavar="TOPIC=COUNT",
            description="An input topic and its new partition count, which may be the count to "
            "which another tool has raised it.",
        ),
    ],
    *,
    execute: ExecuteOption = False,
    broker: BrokerOption = None,
    output: OutputOption = "table",
) -> None:
    """Increase the partition count and redistribute state.

    Stop all workers first. The application's topics that have the same
    partition count as TOPIC grow with it. Without --execute, the command is a
    dry run.

    A rescale takes two runs, because producers need time to learn the new
    partition count: the first run adds the partitions, and the second moves
    the state. With --producers-stopped, or with --settled after another tool
    has added the partitions, one run is enough. Each run ends with the steps
    that are still due.

    The command changes nothing and exits with code 4 if workers are running, if
    unread records would be separated from their state, or if a transaction is
    in doubt. If the command is interrupted, run it again. See
    'onceflow docs rescaling'.

    Example: onceflow rescale shop:app orders=32 --execute
    """
    from onceflow.decisions.rescale_plan import RescaleStage
    from onceflow.engine.clients.topic_creation import get_topic_plans
    from onceflow.engine.runtime.runtime import get_runtime
    from onceflow.operate.repair.changelog_check import survey_changelogs
    from onceflow.operate.rescale.execute import (
        collect_rescale_facts,
        execute_rescale,
        survey_backlogs,
    )
    from onceflow.operate.rescale.next_steps import iter_next_steps
    from onceflow.operate.rescale.planning import (
        check_rescale_allowed,
        is_rescale_in_progress,
        plan_rescale,
    )
    from onceflow.operate.stopped_app.fencing import fence_earlier_reset
    from onceflow.operate.upgrade_version_history import find_standby_copy_blockers

    request = growing.to_request(topic)
    coordinator = CoordinatorCliOptions(endpoints=growing.endpoints, timeout_s=growing.timeout_s)
    application, in_doubt = load_app_and_in_doubt_txns(
        app_path, broker, coordinator, is_executed=execute
    )
    if execute:
        fence_earlier_reset(application)
    facts = asyncio.run(
        collect_rescale_facts(application, request, in_doubt, import_function, print_message)
    )
    if not is_rescale_in_progress(facts.state.committed):
        survey = asyncio.run(survey_changelogs(application))
        survey.require_complete(application.conf.id)
        facts = replace(facts, harms=[*facts.harms, *survey.iter_harms_of_moving(facts.topics)])
    plan = plan_rescale(application.conf.id, request, facts)
    runtime = get_runtime(application)
    standby_blockers = asyncio.run(find_standby_copy_blockers(runtime, has_same_layout=False))
    plan = replace(plan, refusals=[*plan.refusals, *standby_blockers])
    for line in plan.accepted:
        print_message(line)
    if execute:
        check_rescale_allowed(plan)
    moved = (
        execute_rescale(application, plan, facts, import_function, print_message)
        if execute
        else None
    )
    backlogs = [] if execute or facts.misplaced else survey_backlogs(application, facts)
    steps = [*iter_next_steps(request, plan, facts, get_topic_plans(application))]
    document = build_rescale_document(plan, moved, backlogs, steps, is_shuffle=facts.is_shuffle)
    print_result(document, output, print_rescale_plan)
    check_rescale_allowed(plan)
    if execute and plan.stage is RescaleStage.DONE:
        print_message("The rescale is complete.")
    print_message("Next steps:" if execute else "Steps after this run:")
    for number, step in enumerate(steps, 1):
        print_message(f"{number}. {step}")
    if not execute:
        print_message("Dry run: nothing was changed. Add --execute to apply this plan.")


def import_function(text: str) -> Any:
    """Import and return the object that ``module:name`` refers to."""
    module, _, name = text.partition(":")
    try:
        return vars(import_module(module))[name]
    except (ImportError, KeyError, ValueError) as error:
        raise ConfigError(
            f"Cannot import {text}: {repr_error(error)}. Nothing was changed. Specify the function "
            "as module:name."
        ) from error


def build_rescale_document(
    plan: RescalePlan,
    moved: int | None,
    backlogs: Sequence[TopicBacklog] = (),
    next_steps: Sequence[str] = (),
    *,
    is_shuffle: bool = False,
) -> dict[str, Any]:
    """Return the JSON output of ``onceflow rescale``. The field names are a public interface.

    ``moved`` is the number of table entries that were moved, or None for a dry run.
    """
    return {
        "app": plan.app_id,
        "is_executed": moved is not None,
        "stage": plan.stage,
        "refusals": plan.refusals,
        "topics": [
            {"topic": name, "from": at.before, "to": at.count}
            for name, at in sorted(plan.topics.items())
        ],
        "tables": plan.tables,
        "rows": plan.rows if moved is None else moved,
        "expected_s": plan.expected_s,
        "is_shuffle": is_shuffle,
        "backlogs": [each._asdict() for each in backlogs],
        "next_steps": [*next_steps],
    }


def print_rescale_plan(document: Mapping[str, Any]) -> None:
    """Print the result of ``onceflow rescale``. In a dry run, print what it would do."""
    from onceflow.operate.rescale.unread_records import TopicBacklog

    print_table(document["topics"], title="topics that grow together")
    for each in document["backlogs"]:
        print_message(TopicBacklog(**each).describe())
    if document["stage"] == "settling" and document["is_shuffle"]:
        print_message("Workers read no input until a second run has moved the state.")
    elif document["stage"] == "settling":
        print_message(
            "Workers do not read the new partitions until a second run has moved the state."
        )
    elif document["is_executed"]:
        print_message(f"Table entries moved: {document['rows']:,}")
    else:
        print_message(
            f"Table entries to move: at most {document['rows']:,}. Estimated time: "
            f"{document['expected_s']} s."
        )

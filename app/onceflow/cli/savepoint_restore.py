"""``onceflow savepoint restore``: gives a stopped application the state of a savepoint."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any

import typer

from onceflow.cli.accept_option import accept_option
from onceflow.cli.console_output import (
    format_utc_time,
    print_message,
    print_result,
    print_table,
    print_text,
)
from onceflow.cli.reset import (
    UNCHANGED_BY_RESET,
    load_app_and_in_doubt_txns,
    parse_partition_offset,
    summarize_offset_changes,
)
from onceflow.cli.shared_options import (
    LISTED_PARTITIONS_MAX,
    TIMESTAMP_FORMATS,
    AllPartitionsOption,
    ExecuteOption,
    OutputOption,
    parse_argument_with_regex,
    parse_time_argument,
    with_dataclass_options,
)
from onceflow.cli.target_app_options import AppPath, BrokerOption
from onceflow.cli.transaction_log_connection import CoordinatorCliOptions, Endpoints, TimeoutOption
from onceflow.decisions.harms import REWIND_HARMS, HarmName
from onceflow.output_name_suffix import SUFFIX_VARIABLE

if TYPE_CHECKING:
    from onceflow.operate.savepoint.restore_plan import RestorePlan, RestoreRequest


@dataclass(frozen=True, slots=True)
class RestoreCliOptions:
    """The options that adapt a savepoint to the application and its input."""

    drop: Annotated[
        list[str] | None,
        typer.Option(
            "--drop",
            metavar="NAME",
            description="Leave out this table, join or topic of the savepoint. Repeatable.",
        ),
    ] = None
    renames: Annotated[
        list[str] | None,
        typer.Option(
            "--renamed",
            metavar="NEW=OLD",
            description="A table, join, agent or topic that has another name in the savepoint. "
            "Repeatable.",
        ),
    ] = None
    into: Annotated[
        str | None,
        typer.Option(
            "--into",
            metavar="SUFFIX",
            description="Restore a copy with its own id and outputs, which 'onceflow worker --into "
            "SUFFIX' runs. The original may keep running.",
        ),
    ] = None
    to: Annotated[
        str | None,
        typer.Option(
            "--to",
            description="Where to start reading the input, instead of at the savepoint's offsets: "
            f"earliest, latest, or a time: {TIMESTAMP_FORMATS}.",
        ),
    ] = None
    offsets: Annotated[
        list[str] | None,
        typer.Option(
            "--offset",
            metavar="TOPIC:PARTITION=OFFSET",
            description="Start offset of one input partition. Repeatable.",
        ),
    ] = None
    skipped_topics: Annotated[
        list[str] | None,
        typer.Option(
            "--at-end",
            metavar="TOPIC",
            description="Skip the records that this topic has received since the savepoint, "
            "because the application is its only producer and will write them again. Repeatable.",
        ),
    ] = None
    sent_back_skipped: Annotated[
        bool,
        typer.Option(
            "--sent-back-skipped",
            description="Confirm that the agents skip the copies that 'onceflow dlq replay' has "
            "written of records that failed after the savepoint.",
        ),
    ] = False
    accept: Annotated[
        list[str] | None,
        accept_option(*REWIND_HARMS, HarmName.STALE_STATE, HarmName.UNDELIVERED_ROWS),
    ] = None
    endpoints: Endpoints = None
    timeout_s: TimeoutOption = 30.0

    def to_request(self) -> RestoreRequest:
        from onceflow.operate.reset.planning import ResetStartPosition
        from onceflow.operate.savepoint.restore_plan import RestoreRequest

        start_at = time_ms = None
        if self.to in (ResetStartPosition.EARLIEST, ResetStartPosition.LATEST):
            start_at = ResetStartPosition(self.to)
        elif self.to is not None:
            start_at, time_ms = ResetStartPosition.TIME, parse_time_argument(self.to)
        what = "rename (NEW=OLD, for example balances=totals)"
        pairs = [parse_argument_with_regex(e, r"([^=]+)=([^=]+)", what) for e in self.renames or ()]
        return RestoreRequest(
            start_at,
            time_ms,
            dict(map(parse_partition_offset, self.offsets or ())),
            frozenset(self.skipped_topics or ()),
            frozenset(self.drop or ()),
            {each[0]: each[1] for each in pairs},
            self.sent_back_skipped,
            frozenset(self.accept or ()),
        )


@with_dataclass_options(RestoreCliOptions)
def restore(
    options: RestoreCliOptions,
    app_path: AppPath,
    location: Annotated[
        str,
        typer.Argument(
            metavar="LOCATION",
            description="The directory or URL of the savepoint.",
            show_default=False,
        ),
    ],
    *,
    execute: ExecuteOption = False,
    is_each: AllPartitionsOption = False,
    broker: BrokerOption = None,
    output: OutputOption = "table",
) -> None:
    """Replace the tables and offsets of a stopped application with a savepoint's.

    Without --execute, the command is a dry run. The application may have
    another id, or run on a cluster that has only a mirror of the input. It
    processes the input since the savepoint, and emits those results again.

    The command changes nothing and exits with code 4 if the savepoint is
    damaged, input has expired, a table does not fit, a sink would get duplicate
    rows, or workers are running. If it is interrupted, run it again; workers
    cannot start until it has finished. See 'onceflow docs savepoints'.

    Example: onceflow savepoint restore shop:app backups/monday --execute
    """
    from onceflow.operate.savepoint.files import open_savepoint
    from onceflow.operate.savepoint.restore import execute_restore, plan_restore
    from onceflow.operate.savepoint.restore_plan import check_restore_allowed
    from onceflow.operate.stopped_app.fencing import fence_earlier_reset

    request, savepoint = options.to_request(), open_savepoint(location)
    if options.into is not None:
        what = "suffix (1 to 50 letters, digits, '.', '_' or '-', for example _staging)"
        [os.environ[SUFFIX_VARIABLE]] = parse_argument_with_regex(
            options.into, r"([A-Za-z0-9._-]{1,50})", what
        )
    coordinator = CoordinatorCliOptions(endpoints=options.endpoints, timeout_s=options.timeout_s)
    app, in_doubt = load_app_and_in_doubt_txns(app_path, broker, coordinator, is_executed=execute)
    if execute:
        fence_earlier_reset(app)
    plan = asyncio.run(plan_restore(app, savepoint, request, in_doubt, print_message))
    for line in plan.warnings:
        print_message(line)
    if is_executed := execute and not plan.list_refusals():
        asyncio.run(execute_restore(app, plan, print_message))
    print_result(
        _build_document(plan, is_executed=is_executed),
        output,
        partial(_print_plan, is_each=is_each),
    )
    check_restore_allowed(plan)
    if execute:
        flag = f" with --into {options.into}" if options.into else ""
        print_message(f"The restore is complete. Now start the workers{flag}.")
        return
    if plan.reset.is_unfinished:
        print_message(
            "An earlier restore was interrupted. Workers cannot start until one has finished."
        )
    print_message("Dry run: nothing was changed. Add --execute to apply this plan.")


def _build_document(plan: RestorePlan, *, is_executed: bool) -> dict[str, Any]:
    """Return the JSON output. The field names are a public interface."""
    manifest, saved = plan.savepoint.manifest, {new: old for old, new in plan.tables.items()}
    return {
        "app": plan.app_id,
        "savepoint": {
            "location": plan.savepoint.location,
            "app": manifest.app_id,
            "created_ms": manifest.created_ms,
        },
        "is_executed": is_executed,
        "is_unfinished": plan.reset.is_unfinished and not is_executed,
        "refusals": plan.list_refusals(),
        "warnings": plan.warnings,
        "offsets": [
            {
                "topic": partition.topic,
                "partition": partition.number,
                "from": before,
                "to": after,
                "source": at.source if (at := plan.inputs.get(partition)) else None,
                "in_flight": at.appended_count if at else 0,
            }
            for partition, before, after in plan.reset.moves
        ],
        "tables": [
            {
                "table": name,
                "from": saved.get(name),
                "rows": manifest.tables[saved[name]].rows if name in saved else 0,
            }
            for name, *_ in plan.state.changelogs
            if name not in plan.foreign_tables
        ],
        "dropped": sorted(manifest.tables.keys() - plan.tables.keys()),
        "again": {
            "topics": [*plan.repeated_topics],
            "sinks": [e.called for e in plan.repeated_sinks],
        },
        "discard": [
            {"topic": topic, "partition": number, "start": start, "end": end, "is_exact": is_exact}
            for (topic, number), start, end, is_exact in plan.superseded
        ],
        "untouched": UNCHANGED_BY_RESET,
    }


def _print_plan(document: Mapping[str, Any], *, is_each: bool) -> None:
    saved, moves = document["savepoint"], document["offsets"]
    print_text(
        f"savepoint of {saved['app']} at {format_utc_time(saved['created_ms'])}, for "
        f"{document['app']}"
    )
    if is_each or len(moves) <= LISTED_PARTITIONS_MAX:
        print_table(
            {
                "partition": f"{each['topic']}[{each['partition']}]",
                "committed": each["from"],
                "new offset": each["to"],
                "source": each["source"],
                "records in flight": each["in_flight"],
            }
            for each in moves
        )
    else:
        print_table(summarize_offset_changes(moves))
        print_message("Add --all to list every partition.")
    print_table(document["tables"], title="tables to replace")
    if document["discard"]:
        print_table(
            (
                {
                    "partition": f"{each['topic']}[{each['partition']}]",
                    "from offset": each["start"],
                    "before offset": each["end"],
                }
                for each in document["discard"]
            ),
            title="earlier results that consumers must discard",
        )
    print_text(f"not changed by a restore: {', '.join(document['untouched'])}")

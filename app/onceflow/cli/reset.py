"""``onceflow reset``: empties the tables of a stopped application and sets its committed offsets.

``operate.reset.planning`` plans it, ``operate.reset.execute`` carries it out.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any

import typer

from onceflow.cli.option_groups import (
    MOMENTS,
    PARTITIONS_SHOWN,
    EachOption,
    ExecuteOption,
    OutputOption,
    parts_of,
    read_moment_ms,
    with_options,
)
from onceflow.cli.printing import print_result, print_table, print_text, say
from onceflow.cli.target import AppPath, BrokerOption, operated_app
from onceflow.cli.txn_connection import Endpoints, Reach, Wait
from onceflow.errors import ConfigError
from onceflow.ids import Partition

if TYPE_CHECKING:
    from onceflow.operate.reset.planning import Again, ResetPlan, ResetWish

app = typer.Typer()

_PLACES = "TOPIC:PARTITION=OFFSET"

UNTOUCHED = (
    "output topics",
    "rows in sinks",
    "rows that are waiting in outboxes, and the progress rows of outbox sinks",
    "the dead-letter queue",
    "the coordinator's transaction log",
)
"""What a reset does not change."""


@dataclass(frozen=True, slots=True)
class Begin:
    """The new start of the application, and the connection to the transaction register."""

    to: Annotated[
        str,
        typer.Option(
            "--to",
            help="Where to start reading the input: earliest, latest, kept (the last committed "
            f"offsets, or the offset backup if they have expired), or a time: {MOMENTS}.",
        ),
    ] = "earliest"
    offsets: Annotated[
        list[str] | None,
        typer.Option(
            "--offset", metavar=_PLACES, help="Start offset of one partition. Repeatable."
        ),
    ] = None
    at_end: Annotated[
        list[str] | None,
        typer.Option(
            "--at-end",
            metavar="TOPIC",
            help="Start at the end of this topic. Specify every topic that the application both "
            "writes and reads, because its records will be written again. The topics of group_by() "
            "and joins are detected automatically. Repeatable.",
        ),
    ] = None
    keep_tables: Annotated[
        bool,
        typer.Option(
            "--keep-tables",
            help="Set only the offsets and keep the state, so that the application resumes instead "
            "of starting over. Requires --to kept, --to latest or a time.",
        ),
    ] = False
    sent_back_skipped: Annotated[
        bool,
        typer.Option(
            "--sent-back-skipped",
            help="Confirm that the agents skip the copies that 'onceflow dlq replay' has written. "
            "Otherwise each such record counts twice: as the original and as the copy.",
        ),
    ] = False
    endpoints: Endpoints = None
    timeout_s: Wait = 30.0

    def wish(self) -> ResetWish:
        """Return the options as ``operate.reset.planning`` takes them."""
        from onceflow.operate.reset.planning import ResetWish, StartAt, Tables

        offsets = dict(read_place(each) for each in self.offsets or [])
        at_end = frozenset(self.at_end or [])
        tables = Tables.KEPT if self.keep_tables else Tables.EMPTIED
        if self.keep_tables and self.to == StartAt.EARLIEST:
            raise ConfigError(
                "--keep-tables cannot be combined with --to earliest (the default), because all "
                "input would be applied to the existing state a second time. Nothing was changed. "
                "Specify where to resume with --to kept, --to latest or a time."
            )
        if self.to in (StartAt.EARLIEST, StartAt.LATEST, StartAt.KEPT):
            return ResetWish(StartAt(self.to), None, offsets, at_end, tables)
        return ResetWish(StartAt.TIME, read_moment_ms(self.to), offsets, at_end, tables)


@app.command()
@with_options(Begin)
def reset(
    begin: Begin,
    app_path: AppPath,
    *,
    execute: ExecuteOption = False,
    is_each: EachOption = False,
    broker: BrokerOption = None,
    output: OutputOption = "table",
) -> None:
    """Reset a stopped application: empty its tables and set its committed offsets.

    Without --execute, the command is a dry run. A reset does not remove earlier
    output: output topics, rows in sinks and outboxes, and the dead-letter queue
    stay as they are. The application reprocesses its input from the new offsets
    and writes those results again.

    The command changes nothing and exits with code 4 if workers are running or
    a transaction is in doubt. If it is interrupted, run it again; workers
    cannot start until it has finished. See app/docs/backfills.md.

    Example: onceflow reset shop:app --to earliest --execute
    """
    from onceflow.engine.runtime.runtime import runtime_of
    from onceflow.operate.progress import counted
    from onceflow.operate.reset.execute import do_reset, end_earlier_reset, look
    from onceflow.operate.reset.planning import plan_reset, refuse, refuse_doubles
    from onceflow.operate.upgrade.dead_letters import with_lineage

    wish = begin.wish()
    reach = Reach(endpoints=begin.endpoints, timeout_s=begin.timeout_s)
    found, in_doubt = stopped_app(app_path, broker, reach)
    if execute:
        end_earlier_reset(found)
    state = asyncio.run(look(found, wish, in_doubt))
    plan = plan_reset(found.conf.id, wish, state)
    plan, replayed = asyncio.run(with_lineage(runtime_of(found), plan, state))
    if not begin.sent_back_skipped:
        plan = refuse_doubles(plan, replayed)
    if execute:
        refuse(plan)
    for line in said_of_again(plan.again):
        say(line)
    if plan.obsolete_letters:
        say(
            f"{counted(plan.obsolete_letters, 'dead-letter record')} can no longer be replayed "
            "after the reset, because the original input is processed again."
        )
    emptied = do_reset(found, plan, say) if execute else None
    print_result(document_of(plan, emptied), output, partial(print_plan, is_each=is_each))
    if execute:
        say("The reset is complete. Now start the workers.")
        return
    refuse(plan)
    if plan.is_unfinished:
        say("An earlier reset was interrupted. Workers cannot start until a reset has finished.")
    say("Dry run: nothing was changed. Add --execute to apply this plan.")


def stopped_app(app_path: str, broker: str | None, reach: Reach) -> tuple[Any, list[str]]:
    """Return an application, and the ids of its unfinished transactions with two-phase sinks."""
    from onceflow.cli.txn_actions import listed
    from onceflow.coordinator.messages import TxnStanding
    from onceflow.engine.adapter.agent import Agent
    from onceflow.engine.runtime.runtime import runtime_of
    from onceflow.operate.rescale.execute import has_guard

    found = operated_app(app_path, broker)
    agents = found.agents.values()
    has_participants = any(isinstance(each, Agent) and each.participants for each in agents)
    if not has_participants or asyncio.run(has_guard(found)):
        return found, []
    document = reach.ask(found, lambda options: listed(options, found, [TxnStanding.OPEN]))
    runtime_of(found).clients.renew_admin()
    return found, [each["id"] for each in document["transactions"]]


def read_place(text: str) -> tuple[Partition, int]:
    """Parse ``TOPIC:PARTITION=OFFSET``."""
    what = f"partition offset ({_PLACES}, for example orders:0=1234)"
    topic, number, offset = parts_of(text, r"(.+):([0-9]+)=([0-9]+)", what)
    return Partition(topic, int(number)), int(offset)


def document_of(plan: ResetPlan, emptied: Mapping[str, int] | None) -> dict[str, Any]:
    """Return the JSON document of a reset. Its fields are an interface.

    ``emptied`` has the number of deleted rows by table; None if the plan was only shown.
    """
    return {
        "app": plan.app_id,
        "is_executed": emptied is not None,
        "is_unfinished": plan.is_unfinished and emptied is None,
        "refusals": plan.refusals,
        "offsets": [
            {"topic": topic, "partition": number, "from": before, "to": after}
            for (topic, number), before, after in plan.moves
        ],
        "tables": [
            {
                "table": each.table,
                "changelog": each.topic,
                "offsets": each.offsets,
                "rows": None if emptied is None else emptied[each.table],
            }
            for each in plan.changelogs
        ],
        "directories": [str(each) for each in plan.directories],
        "fenced": plan.to_fence,
        "untouched": UNTOUCHED,
        "again": plan.again._asdict(),
    }


def said_of_again(again: Again) -> Iterator[str]:
    """Yield a line for each topic and sink that gets results twice, with the remedy."""
    if again.topics:
        yield (
            f"Results will be sent again to {', '.join(again.topics)}, in addition to the records "
            "that are already there."
        )
    if again.sink_labels:
        yield (
            f"The rows in {', '.join(again.sink_labels)} will be written again. Rows with a key "
            "replace the existing rows; rows without a key are duplicated."
        )
    if again.read_twice:
        options = " ".join(f"--at-end {topic}" for topic in again.read_twice)
        yield (
            f"The application both writes and reads {', '.join(again.read_twice)}, so it would "
            "process the existing records as well as those that it sends again. If no other "
            f"producer writes there, add {options}"
        )


def print_plan(document: Mapping[str, Any], *, is_each: bool = False) -> None:
    """Print a reset that was done, or its plan."""
    moves = document["offsets"]
    print_text(f"offsets to set: {len(moves)}, tables to empty: {len(document['tables'])}")
    if is_each or len(moves) <= PARTITIONS_SHOWN:
        print_table(
            {
                "partition": f"{move['topic']}[{move['partition']}]",
                "committed": move["from"],
                "new offset": move["to"],
            }
            for move in moves
        )
    else:
        print_table(_by_topic(moves))
        say("Add --all to list every partition.")
    print_table(document["tables"], title="tables to empty")
    for directory in document["directories"]:
        print_text(f"local state stores: {directory}")
    print_text(f"not changed by a reset: {', '.join(document['untouched'])}")


def _by_topic(moves: Sequence[Mapping[str, Any]]) -> Iterator[dict[str, object]]:
    """Yield for each topic how many offsets are read once more, and how many are left out."""
    topics: dict[str, list[int]] = {}
    for move in moves:
        back = 0 if move["from"] is None else move["from"] - move["to"]
        topics.setdefault(move["topic"], []).append(back)
    for topic, backs in topics.items():
        again, skipped = (sum([max(0, sign * back) for back in backs]) for sign in (1, -1))
        yield {
            "topic": topic,
            "partitions": len(backs),
            "offsets reprocessed": again,
            "offsets skipped": skipped,
        }

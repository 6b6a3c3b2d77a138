"""``onceflow rescale``: gives a stopped application more partitions, and moves its state.

``operate.rescale.planning`` plans it, ``operate.rescale.execute`` carries it out.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass, replace
from importlib import import_module
from typing import TYPE_CHECKING, Annotated, Any

import typer

from onceflow.cli.option_groups import ExecuteOption, OutputOption, parts_of, with_options
from onceflow.cli.printing import print_result, print_table, say
from onceflow.cli.reset import stopped_app
from onceflow.cli.target import AppPath, BrokerOption
from onceflow.cli.txn_connection import Endpoints, Reach, Wait
from onceflow.errors import ConfigError

if TYPE_CHECKING:
    from onceflow.operate.rescale.planning import RescalePlan, RescaleWish

app = typer.Typer()


@dataclass(frozen=True, slots=True)
class Growing:
    """What is known of producers and keys, and the connection to the transaction register."""

    settle_s: Annotated[
        float,
        typer.Option(
            "--settle",
            min=0,
            help="Settling time in seconds: how long producers may need to learn the new partition "
            "count. Use a few times their metadata.max.age.ms.",
        ),
    ] = 900.0
    producers_stopped: Annotated[
        bool,
        typer.Option(
            "--producers-stopped",
            help="Confirm that all producers of the input are stopped, or were restarted after the "
            "partitions were added. This skips the settling time.",
        ),
    ] = False
    record_keys: Annotated[
        list[str] | None,
        typer.Option(
            "--record-key",
            metavar="TABLE=MODULE:FUNCTION",
            help="A function that returns the record key for a key of this table, if the two "
            "differ. TABLE=same confirms that they are equal when the table has too few entries to "
            "verify it. Repeatable.",
        ),
    ] = None
    undo: Annotated[
        bool,
        typer.Option(
            "--undo",
            help="Move the state back to the old partitions, and let workers process only those. "
            "This is possible until a worker has started after the move. The topics keep their new "
            "partitions.",
        ),
    ] = False
    endpoints: Endpoints = None
    timeout_s: Wait = 30.0

    def wish(self, topic: str) -> RescaleWish:
        """Return the options as ``operate.rescale.planning`` takes them."""
        from onceflow.operate.rescale.planning import Producers, RescaleWish, Way

        what = "topic and partition count (TOPIC=COUNT, for example orders=32)"
        name, count = parts_of(topic, r"(.+)=([0-9]+)", what)
        what = "value for --record-key (TABLE=MODULE:FUNCTION or TABLE=same)"
        keys: dict[str, str] = {}
        for each in self.record_keys or []:
            table, keys[table] = parts_of(each, r"([^=]+)=(.+)", what)
        return RescaleWish(
            name,
            int(count),
            self.settle_s,
            Producers.STOPPED if self.producers_stopped else Producers.GO_ON,
            keys,
            Way.BACK if self.undo else Way.FORTH,
        )


@app.command()
@with_options(Growing)
def rescale(
    growing: Growing,
    app_path: AppPath,
    topic: Annotated[
        str,
        typer.Argument(
            metavar="TOPIC=COUNT",
            help="An input topic and its new partition count, which must be a multiple of the "
            "current count.",
        ),
    ],
    *,
    execute: ExecuteOption = False,
    broker: BrokerOption = None,
    output: OutputOption = "table",
) -> None:
    """Increase the partition count and redistribute state.

    Stop all workers first. All topics with the same partition count grow
    together. Without --execute, the command is a dry run.

    A rescale takes two runs. The first run adds the partitions. Then start the
    workers, which process only the old partitions. When the settling time
    (--settle) has passed, stop the workers and run the command again to move
    the state. With --producers-stopped, one run does both steps.

    The command changes nothing and exits with code 4 if workers are running, if
    unread records would be separated from their state, or if a transaction is
    in doubt. If it is interrupted, run it again. See app/docs/rescaling.md.

    Example: onceflow rescale shop:app orders=32 --execute
    """
    from onceflow.decisions.rescale import Stage
    from onceflow.engine.runtime.runtime import runtime_of
    from onceflow.operate.rescale.execute import do_rescale, look_at
    from onceflow.operate.rescale.planning import plan_rescale, refuse_rescale
    from onceflow.operate.reset.execute import end_earlier_reset
    from onceflow.operate.upgrade_lineage import copy_obstacles

    wish = growing.wish(topic)
    reach = Reach(endpoints=growing.endpoints, timeout_s=growing.timeout_s)
    found, in_doubt = stopped_app(app_path, broker, reach)
    if execute:
        end_earlier_reset(found)
    facts = asyncio.run(look_at(found, wish, in_doubt, named, say))
    plan = plan_rescale(found.conf.id, wish, facts)
    copies = asyncio.run(copy_obstacles(runtime_of(found), has_same_layout=False))
    plan = replace(plan, refusals=[*plan.refusals, *copies])
    if execute:
        refuse_rescale(plan)
    moved = do_rescale(found, plan, facts, named, say) if execute else None
    print_result(document_of(plan, moved), output, print_plan)
    if not execute:
        refuse_rescale(plan)
        say("Dry run: nothing was changed. Add --execute to apply this plan.")
    elif growing.undo:
        say(
            f"Now start the workers. They process only the old partitions (count: {plan.before}); "
            "the new partitions wait until you run this command again without --undo."
        )
    elif plan.stage is Stage.SETTLING:
        until = f"After {wish.settle_s:.0f} s,"
        if growing.producers_stopped:
            until = "When they have no lag,"
        say(
            f"Now start the workers. They process only the old partitions (count: {plan.before}). "
            f"{until} stop them and run this command again to move the state."
        )
    else:
        say("The rescale is complete. Now start the workers.")


def named(text: str) -> Any:
    """Import what ``module:name`` names."""
    module, _, name = text.partition(":")
    try:
        return vars(import_module(module))[name]
    except (ImportError, KeyError, ValueError) as error:
        raise ConfigError(
            f"Cannot import {text}: {error!r}. Nothing was changed. Specify the function as "
            "module:name."
        ) from error


def document_of(plan: RescalePlan, moved: int | None) -> dict[str, Any]:
    """Return the JSON document of a rescale. Its fields are an interface.

    ``moved`` is the number of rows that moved; None if the plan was only shown.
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
    }


def print_plan(document: Mapping[str, Any]) -> None:
    """Print a rescale that was done, or its plan."""
    print_table(document["topics"], title="topics that grow together")
    if document["stage"] == "settling":
        say("Workers do not read the new partitions until all producers know the new count.")
    elif document["is_executed"]:
        say(f"Table entries moved: {document['rows']:,}")
    else:
        say(
            f"Table entries to move: at most {document['rows']:,}. Estimated time: "
            f"{document['expected_s']} s."
        )

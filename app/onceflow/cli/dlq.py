"""``onceflow dlq``: lists and shows dead letters, and sends them back.

The work is done in ``operate``, the output is made in ``records_shown``.
"""

from __future__ import annotations

import asyncio
import socket
from collections import deque
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Annotated, Any

import typer

from onceflow.cli.option_groups import (
    ByOption,
    ExecuteOption,
    OutputOption,
    moment_option,
    now_ms,
    parts_of,
    with_options,
)
from onceflow.cli.printing import print_result, say
from onceflow.cli.target import AppPath, BrokerOption, operated_app
from onceflow.errors import ConfigError, OnceflowError

if TYPE_CHECKING:
    from onceflow.operate.dlq.dead_letters import Letter, LetterBox, LetterId
    from onceflow.operate.dlq.redrive import Planned

_SECONDS = range(10**9, 10**10)
"""Times since 2001 in seconds. As milliseconds they would be in 1970."""

_AHEAD_MS_MAX = 366 * 86_400_000
"""A later ``--time`` has another unit, or is a date written as digits."""

app = typer.Typer(
    help="List, inspect and replay dead-letter records.\n\nThe dead-letter queue (DLQ) holds the "
    "records that failed permanently. See app/docs/error-handling.md.",
    no_args_is_help=True,
    epilog="Exit codes: 0 ok, 1 a dead-letter record was not found or cannot be replayed, 2 usage "
    "or configuration error, 3 Kafka is not reachable, 4 fenced by another 'dlq replay', or a "
    "cutover is in progress.",
)


@dataclass(frozen=True, slots=True)
class Chosen:
    """Filters for letters. A letter must match all of them; without filters, every letter matches.

    Attributes:
        since_ms, until_ms: written at or after the first time, and before the second.
    """

    since_ms: Annotated[
        int | None, moment_option("--since", "Only records dead-lettered at or after this time")
    ] = None
    until_ms: Annotated[
        int | None, moment_option("--until", "Only records dead-lettered before this time")
    ] = None
    topic: Annotated[
        str | None, typer.Option("--topic", help="Only records that came from this topic.")
    ] = None
    agent: Annotated[
        str | None, typer.Option("--agent", help="Only records on which this agent failed.")
    ] = None
    error: Annotated[
        str | None, typer.Option("--error", help="Only records whose error contains this text.")
    ] = None
    of: Annotated[
        str | None,
        typer.Option(
            "--of",
            metavar="ID",
            help="After a blue/green upgrade, use the dead-letter queue of another version (its "
            "application id). Replayed records go to the version that is active.",
        ),
    ] = None

    @property
    def is_everything(self) -> bool:
        return {self.since_ms, self.until_ms, self.topic, self.agent, self.error} == {None}

    def takes(self, letter: Letter) -> bool:
        topic = None if letter.origin is None else letter.origin.topic
        return (
            (self.since_ms is None or letter.timestamp_ms >= self.since_ms)
            and (self.until_ms is None or letter.timestamp_ms < self.until_ms)
            and self.topic in {None, topic}
            and self.agent in {None, letter.agent}
            and (self.error is None or self.error in letter.error)
        )


@dataclass(frozen=True, slots=True)
class ToReplay(Chosen):
    """Letters to send back, and the name of the person who does it.

    Attributes:
        time_ms: the time that the records get; None for their own.
    """

    everything: Annotated[
        bool,
        typer.Option(
            "--all", help="Replay all dead-letter records. Without --all, specify ids or filters."
        ),
    ] = False
    time_ms: Annotated[
        int | None,
        moment_option(
            "--time",
            "Replace the records' event times with this time, also on topics with time=, so that "
            "they count in windows that are still open",
        ),
    ] = None
    by: ByOption = "somebody"


@app.command("list")
@with_options(Chosen)
def list_letters(
    chosen: Chosen,
    app_path: AppPath,
    *,
    limit: Annotated[
        int,
        typer.Option(
            "--limit", min=1, max=100_000, help="Show at most this many records, the newest ones."
        ),
    ] = 100,
    broker: BrokerOption = None,
    output: OutputOption = "table",
) -> None:
    """List dead-letter records, oldest first, and show which were already replayed.

    Example: onceflow dlq list shop:app --since 2h
    """
    from onceflow.cli.record_output import print_letters, summary_of

    box = _box_of(operated_app(app_path, broker), chosen.of)
    kept: deque[Letter] = deque(maxlen=limit)
    total = 0
    for letter in _letters(box, None):
        if chosen.takes(letter):
            total += 1
            kept.append(letter)
    notes = box.notes()
    letters = [
        summary_of(letter, notes.get(letter.place))
        | ({"standing": "reprocessed"} if box.is_obsolete(letter) else {})
        for letter in kept
    ]
    document = {"topic": box.topic, "letters": letters, "total": total}
    print_result(document, output, print_letters)
    if total > len(kept):
        say(
            f"showing the newest {len(kept)} of {total}; use --limit or --until to see older "
            "records"
        )


@app.command()
def show(
    app_path: AppPath,
    place: Annotated[
        str,
        typer.Argument(
            metavar="PARTITION:OFFSET",
            help="The id of the dead-letter record, as shown by 'dlq list'.",
        ),
    ],
    *,
    broker: BrokerOption = None,
    output: OutputOption = "table",
) -> None:
    """Show one dead-letter record: its origin, error, key, value and stack trace.

    The exit code is 1 if the record does not exist.

    Example: onceflow dlq show shop:app 0:12
    """
    from onceflow.cli.record_output import document_of_letter
    from onceflow.cli.txn_actions import print_document
    from onceflow.operate.schema_decoding import decoded_parts

    wanted = read_place(place)
    found = operated_app(app_path, broker)
    box = _box_of(found)
    letter = next((each for each in _letters(box, wanted) if each.place == wanted), None)
    if letter is None:
        say(f"{box.topic} has no dead-letter record {place}; 'onceflow dlq list' shows the ids")
        raise typer.Exit(1)
    document = document_of_letter(letter, box.notes().get(wanted), box.topic)
    try:
        document |= decoded_parts(found, letter.key, letter.value)
    except OnceflowError as error:
        say(str(error))
    print_result(document, output, print_document)


@app.command()
@with_options(ToReplay)
def replay(
    chosen: ToReplay,
    app_path: AppPath,
    places: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[PARTITION:OFFSET]...",
            help="Ids of dead-letter records, as shown by 'dlq list'.",
        ),
    ] = None,
    *,
    limit: Annotated[
        int,
        typer.Option(
            "--limit",
            min=1,
            max=1_000_000,
            help="Replay at most this many records, the oldest ones.",
        ),
    ] = 10_000,
    is_each: Annotated[
        bool,
        typer.Option(
            "--letters", help="List every dead-letter record instead of counts by error type."
        ),
    ] = False,
    execute: ExecuteOption = False,
    broker: BrokerOption = None,
    output: OutputOption = "table",
) -> None:
    """Replay (redrive) dead-letter records to the partitions that they came from.

    Deploy the fix first. Workers can keep running. The command is a dry run
    unless you pass --execute.

    Each record is replayed only once, so it is safe to run the command again
    after an interruption.

    Example: onceflow dlq replay shop:app --error KeyError --since 2h --execute
    """
    from onceflow.cli.record_output import document_of_replay, print_replay, said_of_late
    from onceflow.operate.dlq.dead_letters import Replayed, find_late
    from onceflow.operate.dlq.redrive import (
        Readiness,
        cutover_in_progress,
        ensure_notes,
        oldest_ages_ms,
        replay_letters,
    )

    named = frozenset(read_place(each) for each in places or [])
    _check_selection(chosen, named)
    _check_time(chosen.time_ms)
    found = operated_app(app_path, broker)
    box = _box_of(found, chosen.of)
    if execute and box.routing is not None and box.routing.family.is_cutting_over:
        raise cutover_in_progress(box.routing.family.active)
    plan, is_cut = _plan(found, box, chosen, named, limit)
    ready = [each.letter for each in plan if each.standing is Readiness.READY]
    late = asyncio.run(find_late(found, ready, chosen.time_ms))
    for line in said_of_late(late):
        say(line)
    sent = 0

    def tell(done: int, left: int) -> None:
        say(f"{done} replayed, {left} remaining")

    if execute and ready:
        box = asyncio.run(ensure_notes(found, box))
        note = Replayed(now_ms(), f"{chosen.by}@{socket.gethostname()}")
        oldest_ms = asyncio.run(oldest_ages_ms(box.config, ready))
        sent = replay_letters(box, ready, note, tell, chosen.time_ms, oldest_ms)
    document = document_of_replay(box, plan, late, execute, sent, is_cut)
    print_result(document, output, partial(print_replay, is_each=is_each))
    _tell_of_the_rest(document, named)


def _check_time(time_ms: int | None) -> None:
    """Reject a ``--time`` that was meant as seconds or as digits; a letter goes back only once."""
    if time_ms is not None and (time_ms in _SECONDS or time_ms > now_ms() + _AHEAD_MS_MAX):
        raise ConfigError(
            f"--time is {time_ms} ms since 1970, which is in 1970 or far in the future. Nothing "
            "was sent. Use 'now', an age such as 2h, or ISO 8601 with a time zone."
        )


def _check_selection(chosen: ToReplay, named: Collection[LetterId]) -> None:
    """Require either ``--all``, or ids or filters."""
    is_selected = bool(named) or not chosen.is_everything
    if is_selected and chosen.everything:
        raise ConfigError("--all cannot be combined with ids or filters. Nothing was sent.")
    if not is_selected and not chosen.everything:
        raise ConfigError(
            "No dead-letter records were selected. Nothing was sent. Specify ids, a filter "
            "(--since, --until, --topic, --agent or --error), or --all."
        )


def _plan(
    found: Any, box: LetterBox, chosen: Chosen, named: Collection[LetterId], limit: int
) -> tuple[list[Planned], bool]:
    """Return the plan, and whether more letters match than the limit allows.

    ``named`` are the only letters that are meant; empty for all.
    """
    from onceflow.engine.runtime.runtime import runtime_of
    from onceflow.engine.runtime.topology_description import without_reader
    from onceflow.operate.dlq.redrive import original_of, partition_counts, plan_replay

    notes, routing = box.notes(), box.shared

    def is_meant(letter: Letter) -> bool:
        if named:
            return letter.place in named
        # Letters that are dealt with do not count, so that the next run takes the rest.
        return letter.place not in notes and not box.is_obsolete(letter)

    matching = (
        letter if routing is None else routing.redirected(letter)
        for letter in _letters(box, None)
        if chosen.takes(letter) and is_meant(letter)
    )
    meant = list(islice(matching, limit + 1))
    is_cut = len(meant) > limit
    meant = meant[:limit]
    counts = asyncio.run(partition_counts(box.config, meant))
    unread = without_reader(runtime_of(found), counts)
    plan = plan_replay(
        meant,
        notes,
        counts,
        lambda letter: original_of(box.config, letter) is not None,
        unread,
        box,
    )
    return plan, is_cut


def _tell_of_the_rest(document: dict[str, Any], named: Collection[LetterId]) -> None:
    """Say what is left to do. Exit with 1 if a letter is missing or cannot be sent back."""
    from onceflow.operate.progress import counted

    if document["is_cut"]:
        say("more records match than --limit allows; run the command again for the rest")
    if not document["is_executed"] and document["ready"]:
        say("dry run: nothing was sent; add --execute to replay the records")
    known = {each["id"] for each in document["letters"]}
    missing = sorted({str(each) for each in named} - known)
    if missing:
        say(
            f"there is no dead-letter record {', '.join(missing)}; 'onceflow dlq list' shows the "
            "ids"
        )
    if document["refused"]:
        say(
            f"{counted(document['refused'], 'dead-letter record')} cannot be replayed; the status "
            "in the output gives the reason. See app/docs/error-handling.md."
        )
    if missing or document["refused"]:
        raise typer.Exit(1)


def read_place(text: str) -> LetterId:
    """Parse ``PARTITION:OFFSET``."""
    from onceflow.operate.dlq.dead_letters import LetterId

    what = "dead-letter record id (PARTITION:OFFSET, as shown by 'onceflow dlq list')"
    number, offset = parts_of(text, r"([0-9]+):([0-9]+)", what)
    return LetterId(int(number), int(offset))


def _box_of(found: Any, version: str | None = None) -> LetterBox:
    """Open the dead-letter topic of an application. Say so if it does not exist."""
    from onceflow.operate.dlq.dead_letters import open_letter_box

    box = asyncio.run(open_letter_box(found, version))
    if box.topic_id is None:
        say(
            f"{box.topic} does not exist: no worker of the application has ever started on this "
            "cluster"
        )
    return box


def _letters(box: LetterBox, start: LetterId | None) -> Iterator[Letter]:
    from onceflow.operate.progress import progress

    return box.letters(start, progress(f"reading {box.topic}", say))

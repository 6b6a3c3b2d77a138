"""``onceflow dlq``: lists, shows, replays and discards the records in the dead-letter queue.

``operate.dlq`` contains the logic, and ``cli.dead_letter_formatting`` formats the output.
"""

from __future__ import annotations

import asyncio
import socket
from collections import deque
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Annotated, Any

import typer

from onceflow.cli.accept_option import accept_option
from onceflow.cli.console_output import format_utc_time, print_message, print_result
from onceflow.cli.shared_options import (
    ByOption,
    ExecuteOption,
    OutputOption,
    now_ms,
    parse_argument_with_regex,
    timestamp_option,
    with_dataclass_options,
)
from onceflow.cli.target_app_options import AppPath, BrokerOption, load_connected_app
from onceflow.decisions.harms import HarmName, list_accepted_harms, list_refusals
from onceflow.errors import ConfigError, OnceflowError

if TYPE_CHECKING:
    from onceflow.operate.dlq.dead_letters import DeadLetter, DeadLetterId, DeadLetterQueue
    from onceflow.operate.dlq.redrive import PlannedRedrive

_FUTURE_MS_MAX = 366 * 86_400_000
"""How far in the future the value of ``dlq replay --time`` may be, in milliseconds."""

app = typer.Typer(
    description="List, inspect, replay and discard dead-letter records.\n\nThe dead-letter queue "
    "(DLQ) holds the records that failed permanently. See 'onceflow docs error-handling'.",
    no_args_is_help=True,
    epilog="Exit codes: 0 ok, 1 a dead-letter record was not found or was left out, 2 usage "
    "or configuration error, 3 Kafka is not reachable, 4 fenced by another 'dlq replay', or a "
    "cutover is in progress.",
)


@dataclass(frozen=True, slots=True)
class DeadLetterFilter:
    """Command-line options that filter the records of the dead-letter queue.

    A record must match every filter that is set.

    Attributes:
        since_ms: selects the records that were dead-lettered at or after this time.
        until_ms: selects the records that were dead-lettered before this time.
    """

    since_ms: Annotated[
        int | None, timestamp_option("--since", "Only records dead-lettered at or after this time")
    ] = None
    until_ms: Annotated[
        int | None, timestamp_option("--until", "Only records dead-lettered before this time")
    ] = None
    topic: Annotated[
        str | None, typer.Option("--topic", description="Only records that came from this topic.")
    ] = None
    agent: Annotated[
        str | None, typer.Option("--agent", description="Only records on which this agent failed.")
    ] = None
    error: Annotated[
        str | None,
        typer.Option("--error", description="Only records whose error contains this text."),
    ] = None
    of: Annotated[
        str | None,
        typer.Option(
            "--of",
            metavar="ID",
            description="After a blue/green upgrade, use the dead-letter queue of another version "
            "(its application id). Replayed records go to the version that is active.",
        ),
    ] = None

    @property
    def is_empty(self) -> bool:
        return {self.since_ms, self.until_ms, self.topic, self.agent, self.error} == {None}

    def matches(self, dead_letter: DeadLetter) -> bool:
        topic = None if dead_letter.origin is None else dead_letter.origin.topic
        return (
            (self.since_ms is None or dead_letter.timestamp_ms >= self.since_ms)
            and (self.until_ms is None or dead_letter.timestamp_ms < self.until_ms)
            and self.topic in {None, topic}
            and self.agent in {None, dead_letter.agent}
            and (self.error is None or self.error in dead_letter.error)
        )


@dataclass(frozen=True, slots=True)
class RedriveOptions(DeadLetterFilter):
    """The options of ``dlq replay``, in addition to the filters that select the records.

    Attributes:
        time_ms: the new event time of the replayed records. None keeps their original time.
    """

    everything: Annotated[
        bool,
        typer.Option(
            "--all",
            description="Replay all dead-letter records. Without --all, specify ids or filters.",
        ),
    ] = False
    time_ms: Annotated[
        int | None,
        timestamp_option(
            "--time",
            "Replace the records' event times with this time, also on topics with time=, so that "
            "they count in windows that are still open",
        ),
    ] = None
    accept: Annotated[
        list[str] | None,
        accept_option(
            HarmName.SUPERSEDED,
            HarmName.LATE,
            HarmName.REPEATED_INPUT,
            HarmName.MISROUTED,
            HarmName.LOST_INPUT,
        ),
    ] = None
    by: ByOption = "somebody"


@dataclass(frozen=True, slots=True)
class DiscardOptions(DeadLetterFilter):
    """The options of ``dlq discard``, in addition to the filters that select the records."""

    everything: Annotated[
        bool,
        typer.Option(
            "--all",
            description="Discard all dead-letter records. Without --all, specify ids or filters.",
        ),
    ] = False
    by: ByOption = "somebody"


PlacesArgument = Annotated[
    list[str] | None,
    typer.Argument(
        metavar="[PARTITION:OFFSET]...",
        description="Ids of dead-letter records, as shown by 'dlq list'.",
    ),
]


@app.command("list")
@with_dataclass_options(DeadLetterFilter)
def list_records(
    chosen: DeadLetterFilter,
    app_path: AppPath,
    *,
    limit: Annotated[
        int,
        typer.Option(
            "--limit",
            ge=1,
            le=100_000,
            description="Show at most this many records, the newest ones.",
        ),
    ] = 100,
    broker: BrokerOption = None,
    output: OutputOption = "table",
) -> None:
    """List dead-letter records, oldest first, and show which were already replayed.

    Example: onceflow dlq list shop:app --since 2h
    """
    from onceflow.cli.dead_letter_formatting import print_dead_letters, summarize_dead_letter

    application = load_connected_app(app_path, broker)
    dlq = _open_dlq(application, chosen.of)
    newest: deque[DeadLetter] = deque(maxlen=limit)
    total = 0
    for dead_letter in _read_dead_letters(dlq, None):
        if chosen.matches(dead_letter):
            total += 1
            newest.append(dead_letter)
    receipts, discards = dlq.read_receipts_and_discards()
    discarded = discards.keys() - receipts.keys()
    summaries = [
        summarize_dead_letter(dead_letter, receipts.get(dead_letter.place))
        | ({"standing": "discarded"} if dead_letter.place in discarded else {})
        | ({"standing": "reprocessed"} if dlq.is_reprocessed_by_reset(dead_letter) else {})
        for dead_letter in newest
    ]
    document = {"topic": dlq.topic, "letters": summaries, "total": total}
    print_result(document, output, print_dead_letters)
    if total > len(newest):
        print_message(
            f"showing the newest {len(newest)} of {total}; use --limit or --until to see older "
            "records"
        )
    if not total and chosen.topic is not None:
        _explain_empty_topic(application, dlq, app_path, chosen.topic)


def _explain_empty_topic(application: Any, dlq: DeadLetterQueue, app_path: str, topic: str) -> None:
    """Say where the records of ``topic`` may be, if ``--topic`` has selected none."""
    from onceflow.engine.runtime.runtime import get_runtime

    origins = (each.origin for each in _read_dead_letters(dlq, None))
    found = {each.topic for each in origins if each is not None}
    if found and topic not in found:
        print_message(
            f"The dead-letter records came from other topics: {', '.join(sorted(found))}. Behind "
            "group_by() or in key order, records come from an internal topic; use --agent."
        )
    sources = get_runtime(application).state_registry.list_state_sources()
    if any(each.late == topic for each in sources):
        print_message(
            f"{topic} is a late topic. Late records are not dead letters, and --topic selects the "
            f"input that a dead letter came from. Use 'onceflow topic read {app_path} {topic}'."
        )


@app.command()
def show(
    app_path: AppPath,
    place: Annotated[
        str,
        typer.Argument(
            metavar="PARTITION:OFFSET",
            description="The id of the dead-letter record, as shown by 'dlq list'.",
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
    from onceflow.cli.dead_letter_formatting import describe_dead_letter
    from onceflow.cli.sink_transaction_actions import print_document
    from onceflow.operate.schema_decoding import decode_key_and_value

    dead_letter_id = parse_dead_letter_id(place)
    application = load_connected_app(app_path, broker)
    dlq = _open_dlq(application)
    dead_letter = next(
        (each for each in _read_dead_letters(dlq, dead_letter_id) if each.place == dead_letter_id),
        None,
    )
    if dead_letter is None:
        print_message(
            f"{dlq.topic} has no dead-letter record {place}; 'onceflow dlq list' shows the ids"
        )
        raise typer.Exit(1)
    document = describe_dead_letter(dead_letter, dlq.read_receipts().get(dead_letter_id), dlq.topic)
    topic = dead_letter.origin.topic if dead_letter.origin else dlq.topic
    try:
        document |= decode_key_and_value(
            application, topic, dead_letter.key, dead_letter.value, dead_letter.failed_readers
        )
    except OnceflowError as error:
        print_message(str(error))
    print_result(document, output, print_document)


@app.command()
@with_dataclass_options(RedriveOptions)
def replay(
    chosen: RedriveOptions,
    app_path: AppPath,
    places: PlacesArgument = None,
    *,
    limit: Annotated[
        int,
        typer.Option(
            "--limit",
            ge=1,
            le=1_000_000,
            description="Replay at most this many records, the oldest ones.",
        ),
    ] = 10_000,
    is_each: Annotated[
        bool,
        typer.Option(
            "--letters",
            description="List every dead-letter record instead of counts by error type.",
        ),
    ] = False,
    execute: ExecuteOption = False,
    broker: BrokerOption = None,
    output: OutputOption = "table",
) -> None:
    """Replay (redrive) dead-letter records to the topics that they came from.

    A record goes to its key's current partition. One whose replay would do
    harm, such as replace a newer value or miss its window, is left out and stays
    replayable. The exit code is then 1, and --accept NAME replays it.

    Deploy the fix first. Workers can keep running. The command is a dry run
    unless you pass --execute.

    Each record is replayed only once, so it is safe to run the command again
    after an interruption.

    Example: onceflow dlq replay shop:app --error KeyError --since 2h --execute
    """
    from onceflow.cli.dead_letter_formatting import print_redrive_result
    from onceflow.cli.redrive_formatting import build_redrive_document, format_replay_notes
    from onceflow.engine.runtime.repartition_topic_names import load_stored_topology
    from onceflow.engine.runtime.runtime import get_runtime
    from onceflow.operate.dlq.dead_letters import RedriveReceipt
    from onceflow.operate.dlq.redrive import (
        RedriveStatus,
        build_cutover_in_progress_error,
        ensure_receipt_topic,
        fetch_max_record_ages_ms,
        redrive_dead_letters,
    )
    from onceflow.operate.dlq.replay_harms import ReplayReviewer
    from onceflow.operate.progress_reporting import create_progress_reporter

    selected_ids = frozenset(parse_dead_letter_id(each) for each in places or [])
    _check_dead_letter_selection(chosen, selected_ids)
    _check_replay_time_plausible(chosen.time_ms)
    application = load_connected_app(app_path, broker)
    dlq = _open_dlq(application, chosen.of)
    if execute and dlq.routing is not None and dlq.routing.family.is_cutting_over:
        raise build_cutover_in_progress_error(dlq.routing.family.active)
    plan, is_truncated = _plan_redrive(application, dlq, chosen, selected_ids, limit)
    ready = [each.letter for each in plan if each.standing is RedriveStatus.READY]
    load_stored_topology(get_runtime(application))
    accepted = chosen.accept or []
    on_read = create_progress_reporter("looking for later records", print_message)
    reviewer = ReplayReviewer(application, dlq, accepted, chosen.time_ms, on_read)
    review = asyncio.run(reviewer.review(ready))
    ready = review.sent
    for line in (*format_replay_notes(review), *list_accepted_harms(review.harms, accepted)):
        print_message(line)
    sent = 0

    def report_progress(done: int, left: int) -> None:
        print_message(f"{done} replayed, {left} remaining")

    if execute and ready:
        dlq = asyncio.run(ensure_receipt_topic(application, dlq))
        receipt = RedriveReceipt(now_ms(), f"{chosen.by}@{socket.gethostname()}")
        oldest_ms = asyncio.run(fetch_max_record_ages_ms(dlq.config, ready))
        sent = redrive_dead_letters(
            dlq, ready, receipt, report_progress, chosen.time_ms, oldest_ms, review.placements
        )
    plan = review.apply_to(plan, accepted)
    refusals = list_refusals(review.harms, accepted)
    document = build_redrive_document(dlq, plan, review, refusals, execute, sent, is_truncated)
    print_result(document, output, partial(print_redrive_result, is_each=is_each))
    if not plan and chosen.topic is not None:
        _explain_empty_topic(application, dlq, app_path, chosen.topic)
    _report_unreplayed_dead_letters(document, selected_ids)


@app.command()
@with_dataclass_options(DiscardOptions)
def discard(
    chosen: DiscardOptions,
    app_path: AppPath,
    places: PlacesArgument = None,
    *,
    execute: ExecuteOption = False,
    broker: BrokerOption = None,
    output: OutputOption = "table",
) -> None:
    """Mark dead-letter records that will never be replayed, which ends their alert.

    The records stay in the queue. 'dlq replay' leaves them out unless you give
    their ids. The command is a dry run unless you pass --execute.

    Example: onceflow dlq discard shop:app 0:12 --execute
    """
    from onceflow.cli.dead_letter_formatting import print_discard_result, summarize_dead_letter
    from onceflow.operate.dlq.dead_letters import RedriveReceipt
    from onceflow.operate.dlq.redrive import discard_dead_letters, ensure_receipt_topic

    selected_ids = frozenset(parse_dead_letter_id(each) for each in places or [])
    _check_dead_letter_selection(chosen, selected_ids)
    application = load_connected_app(app_path, broker)
    dlq = _open_dlq(application, chosen.of)
    settled = {place for found in dlq.read_receipts_and_discards() for place in found}
    missing, summaries = {*selected_ids}, dict[Any, dict[str, Any]]()
    for each in filter(chosen.matches, _read_dead_letters(dlq, None)):
        missing.discard(each.place)
        is_selected = (
            each.place in selected_ids if selected_ids else not dlq.is_reprocessed_by_reset(each)
        )
        if is_selected and each.place not in settled:
            summaries[each.place] = summarize_dead_letter(each, None) | {"standing": "discarded"}
    if missing:
        print_message(f"{_describe_missing(map(str, missing))}. Nothing was discarded.")
        raise typer.Exit(1)
    if execute and summaries:
        dlq = asyncio.run(ensure_receipt_topic(application, dlq))
        receipt = RedriveReceipt(now_ms(), f"{chosen.by}@{socket.gethostname()}")
        discard_dead_letters(dlq, [*summaries], receipt)
    document = {"topic": dlq.topic, "is_executed": execute, "letters": [*summaries.values()]}
    print_result(document, output, print_discard_result)
    if summaries and not execute:
        print_message("dry run: nothing was changed; add --execute to discard the records")


def _describe_missing(ids: Iterable[str]) -> str:
    return (
        f"there is no dead-letter record {', '.join(sorted(ids))}; 'onceflow dlq list' shows the "
        "ids"
    )


def _check_replay_time_plausible(time_ms: int | None) -> None:
    """Raise `ConfigError` if the ``--time`` of ``dlq replay`` is far in the future.

    A dead-letter record can be replayed only once, so a wrong time could not be corrected later.
    """
    if time_ms is not None and time_ms > now_ms() + _FUTURE_MS_MAX:
        raise ConfigError(
            f"--time is {format_utc_time(time_ms)}, which is far in the future. Nothing was sent. "
            "Use 'now', an age such as 2h, or ISO 8601 with a time zone."
        )


def _check_dead_letter_selection(
    filters: RedriveOptions | DiscardOptions, selected_ids: Collection[DeadLetterId]
) -> None:
    """Check that the user selected the dead-letter records for ``dlq replay`` or ``dlq discard``.

    The user must either pass ``--all``, or pick records by ids, filters or both. Raise
    `ConfigError` if the user did neither, or combined ``--all`` with ids or filters.
    """
    is_selected = bool(selected_ids) or not filters.is_empty
    if is_selected and filters.everything:
        raise ConfigError("--all cannot be combined with ids or filters. Nothing was sent.")
    if not is_selected and not filters.everything:
        raise ConfigError(
            "No dead-letter records were selected. Nothing was sent. Specify ids, a filter "
            "(--since, --until, --topic, --agent or --error), or --all."
        )


def _plan_redrive(
    application: Any,
    dlq: DeadLetterQueue,
    filters: DeadLetterFilter,
    selected_ids: Collection[DeadLetterId],
    limit: int,
) -> tuple[list[PlannedRedrive], bool]:
    """Select the dead-letter records to replay, and check whether each can be replayed.

    A record must match ``filters``. If ``selected_ids`` is not empty, the record must also have one
    of these ids.

    Return the plan for at most ``limit`` records, and a flag that is True if more records match.
    """
    from onceflow.engine.runtime.runtime import get_runtime
    from onceflow.engine.runtime.topology_description import find_orphaned_topics
    from onceflow.operate.dlq.redrive import (
        fetch_source_partition_counts,
        plan_redrive,
        recover_original_record,
    )

    (receipts, discards), routing = dlq.read_receipts_and_discards(), dlq.shared_routing

    def is_selected(dead_letter: DeadLetter) -> bool:
        if selected_ids:
            return dead_letter.place in selected_ids
        # Skip settled and obsolete records, so that the next run continues with the rest.
        is_settled = dead_letter.place in receipts or dead_letter.place in discards
        return not is_settled and not dlq.is_reprocessed_by_reset(dead_letter)

    matching = (
        dead_letter if routing is None else routing.redirect_to_recipient(dead_letter)
        for dead_letter in _read_dead_letters(dlq, None)
        if filters.matches(dead_letter) and is_selected(dead_letter)
    )
    selected = list(islice(matching, limit + 1))
    is_truncated = len(selected) > limit
    selected = selected[:limit]
    counts = asyncio.run(fetch_source_partition_counts(dlq.config, selected))
    orphaned_topics = find_orphaned_topics(get_runtime(application), counts)
    plan = plan_redrive(
        selected,
        receipts,
        counts,
        lambda dead_letter: recover_original_record(dlq.config, dead_letter) is not None,
        orphaned_topics,
        dlq,
    )
    return plan, is_truncated


def _report_unreplayed_dead_letters(
    document: dict[str, Any], selected_ids: Collection[DeadLetterId]
) -> None:
    """Report why ``dlq replay`` left records unreplayed, and what to do next.

    Exit with code 1 if a selected dead-letter record does not exist or is left out.
    """
    from onceflow.operate.progress_reporting import pluralize

    if document["is_cut"]:
        advice = "raise it" if document["refused"] else "run the command again"
        print_message(f"more records match than --limit allows; {advice} for the rest")
    if not document["is_executed"] and document["ready"]:
        print_message("dry run: nothing was sent; add --execute to replay the records")
    known = {each["id"] for each in document["letters"]}
    if missing := {str(each) for each in selected_ids} - known:
        print_message(_describe_missing(missing))
    for line in document["refusals"]:
        print_message(line)
    if document["refused"]:
        print_message(
            f"{pluralize(document['refused'], 'dead-letter record')} left out; the status in the "
            "output gives the reason. See 'onceflow docs error-handling'."
        )
    if missing or document["refused"]:
        raise typer.Exit(1)


def parse_dead_letter_id(text: str) -> DeadLetterId:
    """Parse a dead-letter id of the form ``PARTITION:OFFSET``."""
    from onceflow.operate.dlq.dead_letters import DeadLetterId

    what = "dead-letter record id (PARTITION:OFFSET, as shown by 'onceflow dlq list')"
    number, offset = parse_argument_with_regex(text, r"([0-9]+):([0-9]+)", what)
    return DeadLetterId(int(number), int(offset))


def _open_dlq(application: Any, version: str | None = None) -> DeadLetterQueue:
    """Open the application's dead-letter topic. Print a message if it does not exist."""
    from onceflow.operate.dlq.dead_letters import open_dead_letter_queue

    dlq = asyncio.run(open_dead_letter_queue(application, version))
    if dlq.topic_id is None:
        print_message(
            f"{dlq.topic} does not exist: no worker of the application has ever started on this "
            "cluster"
        )
    return dlq


def _read_dead_letters(dlq: DeadLetterQueue, start: DeadLetterId | None) -> Iterator[DeadLetter]:
    from onceflow.operate.progress_reporting import create_progress_reporter

    return dlq.read_dead_letters(
        start, create_progress_reporter(f"reading {dlq.topic}", print_message)
    )

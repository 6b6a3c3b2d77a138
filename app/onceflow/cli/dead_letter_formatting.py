"""Formats dead-letter records for the output of ``onceflow dlq``.

In JSON output, the bytes of a dead-letter record appear in a field named ``text`` if they are valid
UTF-8. Otherwise they appear in a field named ``base64``. A program therefore never has to guess the
encoding.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

from onceflow.cli.console_output import (
    create_console,
    format_utc_time,
    print_text,
)
from onceflow.engine.execution.key_origins import KEY_ORIGIN_HEADER
from onceflow.operate.dlq.dead_letters import (
    DeadLetter,
    DeadLetterQueue,
    RedriveReceipt,
)
from onceflow.operate.dlq.late_records import LateRecordOutcome
from onceflow.operate.dlq.redrive import PlannedRedrive, RedriveStatus
from onceflow.operate.dlq.replay_harms import ReplayReview
from onceflow.operate.progress_reporting import pluralize
from onceflow.operate.records.json_records import encode_bytes_for_json
from onceflow.text_sanitizing import format_one_line


def summarize_dead_letter(
    dead_letter: DeadLetter, receipt: RedriveReceipt | None
) -> dict[str, Any]:
    """Return the JSON summary of a dead-letter record, without its key, value and headers.

    ``receipt`` says when and by whom the record was replayed. Pass None for a record that was not
    replayed.
    """
    return {
        "id": str(dead_letter.place),
        "partition": dead_letter.place.number,
        "offset": dead_letter.place.offset,
        "timestamp_ms": dead_letter.timestamp_ms,
        "source": None if dead_letter.origin is None else dead_letter.origin._asdict(),
        "agent": dead_letter.agent or None,
        "sink": dead_letter.sink or None,
        "error": dead_letter.error,
        "size_bytes": dead_letter.size_bytes,
        "is_whole": dead_letter.is_whole,
        "replayed": None if receipt is None else {"unix_ms": receipt.unix_ms, "by": receipt.by},
    }


def describe_dead_letter(
    dead_letter: DeadLetter, receipt: RedriveReceipt | None, topic: str
) -> dict[str, Any]:
    """Return the JSON output of ``dlq show``: the full contents of one dead-letter record."""
    return {
        "topic": topic,
        **summarize_dead_letter(dead_letter, receipt),
        "key": encode_bytes_for_json(dead_letter.key),
        "value": encode_bytes_for_json(dead_letter.value),
        "headers": [
            {"name": name, "value": encode_bytes_for_json(value)}
            for name, value in dead_letter.headers
            if name != KEY_ORIGIN_HEADER
        ],
        "stack": dead_letter.stack,
    }


def build_redrive_document(
    dlq: DeadLetterQueue,
    plan: Sequence[PlannedRedrive],
    review: ReplayReview,
    refusals: Sequence[str],
    is_executed: object,
    sent: int,
    is_truncated: object,
) -> dict[str, Any]:
    """Return the JSON output of ``onceflow dlq replay``, with or without ``--execute``.

    Args:
        dlq: the dead-letter queue.
        plan: the selected dead-letter records, each with its replay status.
        review: the harms of those that can be replayed.
        refusals: a message for each harm that is not accepted.
        is_executed: true with ``--execute``, and false for a dry run.
        sent: the number of records that were replayed.
        is_truncated: true if more records matched than ``--limit`` allows.
    """
    counts = Counter(each.standing for each in plan)
    ready, replayed = counts[RedriveStatus.READY], counts[RedriveStatus.REPLAYED]
    return {
        "topic": dlq.topic,
        "is_executed": bool(is_executed),
        "is_cut": bool(is_truncated),
        "ready": ready,
        "sent": sent,
        "already_replayed": replayed,
        "refused": len(plan) - ready - replayed,
        "letters": [
            summarize_dead_letter(each.letter, None)
            | {
                "standing": each.standing.value,
                "late_for": list(review.late.letters.get(each.letter.place, ())),
                "harms": list(review.harm_names.get(each.letter.place, ())),
            }
            for each in plan
        ],
        "late": [each._asdict() for each in review.late.tables],
        "refusals": list(refusals),
    }


def format_replay_notes(review: ReplayReview) -> Iterator[str]:
    """Yield the effects of a replay that are no reason to leave a record out."""
    for table, count, outcome, _ in review.late.tables:
        if outcome is LateRecordOutcome.FIRES_AT_ONCE:
            records = "1 record is" if count == 1 else f"{count:,} records are"
            yield (
                f"{records} older than the watermark of the timers {table}: a timer that is set "
                "for an earlier time fires immediately"
            )
    for topic in review.compacted:
        yield (
            f"{topic} is compacted, so a replayed record replaces its original. Other onceflow "
            "applications skip it, also if they read the topic from its start."
        )


def print_discard_result(document: Mapping[str, Any]) -> None:
    """Print how many dead-letter records ``dlq discard`` has discarded or would discard."""
    records = pluralize(len(document["letters"]), "dead-letter record")
    print_text(f"{records} {'discarded' if document['is_executed'] else 'would be discarded'}")
    _print_error_counts(document["letters"])


def print_dead_letters(document: Mapping[str, Any]) -> None:
    """Print a list of dead-letter records, one per line, without truncating any text.

    In a terminal, each record's error is printed on a second line.
    """
    if document.get("total"):
        print_text(f"{pluralize(document['total'], 'dead-letter record')}, oldest first")
    before_error = "\n    " if create_console().is_terminal else "  "
    for entry in document["letters"]:
        receipt, source = entry["replayed"], entry["source"]
        parts = (
            f"{entry['id']:8}",
            format_utc_time(entry["timestamp_ms"]),
            source and f"{source['topic']}[{source['partition']}] {source['offset']}",
            entry["agent"] or entry["sink"] or "?",
            None if entry["is_whole"] else "too large",
            entry.get("standing"),
            receipt and f"replayed {format_utc_time(receipt['unix_ms'])} by {receipt['by']}",
        )
        heading = "  ".join(format_one_line(part) for part in parts if part)
        print_text(heading + before_error + format_one_line(entry["error"]))
    if not document["letters"]:
        print_text("none")


def print_redrive_result(document: Mapping[str, Any], *, is_each: bool = False) -> None:
    """Print how many dead-letter records ``dlq replay`` has replayed or would replay.

    If ``is_each`` is True, also list every record. Otherwise print the number of records per error
    type.
    """
    if document["is_executed"]:
        print_text(f"{pluralize(document['sent'], 'dead-letter record')} replayed")
    else:
        print_text(f"{pluralize(document['ready'], 'dead-letter record')} would be replayed")
    if is_each:
        print_dead_letters(document)
    else:
        _print_error_counts(document["letters"])


def _print_error_counts(dead_letters: Iterable[Mapping[str, Any]]) -> None:
    """Print the number of dead letters per agent, topic, status and error type."""
    kinds: dict[tuple[str, ...], list[str]] = {}
    for each in dead_letters:
        source, owner = each["source"], each["agent"] or each["sink"] or "?"
        topic = source["topic"] if source else "?"
        kind = owner, topic, each["standing"], each["error"].partition(":")[0]
        kinds.setdefault(kind, []).append(each["error"])
    for (owner, topic, status, _), errors in kinds.items():
        location = f"{format_one_line(owner)}, from {format_one_line(topic)}"
        print_text(f"{len(errors):>7,}  {status}: {location}")
        more = " and others" if len({*errors}) > 1 else ""
        print_text(f"         {format_one_line(errors[0])}{more}")

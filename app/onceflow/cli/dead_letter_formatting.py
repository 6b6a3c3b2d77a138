"""Formats dead-letter records for the output of ``onceflow dlq``.

In JSON output, the bytes of a dead-letter record appear in a field named ``text`` if they are valid
UTF-8. Otherwise they appear in a field named ``base64``. A program therefore never has to guess the
encoding.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from onceflow.cli.console_output import (
    format_utc_time,
    is_terminal,
    print_text,
)
from onceflow.engine.execution.key_origins import KEY_ORIGIN_HEADER
from onceflow.operate.dlq.dead_letters import (
    DeadLetter,
    RedriveReceipt,
)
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
    before_error = "\n    " if is_terminal() else "  "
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

"""Output of ``onceflow state``, ``dlq``, ``topic read`` and ``try``: rows, letters and records.

Tables and columns are for people, JSON is for machines. Bytes of dead letters are shown as
``text``, or as ``base64`` if they are not UTF-8. Each form has its own field, so that a program
need not guess.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from textwrap import indent
from typing import Any

from onceflow.cli.option_groups import OutputOption
from onceflow.cli.printing import (
    print_records,
    print_table,
    print_text,
    say,
    shown_moment,
    wide_console,
)
from onceflow.columns.json_parsing import plain_json
from onceflow.engine.tables.row_layouts import plain
from onceflow.kafka.records import Run
from onceflow.operate.dlq.dead_letters import Fate, Late, Letter, LetterBox, Replayed
from onceflow.operate.dlq.redrive import Planned, Readiness
from onceflow.operate.progress import counted
from onceflow.operate.records.json_records import document_of_record, shown_bytes
from onceflow.operate.records.trial_run import Failed, Sent, Trial
from onceflow.operate.replay.runner import Taken
from onceflow.operate.replay.state_comparison import Row
from onceflow.operate.schema_decoding import decoded
from onceflow.operate.state.table_reader import StateAnswer
from onceflow.safe_text import on_one_line
from onceflow.schemas.schema_cache import Schemas


def document_of(answer: StateAnswer) -> dict[str, Any]:
    """Return the JSON document of an answer. Its fields are an interface.

    ``as_of`` has the offset up to which each partition of the changelog was read.
    """
    return {
        "table": answer.source.table,
        "changelog": answer.source.topic,
        "rows": [
            row._asdict() | {"window": None if row.window is None else row.window._asdict()}
            for row in answer.rows
        ],
        "is_cut": answer.is_cut,
        "as_of": [
            {"partition": number, "offset": end} for number, end in sorted(answer.ends.items())
        ],
    }


def print_rows(answer: StateAnswer) -> None:
    """Print rows as a table, with start and end of each window if there are windows."""
    print_table(
        {
            "partition": row.partition,
            "key": text_of(row.key),
            "window start": row.window and shown_moment(row.window.start_ms),
            "window end": row.window and shown_moment(row.window.end_ms),
            "value": text_of(row.value),
        }
        for row in answer.rows
    )


def text_of(value: object) -> str:
    """Return a value as one line: texts as they are, everything else as JSON."""
    if isinstance(value, str):
        return on_one_line(value)
    return plain_json(value).decode()


def summary_of(letter: Letter, note: Replayed | None) -> dict[str, Any]:
    """Return one letter as it appears in a list."""
    return {
        "id": str(letter.place),
        "partition": letter.place.number,
        "offset": letter.place.offset,
        "timestamp_ms": letter.timestamp_ms,
        "source": None if letter.origin is None else letter.origin._asdict(),
        "agent": letter.agent or None,
        "sink": letter.sink or None,
        "error": letter.error,
        "size_bytes": letter.size_bytes,
        "is_whole": letter.is_whole,
        "replayed": None if note is None else {"unix_ms": note.unix_ms, "by": note.by},
    }


def document_of_letter(letter: Letter, note: Replayed | None, topic: str) -> dict[str, Any]:
    """Return the JSON document of ``dlq show``, with everything that the letter contains."""
    return {
        "topic": topic,
        **summary_of(letter, note),
        "key": shown_bytes(letter.key),
        "value": shown_bytes(letter.value),
        "headers": [{"name": name, "value": shown_bytes(value)} for name, value in letter.headers],
        "stack": letter.stack,
    }


def document_of_replay(
    box: LetterBox,
    plan: Sequence[Planned],
    late: Late,
    is_executed: object,
    sent: int,
    is_cut: object,
) -> dict[str, Any]:
    """Return the JSON document of ``dlq replay``, of a preview as well."""
    counts = Counter(each.standing for each in plan)
    ready, replayed = counts[Readiness.READY], counts[Readiness.REPLAYED]
    return {
        "topic": box.topic,
        "is_executed": bool(is_executed),
        "is_cut": bool(is_cut),
        "ready": ready,
        "sent": sent,
        "already_replayed": replayed,
        "refused": len(plan) - ready - replayed,
        "letters": [
            summary_of(each.letter, None)
            | {
                "standing": each.standing.value,
                "late_for": list(late.letters.get(each.letter.place, ())),
            }
            for each in plan
        ],
        "late": [each._asdict() for each in late.tables],
    }


def said_of_late(late: Late) -> Iterator[str]:
    """Yield what happens to late letters, and what to do."""
    for table, letters, fate, late_topic in late.tables:
        records = "1 record is" if letters == 1 else f"{letters:,} records are"
        if fate is Fate.FIRES_AT_ONCE:
            yield (
                f"{records} older than the watermark of the timers {table}: a timer that is set "
                "for an earlier time fires immediately"
            )
            continue
        goes = (
            f"go to {late_topic}" if late_topic else "are only counted as late, and change nothing"
        )
        yield (
            f"{records} late for closed windows of {table}: for those windows, late records {goes}"
        )
    if late.tables:
        yield (
            "with --time now, the records get the current time and count in the windows that are "
            "open"
        )


def print_letters(document: Mapping[str, Any]) -> None:
    """Print the letters of ``dlq list`` or ``replay``, whole: a line each, two in a terminal."""
    if document.get("total"):
        print_text(f"{counted(document['total'], 'dead-letter record')}, oldest first")
    before_error = "\n    " if wide_console().is_terminal else "  "
    for letter in document["letters"]:
        note, source = letter["replayed"], letter["source"]
        parts = (
            f"{letter['id']:8}",
            shown_moment(letter["timestamp_ms"]),
            source and f"{source['topic']}[{source['partition']}] {source['offset']}",
            letter["agent"] or letter["sink"] or "?",
            None if letter["is_whole"] else "too large",
            letter.get("standing"),
            note and f"replayed {shown_moment(note['unix_ms'])} by {note['by']}",
        )
        told = "  ".join(on_one_line(part) for part in parts if part)
        print_text(told + before_error + on_one_line(letter["error"]))
    if not document["letters"]:
        print_text("none")


def print_replay(document: Mapping[str, Any], *, is_each: bool = False) -> None:
    """Print what a replay did, or would do: the letters, or how many there are of each kind."""
    if document["is_executed"]:
        print_text(f"{counted(document['sent'], 'dead-letter record')} replayed")
    else:
        print_text(f"{counted(document['ready'], 'dead-letter record')} would be replayed")
    if is_each:
        print_letters(document)
    else:
        _print_kinds(document["letters"])


def _print_kinds(letters: Iterable[Mapping[str, Any]]) -> None:
    """Print how many letters have the same agent, topic, standing and kind of error."""
    kinds: dict[tuple[str, ...], list[str]] = {}
    for each in letters:
        source, owner = each["source"], each["agent"] or each["sink"] or "?"
        topic = source["topic"] if source else "?"
        kind = owner, topic, each["standing"], each["error"].partition(":")[0]
        kinds.setdefault(kind, []).append(each["error"])
    for (owner, topic, standing, _), errors in kinds.items():
        place = f"{on_one_line(owner)}, from {on_one_line(topic)}"
        print_text(f"{len(errors):>7,}  {standing}: {place}")
        more = " and others" if len({*errors}) > 1 else ""
        print_text(f"         {on_one_line(errors[0])}{more}")


def print_run(
    run: Run, indices: Iterable[int], output: OutputOption, schemas: Schemas | None
) -> None:
    """Print some records of a run: as columns, or as JSON, whose fields are an interface."""
    for index in indices:
        if output == "json":
            print_records(document_of_record(run, index, schemas))
            continue
        key, value = _shown(run.keys[index], schemas), _shown(run.values[index], schemas)
        place = f"{run.number}:{run.offsets[index]}"
        moment, shown_key = (
            shown_moment(run.kafka_timestamps[index]),
            "" if key is None else text_of(key),
        )
        print_text(f"{place:8} {moment}  {shown_key}  {text_of(value)}")


def _shown(raw: bytes | None, schemas: Schemas | None) -> Any:
    said = None if schemas is None else decoded(schemas, raw)
    return plain(raw, is_json=True) if said is None else said


_WIDEST = 24
"""Columns grow up to this width, so that a long key moves only its own line."""


class Shown:
    """Prints the results of an application."""

    def __init__(self, output: OutputOption) -> None:
        self.has_failures = False
        self._is_json = output == "json"
        self._widths = [0, 0]

    def news(self, results: Iterable[Sent | Failed | Taken]) -> None:
        """Print records that were sent, those that failed, and those that were processed."""
        for each in results:
            if isinstance(each, Failed):
                self.has_failures = True
                say(f"{each.topic}: {text_of(each.value)} failed:\n{indent(each.error, '  ')}")
            elif self._is_json:
                print_records(each._asdict())
            elif isinstance(each, Taken):
                place = f"{each.topic}[{each.partition}] {each.offset}"
                moment, key = shown_moment(each.timestamp_ms), text_of(each.key)
                print_text(f"{place}  {moment}  {key}  {text_of(each.value)}")
            else:
                self._columns(each.topic, "" if each.key is None else text_of(each.key), each.value)

    def _columns(self, topic: str, key: str, value: object) -> None:
        wide = [
            max(width, min(_WIDEST, len(text)))
            for width, text in zip(self._widths, (topic, key), strict=True)
        ]
        self._widths = wide
        print_text(f"{topic:{wide[0]}}  {key:{wide[1]}}  {text_of(value)}")

    def row(self, row: Row) -> None:
        """Print a row that a replay has changed."""
        if self._is_json:
            print_records(row._asdict())
        else:
            since = f" from {shown_moment(row.window.start_ms)}" if row.window else ""
            self._columns(f"table {row.table}", text_of(row.key) + since, row.value)

    def tables(self, trial: Trial, limit: int) -> None:
        """Print the first rows of all tables that have any."""
        for name, found in trial.tables(limit + 1):
            rows = sorted(found, key=lambda row: (text_of(row.key), row.window or ()))
            for row in rows[:limit]:
                if self._is_json:
                    window = None if row.window is None else row.window._asdict()
                    document = {"table": name, "key": row.key, "window": window, "value": row.value}
                    print_records(document)
                else:
                    since = row.window and f" from {shown_moment(row.window.start_ms)}"
                    self._columns(f"table {name}", text_of(row.key) + (since or ""), row.value)
            if len(rows) > limit:
                say(f"table {name} has more entries; only {limit} are shown")

"""``onceflow replay``: runs a program on records of the past, with the tables of then."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, BinaryIO

import typer

from onceflow.cli.option_groups import (
    OutputOption,
    moment_option,
    now_ms,
    span_option,
    with_options,
)
from onceflow.cli.printing import print_records, print_text, say, shown_moment
from onceflow.cli.target import AppPath, BrokerOption, operated_app
from onceflow.errors import ConfigError

if TYPE_CHECKING:
    from onceflow.operate.replay.runner import Replay, Result, Wish
    from onceflow.operate.replay.saved_results import Change, Span
    from onceflow.operate.replay.state_history import Past

app = typer.Typer()

_FOR_MS = 60_000
"""How much is replayed after ``--at`` without ``--for``."""

_TELLING_S = 2.0

_SHOWN = 20
"""Differences that are shown of each topic or table."""

SaveOption = Annotated[
    Path | None,
    typer.Option(
        "--save", metavar="FILE", help="Save all results to this file, for a later --against."
    ),
]
AgainstOption = Annotated[
    Path | None,
    typer.Option(
        "--against",
        metavar="FILE",
        help="Replay the period in this --save file, and show how the results differ from the "
        "saved results.",
    ),
]
ExpectOption = Annotated[
    list[str] | None,
    typer.Option(
        "--expect",
        metavar="NAME",
        help="Exclude this topic or table from the comparison. Repeatable.",
    ),
]
CallsOption = Annotated[
    bool,
    typer.Option(
        "--with-calls",
        help="Let agents call external services again. Without this option, such a call is "
        "blocked and the command exits with code 2.",
    ),
]


@dataclass(frozen=True, slots=True)
class Wished:
    """Which part of the past is replayed, and how."""

    at_ms: Annotated[int | None, moment_option("--at", "Start the replay at this time")] = None
    for_ms: Annotated[
        int | None, span_option("--for", "Length of the period to replay from --at (1m by default)")
    ] = None
    last_ms: Annotated[
        int | None, span_option("--last", "Length of the most recent period to replay")
    ] = None
    key: Annotated[
        str | None,
        typer.Option(
            "--key",
            "-k",
            help="Show only the input records, output and table entries for this key.",
        ),
    ] = None
    with_calls: CallsOption = False
    again: Annotated[int | None, typer.Option("--again", hidden=True)] = None
    """By which notes the same is replayed again, with the inputs in the opposite order."""

    def span(self) -> tuple[int, int]:
        """Return the first and the last moment.

        Raises:
            ConfigError: none, or two of them, are given.
        """
        if (self.at_ms is None) == (self.last_ms is None):
            raise ConfigError(
                "Specify the period to replay with either --at or --last, for example --at TIME "
                "--for 5m, or --last 1h."
            )
        if self.at_ms is not None:
            return self.at_ms, self.at_ms + (self.for_ms or _FOR_MS)
        return now_ms() - (self.last_ms or 0), now_ms()


@app.command()
@with_options(Wished)
def replay(
    wished: Wished,
    app_path: AppPath,
    *,
    save: SaveOption = None,
    against: AgainstOption = None,
    expect: ExpectOption = None,
    broker: BrokerOption = None,
    output: OutputOption = "table",
) -> None:
    """Re-run past input locally against the state of that time.

    Point-in-time replay needs the setting state_history. Your code
    runs in this process, so you can use a debugger. Nothing is written to Kafka
    or to sinks, external calls are blocked, and tasks and timers do not run. Exit
    code 1 means that records failed, or that --against found differences. See
    app/docs/replay.md.

    Example: onceflow replay shop:app --at 2026-12-22T14:02:00Z --for 5m --key ann

    Example: onceflow replay shop:app --last 1h --save before.jsonl

    Example: onceflow replay shop:app --against before.jsonl --expect totals
    """
    from onceflow.observe.logs import configure
    from onceflow.operate.replay.runner import Wish
    from onceflow.operate.replay.saved_results import Span, read_span
    from onceflow.operate.replay.state_history import read_past

    if save and against:
        raise ConfigError(
            "--save cannot be combined with --against. Run with --save first, and then with "
            "--against to compare."
        )
    known = None if against is None else read_span(against)
    from_ms, until_ms = wished.span() if known is None else known[1:3]
    found = operated_app(app_path, broker)
    configure(level="CRITICAL", stream=sys.stderr)
    past = read_past(found, wished.again if known is None else known.noted)
    if wished.last_ms is not None:
        from_ms = within_history(past, from_ms, until_ms)
    until_ms -= (until_ms - from_ms) % 1000  # so that --for can name it
    is_whole = save is not None or against is not None
    wish = Wish(
        from_ms, until_ms, wished.key, is_whole, wished.again is not None, wished.with_calls
    )
    if not is_whole:
        raise typer.Exit(_show(found, past, wish, output))
    span = Span(found.conf.id, from_ms, until_ms, past.noted)
    if known is not None and known.app != span.app:
        say(f"{against} was saved from {known.app}, but this application is {span.app}.")
    with tempfile.TemporaryDirectory(prefix="onceflow-replay-") as folder:
        made = save or Path(folder, "after.jsonl")
        _save(found, past, wish, span, made)
        if known is None:
            if wished.again is None:
                _note_unsteady(app_path, span, made, Path(folder, "again.jsonl"), wished.with_calls)
            return
        raise typer.Exit(_compare(against or made, made, known, expect or [], output))


def within_history(past: Past, from_ms: int, until_ms: int) -> int:
    """Return the start of a period, or that of the history if it begins within the period."""
    beginning = past.beginning
    if not from_ms < beginning.from_ms <= until_ms:
        return from_ms
    say(
        f"The state history begins at {shown_moment(beginning.from_ms)}, so the replay starts "
        f"there. Before that, {beginning.reason}."
    )
    return beginning.from_ms


def _show(found: Any, past: Past, wish: Wish, output: OutputOption) -> int:
    """Print the results of a replay; return the exit code."""
    from onceflow.cli.record_output import Shown
    from onceflow.operate.replay.runner import Replay
    from onceflow.operate.replay.state_comparison import rows_of

    shown = Shown(output)

    async def run(folder: str) -> None:
        async with Replay(found, Path(folder), past, wish) as replay:
            async for _, results in telling(replay, wish):
                shown.news(results)
            for row in rows_of(found, replay.log.changed):
                if wish.key is None or str(row.key) == wish.key:
                    shown.row(row)

    with tempfile.TemporaryDirectory(prefix="onceflow-replay-") as folder:
        asyncio.run(run(folder))
    return int(shown.has_failures)


async def telling(replay: Replay, wish: Wish) -> AsyncIterator[tuple[int, list[Result]]]:
    """Yield the results of a replay, and say from time to time how far it is."""
    told_s = time.monotonic()
    at_ms = 0
    for caveat in replay.caveats():
        say(caveat)
    async for at_ms, results in replay.results():
        if time.monotonic() - told_s > _TELLING_S:
            told_s = time.monotonic()
            say(
                f"Replayed up to {shown_moment(at_ms)}; the period ends at "
                f"{shown_moment(wish.until_ms)}."
            )
        yield at_ms, results
    if at_ms < wish.from_ms:
        say("The state history has no processed records in that period.")


def _save(found: Any, past: Past, wish: Wish, span: Span, path: Path) -> None:
    """Write the results of a replay into a file."""
    from onceflow.operate.replay.runner import Replay
    from onceflow.operate.replay.saved_results import first_line, line_of
    from onceflow.operate.replay.state_comparison import rows_of

    async def run(folder: str, file: BinaryIO) -> None:
        file.write(first_line(span))
        async with Replay(found, Path(folder), past, wish) as replay:
            async for _, results in telling(replay, wish):
                file.writelines(map(line_of, results))
            file.writelines(map(line_of, rows_of(found, replay.log.changed)))

    with tempfile.TemporaryDirectory(prefix="onceflow-replay-") as folder, path.open("wb") as file:
        asyncio.run(run(folder, file))


def _note_unsteady(app_path: str, span: Span, made: Path, again: Path, with_calls: object) -> None:
    """Replay once more with the inputs in the opposite order, and note what differs."""
    from onceflow.operate.replay.saved_results import begin_anew, changes

    moments = ["--at", str(span.from_ms), "--for", f"{(span.until_ms - span.from_ms) // 1000}s"]
    calls = ["--with-calls"] if with_calls else []
    notes = ["--again", str(span.noted)]
    replayed_again(["replay", app_path, *moments, *calls, *notes, "--save", str(again)])
    unsteady = sorted({each.name for each in changes(made, again)})
    if unsteady:
        say(f"Excluded from comparisons, because they are not deterministic: {', '.join(unsteady)}")
    begin_anew(made, span._replace(unsteady=tuple(unsteady)))


def replayed_again(arguments: list[str]) -> bytes:
    """Run a command of onceflow in another process, as an app starts once; return its output."""
    code = "from onceflow.cli import main; main()"
    command = [sys.executable, "-c", code, *arguments]
    done = subprocess.run(command, stdout=subprocess.PIPE, check=False)
    if done.returncode > 1:  # it has said why
        raise typer.Exit(done.returncode)
    return done.stdout


def _compare(
    before: Path, after: Path, known: Span, expected: list[str], output: OutputOption
) -> int:
    """Print what differs; return the exit code."""
    from onceflow.operate.replay.saved_results import changes

    counts = Counter[str]()
    for each in changes(before, after, {*known.unsteady, *expected}):
        counts[each.name] += 1
        if output == "json":
            print_records(each._asdict())
        elif counts[each.name] <= _SHOWN:
            print_text(_text_of(each))
    if output == "table":
        for line in _summary(counts, known):
            print_text(line)
    return int(bool(counts))


def _text_of(change: Change) -> str:
    from onceflow.cli.record_output import text_of

    result, sign = change.result, "+" if change.is_new else "-"
    if "error" in result:
        return f"{sign} {change.name}  {text_of(result['value'])} failed: {result['error']}"
    window = result.get("window")
    since = f" in the window from {shown_moment(window[0])}" if window else ""
    return f"{sign} {change.name}  {text_of(result['key'])}{since}  {text_of(result['value'])}"


def _summary(counts: Counter[str], known: Span) -> Iterator[str]:
    for name, count in counts.items():
        differ = "line differs" if count == 1 else "lines differ"
        yield f"{name}: {count} {differ}" + (
            f"; the first {_SHOWN} are shown" if count > _SHOWN else ""
        )
    if not counts:
        yield "The results are equal."
    if known.unsteady:
        yield f"not compared, because they are not deterministic: {', '.join(known.unsteady)}"

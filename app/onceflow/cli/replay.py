"""``onceflow replay``: re-runs an application locally on the input of a past period.

The application's tables start with the contents that they had at the beginning of that period.
"""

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

from onceflow.cli.console_output import (
    format_utc_time,
    print_lossless_json,
    print_message,
    print_text,
)
from onceflow.cli.shared_options import (
    OutputOption,
    duration_option,
    now_ms,
    timestamp_option,
    with_dataclass_options,
)
from onceflow.cli.target_app_options import (
    AppPath,
    BrokerOption,
    adopt_stored_facts,
    load_connected_app,
)
from onceflow.errors import ConfigError
from onceflow.state.data_files import open_private_file

if TYPE_CHECKING:
    from onceflow.operate.replay.runner import ReplayRequest, ReplayResult, ReplayRunner
    from onceflow.operate.replay.saved_results import ReplayResultDifference, SavedReplayHeader
    from onceflow.operate.replay.state_history import StateHistory

app = typer.Typer()

_DEFAULT_PERIOD_MS = 60_000
"""The length, in ms, of the period that ``onceflow replay --at`` replays by default.

The option ``--for`` sets a different length.
"""

_PROGRESS_INTERVAL_S = 2.0

_PRINTED_DIFFERENCES_MAX = 20
"""Maximum number of differences printed per topic or table."""

SaveOption = Annotated[
    Path | None,
    typer.Option(
        "--save",
        metavar="FILE",
        description="Save all results to this file, for a later --against.",
    ),
]
AgainstOption = Annotated[
    Path | None,
    typer.Option(
        "--against",
        metavar="FILE",
        description="Replay the period in this --save file, and show how the results differ from "
        "the saved results.",
    ),
]
ExpectOption = Annotated[
    list[str] | None,
    typer.Option(
        "--expect",
        metavar="NAME",
        description="Exclude this topic or table from the comparison. Repeatable.",
    ),
]
CallsOption = Annotated[
    bool,
    typer.Option(
        "--with-calls",
        description="Let agents call external services again. Without this option, such a call is "
        "blocked and the command exits with code 2.",
    ),
]


@dataclass(frozen=True, slots=True)
class ReplayCliOptions:
    """Command-line options that select the period to replay and how to replay it."""

    at_ms: Annotated[int | None, timestamp_option("--at", "Start the replay at this time")] = None
    for_ms: Annotated[
        int | None,
        duration_option("--for", "Length of the period to replay from --at (1m by default)"),
    ] = None
    last_ms: Annotated[
        int | None, duration_option("--last", "Length of the most recent period to replay")
    ] = None
    key: Annotated[
        str | None,
        typer.Option(
            "--key",
            "-k",
            description="Show only the input records, output and table entries for this key.",
        ),
    ] = None
    with_calls: CallsOption = False
    again: Annotated[int | None, typer.Option("--again", hidden=True)] = None
    """A hidden option that marks the second run of a saved replay.

    ``--save`` runs a replay twice to find nondeterministic results. The second run reads the
    inputs in reverse order, but must use the same replay checkpoints as the first run. So
    this option gives the offset up to which the first run read the checkpoint topic.
    """

    def resolve_period(self) -> tuple[int, int]:
        """Return the start and end of the period to replay, in milliseconds since 1970.

        Raises:
            ConfigError: the user did not give exactly one of ``--at`` and ``--last``.
        """
        if (self.at_ms is None) == (self.last_ms is None):
            raise ConfigError(
                "Specify the period to replay with either --at or --last, for example --at TIME "
                "--for 5m, or --last 1h."
            )
        if self.at_ms is not None:
            return self.at_ms, self.at_ms + (self.for_ms or _DEFAULT_PERIOD_MS)
        return now_ms() - (self.last_ms or 0), now_ms()


@app.command()
@with_dataclass_options(ReplayCliOptions)
def replay(
    wished: ReplayCliOptions,
    app_path: AppPath,
    *,
    save: SaveOption = None,
    against: AgainstOption = None,
    expect: ExpectOption = None,
    broker: BrokerOption = None,
    output: OutputOption = "table",
) -> None:
    """Re-run past input locally, against the state as it was when that input arrived.

    Point-in-time replay needs the setting state_history. Your code
    runs in this process, so you can use a debugger. Nothing is written to Kafka
    or to sinks, external calls are blocked, and tasks and timers do not run. Exit
    code 1 means that records failed, or that --against found differences. See
    'onceflow docs replay'.

    Example: onceflow replay shop:app --at 2026-12-22T14:02:00Z --for 5m --key ann

    Example: onceflow replay shop:app --last 1h --save before.jsonl

    Example: onceflow replay shop:app --against before.jsonl --expect totals
    """
    from onceflow.observe.logs import configure_logging
    from onceflow.operate.replay.runner import ReplayRequest
    from onceflow.operate.replay.saved_results import SavedReplayHeader, read_saved_header
    from onceflow.operate.replay.state_history import read_state_history

    if save and against:
        raise ConfigError(
            "--save cannot be combined with --against. Run with --save first, and then with "
            "--against to compare."
        )
    saved_header = None if against is None else read_saved_header(against)
    from_ms, until_ms = wished.resolve_period() if saved_header is None else saved_header[1:3]
    application = load_connected_app(app_path, broker)
    configure_logging(level="CRITICAL", stream=sys.stderr)
    history = read_state_history(
        application, wished.again if saved_header is None else saved_header.noted
    )
    adopt_stored_facts(application)
    if wished.last_ms is not None:
        from_ms = clamp_start_to_state_history(history, from_ms, until_ms)
    until_ms += (from_ms - until_ms) % 1000  # whole seconds, as --for requires
    is_whole = save is not None or against is not None
    request = ReplayRequest(
        from_ms, until_ms, wished.key, is_whole, wished.again is not None, wished.with_calls
    )
    if not is_whole:
        raise typer.Exit(_replay_and_print(application, history, request, output))
    header = SavedReplayHeader(application.conf.id, from_ms, until_ms, history.noted)
    if saved_header is not None and saved_header.app != header.app:
        print_message(
            f"{against} was saved from {saved_header.app}, but this application is {header.app}."
        )
    with tempfile.TemporaryDirectory(prefix="onceflow-replay-") as folder:
        results_path = save or Path(folder, "after.jsonl")
        _replay_to_file(application, history, request, header, results_path)
        if saved_header is None:
            if wished.again is None:
                _mark_nondeterministic_results(
                    app_path, header, results_path, Path(folder, "again.jsonl"), wished.with_calls
                )
            return
        raise typer.Exit(
            _compare_saved_results(
                against or results_path, results_path, saved_header, expect or [], output
            )
        )


def clamp_start_to_state_history(history: StateHistory, from_ms: int, until_ms: int) -> int:
    """Return the time at which a replay starts, which is normally ``from_ms``.

    If the state history begins after ``from_ms``, but no later than ``until_ms``, the replay
    starts where the history begins. A notice then reports this to the user.
    """
    beginning = history.earliest_replay_start
    if not from_ms < beginning.from_ms <= until_ms:
        return from_ms
    print_message(
        f"The state history begins at {format_utc_time(beginning.from_ms)}, so the replay starts "
        f"there. Before that, {beginning.reason}."
    )
    return beginning.from_ms


def _replay_and_print(
    application: Any, history: StateHistory, request: ReplayRequest, output: OutputOption
) -> int:
    """Run a replay, print its results, and return the exit code."""
    from onceflow.cli.local_run_printer import LocalRunPrinter
    from onceflow.operate.replay.runner import ReplayRunner
    from onceflow.operate.replay.state_comparison import decode_changed_entries

    printer = LocalRunPrinter(output)

    async def run(folder: str) -> None:
        async with ReplayRunner(application, Path(folder), history, request) as replay:
            async for _, results in replay_with_progress(replay, request):
                printer.print_results(results)
            for row in decode_changed_entries(application, replay.log.changed):
                if request.key is None or str(row.key) == request.key:
                    printer.print_changed_entry(row)

    with tempfile.TemporaryDirectory(prefix="onceflow-replay-") as folder:
        asyncio.run(run(folder))
    return int(printer.has_failures)


async def replay_with_progress(
    replay: ReplayRunner, request: ReplayRequest
) -> AsyncIterator[tuple[int, list[ReplayResult]]]:
    """Run a replay, yield its results, and periodically print its progress.

    Each item is a pair for one replayed transaction: its original commit time in ms, and its
    results.
    """
    reported_s = time.monotonic()
    at_ms = 0
    for caveat in replay.list_accuracy_warnings():
        print_message(caveat)
    async for at_ms, results in replay.run_epochs():
        if time.monotonic() - reported_s > _PROGRESS_INTERVAL_S:
            reported_s = time.monotonic()
            print_message(
                f"Replayed up to {format_utc_time(at_ms)}; the period ends at "
                f"{format_utc_time(request.until_ms)}."
            )
        yield at_ms, results
    if at_ms < request.from_ms and not request.ends_at_checkpoints:
        print_message("The state history has no processed records in that period.")


def _replay_to_file(
    application: Any,
    history: StateHistory,
    request: ReplayRequest,
    header: SavedReplayHeader,
    path: Path,
) -> None:
    """Run a replay and write its results to a file."""
    from onceflow.operate.replay.runner import ReplayRunner
    from onceflow.operate.replay.saved_results import encode_header_line, encode_result_line
    from onceflow.operate.replay.state_comparison import decode_changed_entries

    async def run(folder: str, file: BinaryIO) -> None:
        file.write(encode_header_line(header))
        async with ReplayRunner(application, Path(folder), history, request) as replay:
            async for _, results in replay_with_progress(replay, request):
                file.writelines(map(encode_result_line, results))
            file.writelines(
                map(encode_result_line, decode_changed_entries(application, replay.log.changed))
            )

    with (
        tempfile.TemporaryDirectory(prefix="onceflow-replay-") as folder,
        open_private_file(path) as file,
    ):
        asyncio.run(run(folder, file))


def _mark_nondeterministic_results(
    app_path: str, header: SavedReplayHeader, results_path: Path, again: Path, with_calls: object
) -> None:
    """Repeat a saved replay, and note in its file which results are nondeterministic.

    The second run reads the inputs in reverse order. A topic or table is nondeterministic if its
    results differ between the two runs. Its name is then added to the header of the first run's
    file.

    Args:
        app_path: the application, as ``MODULE:APP``.
        header: the header of the first run's file.
        results_path: the file with the results of the first run.
        again: the file to which the second run writes its results.
        with_calls: true if agents may call external services.
    """
    from onceflow.operate.replay.saved_results import diff_saved_results, replace_saved_header

    period_args = [
        "--at",
        str(header.from_ms),
        "--for",
        f"{(header.until_ms - header.from_ms) // 1000}s",
    ]
    calls = ["--with-calls"] if with_calls else []
    again_args = ["--again", str(header.noted)]
    run_cli_in_subprocess(
        ["replay", app_path, *period_args, *calls, *again_args, "--save", str(again)]
    )
    nondeterministic = sorted({each.name for each in diff_saved_results(results_path, again)})
    if nondeterministic:
        print_message(
            "Excluded from comparisons, because they are not deterministic: "
            f"{', '.join(nondeterministic)}"
        )
    replace_saved_header(results_path, header._replace(unsteady=tuple(nondeterministic)))


def run_cli_in_subprocess(arguments: list[str]) -> bytes:
    """Run a onceflow command in a subprocess and return its output.

    A subprocess is needed because an application can start only once per process.
    """
    code = "from onceflow.entry_point import main; main()"
    command = [sys.executable, "-c", code, *arguments]
    done = subprocess.run(command, stdout=subprocess.PIPE, check=False)
    if done.returncode > 1:  # the subprocess has printed the error
        raise typer.Exit(done.returncode)
    return done.stdout


def _compare_saved_results(
    before: Path,
    after: Path,
    saved_header: SavedReplayHeader,
    expected: list[str],
    output: OutputOption,
) -> int:
    """Print the differences between two saved replays. Return 1 if there are any, or else 0.

    ``before`` and ``after`` are the two result files. A topic or table is skipped if it is in
    ``expected`` (the expected differences), or if ``saved_header`` marks it as nondeterministic.
    """
    from onceflow.operate.replay.saved_results import diff_saved_results

    counts = Counter[str]()
    for each in diff_saved_results(before, after, {*saved_header.unsteady, *expected}):
        counts[each.name] += 1
        if output == "json":
            print_lossless_json(each._asdict())
        elif counts[each.name] <= _PRINTED_DIFFERENCES_MAX:
            print_text(_format_result_change(each))
    if output == "table":
        for line in _format_comparison_summary(counts, saved_header):
            print_text(line)
    return int(bool(counts))


def _format_result_change(change: ReplayResultDifference) -> str:
    from onceflow.cli.record_formatting import format_json_value

    result, sign = change.result, "+" if change.is_new else "-"
    if "error" in result:
        return (
            f"{sign} {change.name}  {format_json_value(result['value'])} failed: {result['error']}"
        )
    window = result.get("window")
    since = f" in the window from {format_utc_time(window[0])}" if window else ""
    return (
        f"{sign} {change.name}  {format_json_value(result['key'])}{since}  "
        f"{format_json_value(result['value'])}"
    )


def _format_comparison_summary(
    counts: Counter[str], saved_header: SavedReplayHeader
) -> Iterator[str]:
    for name, count in counts.items():
        differ = "line differs" if count == 1 else "lines differ"
        yield f"{name}: {count} {differ}" + (
            f"; the first {_PRINTED_DIFFERENCES_MAX} are shown"
            if count > _PRINTED_DIFFERENCES_MAX
            else ""
        )
    if not counts:
        yield "The results are equal."
    if saved_header.unsteady:
        names = ", ".join(saved_header.unsteady)
        yield f"not compared, because they are not deterministic: {names}"

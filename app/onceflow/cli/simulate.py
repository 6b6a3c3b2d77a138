"""``onceflow simulate``: runs a program under simulated crashes, and reports its mistakes."""

from __future__ import annotations

import shlex
import sys
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from onceflow.cli.option_groups import OutputOption, with_options
from onceflow.cli.printing import print_result, say
from onceflow.cli.target import AppPath
from onceflow.cli.try_command import (
    HasHeaders,
    KeySeparator,
    NullText,
    TimeField,
    form_of,
    place_of,
)
from onceflow.errors import ConfigError

if TYPE_CHECKING:
    from onceflow.operate.simulation.protocol import InputFile, StubResponse

app = typer.Typer()

_PROGRESS_LINES = 10
"""How many lines of progress are printed if standard error is not a terminal."""


@dataclass(frozen=True, slots=True)
class InputOptions:
    """Where the lines have the key and the timestamp of a record."""

    key: Annotated[
        list[str] | None,
        typer.Option(
            "--key",
            "-k",
            metavar="[TOPIC=]FIELD",
            help="The JSON field that contains the record's key. Repeat the option with TOPIC= if "
            "topics have different key fields. Records without a key go to partition 0.",
        ),
    ] = None
    time: TimeField = None
    key_separator: KeySeparator = None
    null: NullText = None
    has_headers: HasHeaders = None

    def files(self, arguments: list[str], topics: list[str]) -> list[InputFile]:
        """Read the files that the arguments name."""
        from onceflow.operate.simulation.checker import read_lines
        from onceflow.operate.simulation.protocol import InputFile

        fields = {topic: field for topic, _, field in (k.rpartition("=") for k in self.key or ())}
        places = [place_of(each, topics) for each in arguments]
        if unknown := fields.keys() - {"", *(topic for topic, _ in places)}:
            raise ConfigError(
                f"--key names the topic {min(unknown)}, which has no input file. Nothing was "
                "simulated. Use --key FIELD, or --key TOPIC=FIELD with the topic of an input."
            )
        files: list[InputFile] = []
        for topic, file in places:
            key = fields.get(topic, fields.get(""))
            separator = form_of(key, self.time, self.key_separator).separator
            name, lines = ("the input", None) if file == "-" else (file, file)
            form = key, self.time, separator, self.null, self.has_headers
            files.append(InputFile(topic, name, read_lines(lines), *form))
        return files


@dataclass(frozen=True, slots=True)
class RunOptions(InputOptions):
    """The input, and which runs to simulate."""

    seeds: Annotated[
        int, typer.Option(min=1, help="The number of runs with faults, each with its own seed.")
    ] = 10
    seed: Annotated[
        int | None, typer.Option(min=0, help="Run only this seed, to repeat a finding.")
    ] = None
    workers: Annotated[
        int, typer.Option(min=1, max=16, help="The number of simulated workers.")
    ] = 2
    jobs: Annotated[
        int | None,
        typer.Option(min=1, help="How many seeds run in parallel. Default: one per processor."),
    ] = None
    responses: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            help="A JSON file with the responses to the application's HTTP requests. Default: "
            "status 200 and the body {}.",
        ),
    ] = None

    def stub_responses(self) -> list[StubResponse]:
        """Read the file of ``--responses``."""
        import json

        from onceflow.operate.simulation.checker import stub_responses

        if self.responses is None:
            return []
        try:
            return stub_responses(json.loads(self.responses.read_bytes()))
        except (OSError, ValueError) as error:
            raise ConfigError(
                f"{self.responses} cannot be read as JSON: {error}. Nothing was simulated."
            ) from error


@app.command(name="simulate")
@with_options(RunOptions)
def simulate(
    runs: RunOptions,
    app_path: AppPath,
    inputs: Annotated[
        list[str],
        typer.Argument(
            metavar="[TOPIC=]FILE",
            help="Input files with one record value per line, at most 10,000 records in total. '-' "
            "is standard input. TOPIC= is required if the application reads several topics.",
            show_default=False,
        ),
    ],
    *,
    output: OutputOption = "table",
) -> None:
    """Run an application under simulated crashes and rebalances, and report its mistakes.

    The command finds state that is kept in variables, results that depend on
    the clock or on random numbers, and HTTP requests that are repeated without
    an idempotency key. It needs no Kafka, and the application cannot reach a
    database or a service. The exit code is 1 if there is a finding. See
    app/docs/simulation.md.

    Example: onceflow simulate shop:app orders.jsonl --key customer --seeds 200
    """
    from onceflow.operate.simulation.checker import Options, check, completed
    from onceflow.operate.simulation.launcher import Launcher
    from onceflow.operate.simulation.protocol import Inspect
    from onceflow.operate.simulation.report import SimulationReport

    seeds = range(1, runs.seeds + 1) if runs.seed is None else [runs.seed]
    progress = partial(_show_progress, len(seeds))
    options = Options(seeds, runs.workers, runs.jobs, runs.stub_responses(), progress)
    with Launcher(app_path) as launcher:
        inspected = completed(launcher.perform(Inspect(options.responses)))
        if inspected.error is None:
            files = runs.files(inputs, inspected.topics)
            say(f"Simulating {app_path}, first without faults.")
            report = check(launcher, files, options)
        else:
            report = SimulationReport(inspected.findings, [], 0, 0, {})
    print_result(asdict(report), output, str(report))
    seed = next((each.seed for each in report.findings if each.seed is not None), None)
    if seed is not None and runs.seed is None:
        say(f"Repeat it with: {shlex.join(_arguments(app_path, inputs, runs))} --seed {seed}")
    raise typer.Exit(int(bool(report.findings)))


def _arguments(app_path: str, inputs: list[str], runs: RunOptions) -> list[str]:
    """Return the command line, without the options that select seeds."""
    options = [
        *(("--key", each) for each in runs.key or ()),
        ("--time", runs.time),
        ("--null", runs.null),
        ("--key-separator", runs.key_separator),
        ("--workers", None if runs.workers == RunOptions().workers else runs.workers),
        ("--responses", runs.responses),
    ]
    given = [str(part) for option in options if option[1] is not None for part in option]
    if runs.has_headers is not None:
        given.append("--headers" if runs.has_headers else "--no-headers")
    return ["onceflow", "simulate", app_path, *inputs, *given]


def _show_progress(total: int, finished: int) -> None:
    text = f"{finished} of {total} seeds"
    if sys.stderr.isatty():
        typer.echo(f"\r{text}", err=True, nl=finished == total)
    elif finished == total or finished % -(-total // _PROGRESS_LINES) == 0:
        say(text)

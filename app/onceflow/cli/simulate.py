"""``onceflow simulate``: runs an application under simulated crashes to find bugs in it."""

from __future__ import annotations

import shlex
import sys
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from onceflow.cli.console_output import print_message, print_result
from onceflow.cli.shared_options import OutputOption, with_dataclass_options
from onceflow.cli.target_app_options import AppPath
from onceflow.cli.trial_run import (
    HasHeaders,
    IsVerbatim,
    KeySeparator,
    LineOptions,
    NullText,
    TimeField,
    parse_topic_file_argument,
)
from onceflow.errors import ConfigError

if TYPE_CHECKING:
    from onceflow.operate.simulation.sandbox_messages import InputFile, StubResponse

app = typer.Typer()

_PROGRESS_LINES = 10
"""How many progress lines a simulation prints if standard error is not a terminal."""


@dataclass(frozen=True, slots=True)
class InputLineFormatOptions:
    """Command-line options for finding a record's key and timestamp in a line of an input file."""

    key: Annotated[
        list[str] | None,
        typer.Option(
            "--key",
            "-k",
            metavar="[TOPIC=]FIELD",
            description="The JSON field that contains the record's key. Repeat the option with "
            "TOPIC= if topics have different key fields. Records without a key go to partition 0.",
        ),
    ] = None
    time: TimeField = None
    key_separator: KeySeparator = None
    null: NullText = None
    has_headers: HasHeaders = None
    is_verbatim: IsVerbatim = False

    def read_input_files(self, arguments: list[str], topics: list[str]) -> list[InputFile]:
        """Read the input files that were given on the command line as ``[TOPIC=]FILE``.

        ``topics`` lists the topics that the application reads. If there is only one, ``TOPIC=`` can
        be left out.
        """
        from onceflow.operate.simulation.sandbox_messages import InputFile
        from onceflow.operate.simulation.seed_sweep import read_input_bytes

        fields = {topic: field for topic, _, field in (k.rpartition("=") for k in self.key or ())}
        topic_files = [parse_topic_file_argument(each, topics) for each in arguments]
        if unknown := fields.keys() - {"", *(topic for topic, _ in topic_files)}:
            raise ConfigError(
                f"--key names the topic {min(unknown)}, which has no input file. Nothing was "
                "simulated. Use --key FIELD, or --key TOPIC=FIELD with the topic of an input."
            )
        files: list[InputFile] = []
        for topic, file in topic_files:
            key = fields.get(topic, fields.get(""))
            options = LineOptions(key=key, time=self.time, key_separator=self.key_separator)
            separator = options.build_format().separator
            name, path = ("the input", None) if file == "-" else (file, file)
            form = key, self.time, separator, self.null, self.has_headers, self.is_verbatim
            files.append(InputFile(topic, name, read_input_bytes(path), *form))
        return files


@dataclass(frozen=True, slots=True)
class SimulationCliOptions(InputLineFormatOptions):
    """The options of ``onceflow simulate``, such as the input format, seeds and worker count."""

    seeds: Annotated[
        int,
        typer.Option(ge=1, description="The number of runs with faults, each with its own seed."),
    ] = 10
    seed: Annotated[
        int | None, typer.Option(ge=0, description="Run only this seed, to repeat a finding.")
    ] = None
    workers: Annotated[
        int, typer.Option(ge=1, le=16, description="The number of simulated workers.")
    ] = 2
    jobs: Annotated[
        int | None,
        typer.Option(
            ge=1, description="How many seeds run in parallel. Default: one per processor."
        ),
    ] = None
    responses: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            description="A JSON file with the responses to the application's HTTP requests. "
            "Default: status 200 and the body {}.",
        ),
    ] = None
    accept: Annotated[
        list[str] | None,
        typer.Option(
            metavar="NAME",
            description="A topic, table or sink whose results may differ between runs. Can be "
            "repeated.",
        ),
    ] = None

    def read_stub_responses(self) -> list[StubResponse]:
        """Read the stub HTTP responses from the ``--responses`` file, if one was given."""
        import json

        from onceflow.operate.simulation.seed_sweep import parse_stub_responses

        if self.responses is None:
            return []
        try:
            return parse_stub_responses(json.loads(self.responses.read_bytes()))
        except (OSError, ValueError) as error:
            raise ConfigError(
                f"{self.responses} cannot be read as JSON: {error}. Nothing was simulated."
            ) from error


@app.command(name="simulate")
@with_dataclass_options(SimulationCliOptions)
def simulate(
    runs: SimulationCliOptions,
    app_path: AppPath,
    inputs: Annotated[
        list[str],
        typer.Argument(
            metavar="[TOPIC=]FILE",
            description="Input files with one record value per line, at most 10,000 records in "
            "total. '-' is standard input. TOPIC= is required if the application reads several "
            "topics.",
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
    'onceflow docs simulation'.

    Example: onceflow simulate shop:app orders.jsonl --key customer --seeds 200
    """
    from onceflow.operate.simulation.report import SimulationReport
    from onceflow.operate.simulation.sandbox_launcher import SandboxLauncher
    from onceflow.operate.simulation.sandbox_messages import Inspect
    from onceflow.operate.simulation.seed_sweep import (
        SimulationOptions,
        raise_if_task_failed,
        run_simulation,
    )

    seeds = range(1, runs.seeds + 1) if runs.seed is None else [runs.seed]
    progress = partial(_show_seed_progress, len(seeds))
    options = SimulationOptions(
        seeds, runs.workers, runs.jobs, runs.read_stub_responses(), progress, runs.accept or ()
    )
    with SandboxLauncher(app_path) as launcher:
        inspected = raise_if_task_failed(launcher.perform(Inspect(options.responses)))
        if inspected.error is None:
            files = runs.read_input_files(inputs, inspected.topics)
            print_message(f"Simulating {app_path}, first without faults.")
            report = run_simulation(launcher, files, options)
        else:
            report = SimulationReport(inspected.findings, [], 0, 0, {})
    print_result(asdict(report), output, str(report))
    seed = next((each.seed for each in report.findings if each.seed is not None), None)
    if seed is not None and runs.seed is None:
        print_message(
            f"Repeat it with: {shlex.join(_build_rerun_command(app_path, inputs, runs))} --seed "
            f"{seed}"
        )
    raise typer.Exit(int(bool(report.findings)))


def _build_rerun_command(
    app_path: str, inputs: list[str], cli_options: SimulationCliOptions
) -> list[str]:
    """Return the command line that repeats this simulation, without the seed options."""
    options = [
        *(("--key", each) for each in cli_options.key or ()),
        *(("--accept", each) for each in cli_options.accept or ()),
        ("--time", cli_options.time),
        ("--null", cli_options.null),
        ("--key-separator", cli_options.key_separator),
        (
            "--workers",
            None if cli_options.workers == SimulationCliOptions().workers else cli_options.workers,
        ),
        ("--responses", cli_options.responses),
    ]
    option_args = [str(part) for option in options if option[1] is not None for part in option]
    if cli_options.has_headers is not None:
        option_args.append("--headers" if cli_options.has_headers else "--no-headers")
    return ["onceflow", "simulate", app_path, *inputs, *option_args]


def _show_seed_progress(total: int, finished: int) -> None:
    text = f"{finished} of {total} seeds"
    if sys.stderr.isatty():
        typer.echo(f"\r{text}", err=True, nl=finished == total)
    elif finished == total or finished % -(-total // _PROGRESS_LINES) == 0:
        print_message(text)

"""The ``onceflow`` command line. Each command has its own module, imported when it runs.

Rules for this package:

- Results go to standard output. Messages for people go to standard error.
- Commands raise exceptions for errors. ``main`` turns an exception into an exit code, using the
  ``exit_code`` attribute of the exception's class.
- Slow imports go inside functions, so that ``onceflow --help`` is fast.
"""

from __future__ import annotations

import gc
import sys
import traceback
from collections.abc import Sequence
from importlib import import_module
from io import TextIOWrapper
from typing import Annotated, Any, NamedTuple, cast

import typer
from typer.core import TyperGroup
from typer.main import get_command

from onceflow.cli.accept_option import complete_accept_options
from onceflow.cli.console_output import print_message, print_text
from onceflow.errors import InvariantViolation, OnceflowError
from onceflow.limits import STARTING_OBJECTS_MAX
from onceflow.observe.redaction import redact_text
from onceflow.stop_signal import exit_on_sigterm


class _CommandModuleAndHelp(NamedTuple):
    module: str
    summary: str


COMMANDS: dict[str, _CommandModuleAndHelp] = {
    "try": _CommandModuleAndHelp(
        "onceflow.cli.trial_run", "Run an application on records from a file, without Kafka."
    ),
    "simulate": _CommandModuleAndHelp(
        "onceflow.cli.simulate", "Find mistakes in an application with simulated crashes."
    ),
    "worker": _CommandModuleAndHelp("onceflow.cli.worker", "Run workers of an application."),
    "dev": _CommandModuleAndHelp(
        "onceflow.cli.dev_environment", "Start a local Kafka broker and run workers against it."
    ),
    "demo": _CommandModuleAndHelp(
        "onceflow.cli.demo", "Kill workers under load, then verify every result."
    ),
    "kafka": _CommandModuleAndHelp(
        "onceflow.cli.local_kafka", "Start, stop or inspect a local Kafka for development."
    ),
    "handback": _CommandModuleAndHelp(
        "onceflow.cli.faust_handback", "Prepare a stopped application to roll back to Faust."
    ),
    "meta": _CommandModuleAndHelp(
        "onceflow.cli.coordinator_commands", "Run and manage the coordinator cluster (Raft)."
    ),
    "check": _CommandModuleAndHelp(
        "onceflow.cli.preflight_check", "Check that workers can start, and suggest fixes."
    ),
    "lag": _CommandModuleAndHelp("onceflow.cli.lag", "Show an application's consumer lag."),
    "topology": _CommandModuleAndHelp(
        "onceflow.cli.topology", "Show the topology, or the required topics and ACLs."
    ),
    "txn": _CommandModuleAndHelp(
        "onceflow.cli.sink_transaction_commands",
        "List, inspect and resolve in-doubt sink transactions.",
    ),
    "topic": _CommandModuleAndHelp(
        "onceflow.cli.topic_commands", "Read records from topics, or send records."
    ),
    "state": _CommandModuleAndHelp(
        "onceflow.cli.state_commands", "Read or edit entries of state tables."
    ),
    "dlq": _CommandModuleAndHelp(
        "onceflow.cli.dlq", "List, inspect, replay and discard dead-letter records."
    ),
    "agent": _CommandModuleAndHelp("onceflow.cli.agent_pause", "Pause or resume an agent."),
    "outbox": _CommandModuleAndHelp(
        "onceflow.cli.outbox", "Inspect outbox sinks, and set where their delivery resumes."
    ),
    "reset": _CommandModuleAndHelp(
        "onceflow.cli.reset", "Reset the offsets and state of a stopped application."
    ),
    "savepoint": _CommandModuleAndHelp(
        "onceflow.cli.savepoint", "Back up, inspect and restore an application's state."
    ),
    "rescale": _CommandModuleAndHelp(
        "onceflow.cli.rescale", "Increase the partition count and redistribute state."
    ),
    "upgrade": _CommandModuleAndHelp(
        "onceflow.cli.upgrade", "Blue/green upgrade: replace a running application."
    ),
    "replay": _CommandModuleAndHelp(
        "onceflow.cli.replay", "Re-run past input locally against the state of that time."
    ),
    "audit": _CommandModuleAndHelp(
        "onceflow.cli.state_audit", "Recompute recent state from the input and report differences."
    ),
    "config": _CommandModuleAndHelp(
        "onceflow.cli.config", "Show the effective settings and their sources."
    ),
    "docs": _CommandModuleAndHelp("onceflow.cli.manual", "Print a page of the manual."),
}
"""Maps each command's name to its module and its one-line summary.

Each module has a ``typer.Typer`` named ``app``.
"""

_HELP_SECTIONS = {
    "Develop": ("try", "simulate", "dev", "kafka", "demo", "docs"),
    "Run": ("check", "worker", "agent", "upgrade"),
    "Inspect": ("lag", "topology", "config", "topic", "replay", "audit"),
    "Change state": ("dlq", "state", "savepoint", "reset", "rescale"),
    "Advanced": ("outbox", "txn", "meta", "handback"),
}


def _hide_flag_types(command: Any, ctx: object) -> None:
    """Keep Typer from showing ``<bool>`` after the flags of a command, which take no value."""
    # Only a context adds the help option. Code that inspects the commands has none.
    for parameter in command.params if ctx is None else command.get_params(ctx):
        if getattr(parameter, "is_flag", False):
            parameter.metavar = ""
    for subcommand in getattr(command, "commands", {}).values():
        _hide_flag_types(subcommand, ctx)


class _LazyCommandGroup(TyperGroup):
    """A Typer command group that imports a command's module only when the command is used.

    Listing the commands imports nothing. Typer calls the methods of this class, so their names and
    parameter names cannot change.
    """

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self.commands = dict.fromkeys(COMMANDS, cast("TyperGroup", None))  # for "Did you mean" only

    def list_commands(self, ctx: object) -> list[str]:  # noqa: ARG002
        return list(COMMANDS)

    def get_command(self, ctx: object, cmd_name: str) -> Any:
        if cmd_name not in COMMANDS:
            return None
        module = import_module(COMMANDS[cmd_name].module)
        command = get_command(cast("typer.Typer", module.app))
        # Completion is installed once, for the whole command line.
        command.params = [p for p in command.params if not str(p.name).endswith("_completion")]
        _hide_flag_types(command, ctx)
        return command

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        if args[0] not in COMMANDS and not (args[0].startswith("-") or ctx.resilient_parsing):
            from onceflow.settings import advise_on_unknown_name

            advice = advise_on_unknown_name(args[0], COMMANDS, "'onceflow --help'")
            ctx.fail(f"No such command {args[0]!r}. {advice}")
        # The names that a simulation accepts are the user's own.
        completed = args if args[0] == "simulate" else complete_accept_options(args)
        return super().resolve_command(ctx, completed)

    def format_commands(self, ctx: object, formatter: Any) -> None:  # noqa: ARG002
        width = max(len(name) for names in _HELP_SECTIONS.values() for name in names)
        for title, names in _HELP_SECTIONS.items():
            with formatter.section(title):
                formatter.write_dl([(name.ljust(width), COMMANDS[name].summary) for name in names])


app = typer.Typer(
    name="onceflow",
    cls=_LazyCommandGroup,
    no_args_is_help=True,
    pretty_exceptions_enable=False,
    rich_markup_mode=None,
    epilog="Exit codes: 0 success; 1 failure; 2 usage or configuration error; 3 Kafka, a sink or "
    "the coordinator is unreachable; 4 fenced or data at risk (find the cause before you restart; "
    "see 'onceflow docs troubleshooting#exit-code-4').",
)


def _show_version(value: object) -> None:
    if value:
        from importlib.metadata import version

        print_text(f"onceflow {version('onceflow')}")
        raise typer.Exit


@app.callback()
def onceflow(
    *,
    _version: Annotated[
        bool,
        typer.Option(
            "--version", callback=_show_version, is_eager=True, description="Show the version."
        ),
    ] = False,
) -> None:
    """A Python stream processor for Apache Kafka with exactly-once processing."""


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the command line and exit, mapping uncaught onceflow errors to exit codes.

    Raises:
        SystemExit: always, with one of the exit codes of `onceflow.errors`.
    """
    if arguments is None:  # not embedded in another program
        exit_on_sigterm()
        gc.set_threshold(STARTING_OBJECTS_MAX)
        # The terminal may not support every character, and arguments may have invalid bytes.
        cast("TextIOWrapper", sys.stdout).reconfigure(errors="backslashreplace")
    try:
        app(None if arguments is None else list(arguments))
    except OnceflowError as error:
        print_message(f"onceflow: {redact_text(str(error))}")
        sys.exit(error.exit_code)
    except InvariantViolation as error:
        traceback.print_exc()
        print_message(
            "onceflow: this is a bug in onceflow. Please report it with the traceback above."
        )
        sys.exit(error.exit_code)

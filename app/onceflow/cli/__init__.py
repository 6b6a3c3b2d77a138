"""The command line: one module per command, imported only when that command runs.

Rules of this room:

- Results go to standard output, messages for people to standard error.
- Errors are raised. Only ``main`` turns them into exit codes, by the ``exit_code`` of their class.
- Slow imports stand inside functions, so that ``onceflow --help`` is quick.
"""

from __future__ import annotations

import gc
import sys
import traceback
from collections.abc import Sequence
from importlib import import_module
from importlib.metadata import version
from io import TextIOWrapper
from typing import Annotated, Any, NamedTuple, cast

import typer
from typer.core import TyperGroup
from typer.main import get_command

from onceflow.cli.printing import print_text, say
from onceflow.errors import InvariantViolation, OnceflowError
from onceflow.limits import STARTING_OBJECTS_MAX
from onceflow.observe.redaction import redact_text


class _Noun(NamedTuple):
    module: str
    summary: str


NOUNS: dict[str, _Noun] = {
    "try": _Noun(
        "onceflow.cli.try_command", "Run an application on records from a file, without Kafka."
    ),
    "simulate": _Noun(
        "onceflow.cli.simulate", "Find mistakes in an application with simulated crashes."
    ),
    "worker": _Noun("onceflow.cli.worker", "Run workers of an application."),
    "dev": _Noun("onceflow.cli.dev", "Start a local Kafka broker and run workers against it."),
    "demo": _Noun("onceflow.cli.demo", "Kill workers under load, then verify every result."),
    "kafka": _Noun("onceflow.cli.kafka", "Start, stop or inspect a local Kafka for development."),
    "handback": _Noun(
        "onceflow.cli.handback", "Prepare a stopped application to roll back to Faust."
    ),
    "meta": _Noun("onceflow.cli.meta", "Run and manage the coordinator cluster (Raft)."),
    "check": _Noun("onceflow.cli.check", "Check that workers can start, and suggest fixes."),
    "lag": _Noun("onceflow.cli.lag", "Show an application's consumer lag."),
    "topology": _Noun(
        "onceflow.cli.topology", "Show the topology, or the required topics and ACLs."
    ),
    "txn": _Noun("onceflow.cli.txn", "List, inspect and resolve in-doubt sink transactions."),
    "topic": _Noun("onceflow.cli.topic", "Read records from topics, or send records."),
    "state": _Noun("onceflow.cli.state", "Read or edit entries of state tables."),
    "dlq": _Noun("onceflow.cli.dlq", "List, inspect and replay dead-letter records."),
    "agent": _Noun("onceflow.cli.agent", "Pause or resume an agent."),
    "reset": _Noun("onceflow.cli.reset", "Reset the offsets and state of a stopped application."),
    "rescale": _Noun(
        "onceflow.cli.rescale", "Increase the partition count and redistribute state."
    ),
    "upgrade": _Noun("onceflow.cli.upgrade", "Replace a running application with a new version."),
    "succession": _Noun(
        "onceflow.cli.succession", "Blue/green upgrade: show status, cut over or roll back."
    ),
    "replay": _Noun(
        "onceflow.cli.replay", "Re-run past input locally against the state of that time."
    ),
    "audit": _Noun(
        "onceflow.cli.audit", "Recompute recent state from the input and report differences."
    ),
    "config": _Noun("onceflow.cli.config", "Show the effective settings and their sources."),
}
"""Every command, in the order of ``--help``. Each module holds a ``typer.Typer`` named ``app``."""


class _LazyGroup(TyperGroup):
    """Imports a command's module only when that command is used. Listing needs no import.

    Typer calls these methods, so it decides the names of methods and parameters.
    """

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self.commands = dict.fromkeys(NOUNS, cast("TyperGroup", None))  # for "Did you mean" only

    def list_commands(self, ctx: object) -> list[str]:  # noqa: ARG002
        return list(NOUNS)

    def get_command(self, ctx: object, cmd_name: str) -> Any:  # noqa: ARG002
        if cmd_name not in NOUNS:
            return None
        module = import_module(NOUNS[cmd_name].module)
        command = get_command(cast("typer.Typer", module.app))
        # Completion is installed once, for the whole command line.
        command.params = [p for p in command.params if not str(p.name).endswith("_completion")]
        return command

    def format_commands(self, ctx: object, formatter: Any) -> None:  # noqa: ARG002
        with formatter.section("Commands"):
            formatter.write_dl([(name, noun.summary) for name, noun in NOUNS.items()])


app = typer.Typer(
    name="onceflow",
    cls=_LazyGroup,
    no_args_is_help=True,
    pretty_exceptions_enable=False,
    rich_markup_mode=None,
    epilog="Exit codes: 0 success; 1 failure; 2 usage or configuration error; 3 Kafka, a sink or "
    "the coordinator is unreachable; 4 fenced or data at risk (find the cause before you restart; "
    "see app/docs/troubleshooting.md).",
)


def _show_version(value: object) -> None:
    if value:
        print_text(f"onceflow {version('onceflow')}")
        raise typer.Exit


@app.callback()
def onceflow(
    *,
    _version: Annotated[
        bool,
        typer.Option("--version", callback=_show_version, is_eager=True, help="Show the version."),
    ] = False,
) -> None:
    """A Python stream processor for Apache Kafka with exactly-once processing."""


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the command line and exit. Only here do errors become exit codes.

    Raises:
        SystemExit: always, with one of the exit codes of `onceflow.errors`.
    """
    if arguments is None:  # the process is this command's own
        gc.set_threshold(STARTING_OBJECTS_MAX)
        # Terminals need not know all characters, and arguments may have bytes that are none.
        cast("TextIOWrapper", sys.stdout).reconfigure(errors="backslashreplace")
    try:
        app(None if arguments is None else list(arguments))
    except OnceflowError as error:
        say(f"onceflow: {redact_text(str(error))}")
        sys.exit(error.exit_code)
    except InvariantViolation as error:
        traceback.print_exc()
        say("onceflow: this is a bug in onceflow. Please report it with the traceback above.")
        sys.exit(error.exit_code)

"""The command line: as a tree, for tests that look at all of it, and run in this process."""

from __future__ import annotations

import io
from contextlib import redirect_stderr, redirect_stdout
from typing import TYPE_CHECKING, Any

import pytest
import typer
from typer.core import TyperGroup
from typer.main import get_command

from onceflow import cli

if TYPE_CHECKING:
    from collections.abc import Iterator

REFUSAL: Any = typer.BadParameter.__base__
"""What all errors of usage are; typer has no public name for it."""


def commands(name: str = "onceflow", command: Any = None) -> Iterator[tuple[str, Any]]:
    """Yield a command and those below it, each with the words that call it."""
    command = command or get_command(cli.app)
    yield name, command
    if isinstance(command, TyperGroup):
        context = command.context_class(command)
        for below in command.list_commands(context):
            yield from commands(f"{name} {below}", command.get_command(context, below))


def refusal(arguments: list[str]) -> str:
    """Return why ``onceflow`` refuses arguments as wrong usage; nothing if it takes them."""
    name, command, context = "onceflow", get_command(cli.app), None
    try:
        while True:
            context = command.make_context(name, arguments, parent=context)
            if not isinstance(command, TyperGroup):
                return ""
            arguments = [*context._protected_args, *context.args]
            if not arguments and command.invoke_without_command:
                return ""
            name, command, arguments = command.resolve_command(context, arguments)
    except typer.Exit:  # after --help and --version
        return ""
    except REFUSAL as error:
        return error.format_message() or type(error).__name__


def run_command(*words: str) -> tuple[int, str, str]:
    """Run ``onceflow`` with these words; return its exit code, output and talk."""
    out, err = io.StringIO(), io.StringIO()
    with redirect_stdout(out), redirect_stderr(err), pytest.raises(SystemExit) as left:
        cli.main([*words])
    return left.value.code, out.getvalue(), err.getvalue()

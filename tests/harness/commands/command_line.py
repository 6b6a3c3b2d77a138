"""Walks the tree of CLI commands, and runs commands in this process."""

from __future__ import annotations

import io
import re
import shlex
from contextlib import redirect_stderr, redirect_stdout
from typing import TYPE_CHECKING, Any

import pytest
import typer
from typer.core import TyperGroup
from typer.main import get_command

from onceflow import cli

if TYPE_CHECKING:
    from collections.abc import Iterator

USAGE_ERROR: Any = typer.BadParameter.__base__
"""The base class of all usage errors; typer has no public name for it."""


def walk_commands(name: str = "onceflow", command: Any = None) -> Iterator[tuple[str, Any]]:
    """Yield a command and all its subcommands, each with its full name."""
    command = command or get_command(cli.app)
    yield name, command
    if isinstance(command, TyperGroup):
        context = command.context_class(command)
        for below in command.list_commands(context):
            yield from walk_commands(f"{name} {below}", command.get_command(context, below))


def find_usage_error(arguments: list[str]) -> str:
    """Return the usage error that ``onceflow`` reports for the arguments, or "" if valid."""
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
    except USAGE_ERROR as error:
        return error.format_message() or type(error).__name__


def run_command(*words: str) -> tuple[int, str, str]:
    """Run ``onceflow`` with these arguments; return its exit code, stdout and stderr."""
    out, err = io.StringIO(), io.StringIO()
    with redirect_stdout(out), redirect_stderr(err), pytest.raises(SystemExit) as left:
        cli.main([*words])
    return left.value.code, out.getvalue(), err.getvalue()


def find_advised_command(message: str, part: str) -> list[str]:
    """Return the arguments of the first quoted command of a message that contains ``part``."""
    found = [each for each in re.findall(r"'onceflow ([^']+)'", message) if part in each]
    assert found, f"no command with {part!r} in: {message}"
    return shlex.split(found[0])

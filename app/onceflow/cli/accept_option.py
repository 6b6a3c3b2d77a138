"""Defines ``--accept NAME``, with which every command lets the user accept a harm."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import zip_longest
from typing import Any, Final

import typer

from onceflow.decisions.harms import HarmName
from onceflow.errors import ConfigError

_OPTION: Final = "--accept"
_EVERY_HARM: Final = "all"


def accept_option(*harms: HarmName) -> Any:
    """Return the option of a command that can cause ``harms``, for a ``list[str] | None``."""
    names = ", ".join(harms)

    def check_names(values: list[str] | None) -> list[str]:
        for value in values or ():
            if value not in (*harms, _EVERY_HARM):
                raise ConfigError(
                    f"{value!r} is no harm that this command can cause. Nothing was changed. "
                    f"{_OPTION} takes: {names}."
                )
        return list(harms) if _EVERY_HARM in (values or ()) else values or []

    return typer.Option(
        _OPTION,
        metavar="NAME",
        callback=check_names,
        show_default=False,
        description=f"Proceed despite this harm, which the command otherwise refuses: {names}. "
        "Can be repeated. Without a name, accept all of them.",
    )


def complete_accept_options(arguments: Sequence[str]) -> list[str]:
    """Give a value to each ``--accept`` that no name follows. Typer has no optional values."""
    return [
        f"{_OPTION}={_EVERY_HARM}" if each == _OPTION and not following.isidentifier() else each
        for each, following in zip_longest(arguments, arguments[1:], fillvalue="")
    ]

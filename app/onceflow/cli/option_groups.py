"""Options that several commands share, and how arguments are read.

``@with_options(Group)`` adds the fields of a dataclass to the options of a command. The command
receives them as one object, its first argument.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable
from dataclasses import MISSING, fields
from inspect import Parameter, Signature, signature
from typing import Annotated, Any, Final, Literal, TypeVar, get_type_hints

import typer

from onceflow import safe_text
from onceflow.errors import ConfigError

Group = TypeVar("Group")
Result = TypeVar("Result")


def with_options(
    group: type[Group],
) -> Callable[[Callable[..., Result]], Callable[..., Result]]:
    """Return a decorator for a command whose first argument is a ``group``."""
    hints = get_type_hints(group, include_extras=True)
    options = {
        each.name: Parameter(
            each.name,
            Parameter.KEYWORD_ONLY,
            default=Parameter.empty if each.default is MISSING else each.default,
            annotation=hints[each.name],
        )
        for each in fields(group)  # pyright: ignore[reportArgumentType] - a dataclass, see above
    }

    def decorate(
        function: Callable[..., Result],
    ) -> Callable[..., Result]:
        own = list(signature(function, eval_str=True).parameters.values())[1:]

        def command(**values: Any) -> Result:
            chosen = group(**{name: values.pop(name) for name in options})
            return function(chosen, **values)

        described: Any = command
        described.__doc__ = function.__doc__
        described.__name__ = function.__name__
        described.__signature__ = Signature(
            [*(each.replace(kind=Parameter.KEYWORD_ONLY) for each in own), *options.values()]
        )
        described.__annotations__ = {
            each.name: each.annotation for each in (*own, *options.values())
        }
        return command

    return decorate


EachOption = Annotated[
    bool, typer.Option("--all", help="Show every partition, even if there are many.")
]

PARTITIONS_SHOWN: Final = 20
"""With more partitions, a command shows a line per topic."""

OutputOption = Annotated[
    Literal["table", "json"], typer.Option("--output", "-o", help="Output format.")
]
PartitionOption = Annotated[
    int | None, typer.Option("--partition", min=0, help="Read only this partition.")
]
ExecuteOption = Annotated[
    bool,
    typer.Option(
        "--execute", help="Apply the changes. Without this option, the command is a dry run."
    ),
]
ByOption = Annotated[
    str,
    typer.Option(
        "--by", envvar=["USER", "LOGNAME"], help="Your name, which is recorded with the change."
    ),
]


def parts_of(text: str, form: str, what: str) -> tuple[str, ...]:
    """Return the groups that the regular expression ``form`` finds in an argument."""
    found = re.fullmatch(form, text)
    if found is None:
        raise ConfigError(f"{text!r} is not a valid {what}. Nothing was changed.")
    return found.groups()


def now_ms() -> int:
    """Return the wall clock in ms."""
    return int(time.time() * 1000)


MOMENTS = "now, 2026-01-31T15:00:00Z, milliseconds since 1970, or an age (15m, 2h, 3d)"
"""What `read_moment_ms` takes, for the help of options."""


def read_moment_ms(text: str) -> int:
    """Parse a time: ``now``, ISO 8601 with its zone, ms since 1970, or an age (``15m``)."""
    ago_ms = safe_text.read_span_ms("0s" if text == "now" else text)
    if ago_ms is not None:
        return max(0, now_ms() - ago_ms)
    try:
        return safe_text.read_moment_ms(text)
    except ValueError:
        raise ConfigError(
            f"{text!r} is not a valid time. Nothing was changed. Use 'now', ISO 8601 with a time "
            "zone (2026-01-31T15:00:00Z), milliseconds since 1970, or an age (15m, 2h, 3d)."
        ) from None


def read_span_ms(text: str) -> int:
    """Parse how long something lasts, as in ``5m``."""
    span_ms = safe_text.read_span_ms(text)
    if not span_ms:
        raise ConfigError(
            f"{text!r} is not a valid duration. Nothing was changed. Use a positive duration such "
            "as 30s, 5m or 2h."
        )
    return span_ms


def span_option(name: str, what: str) -> Any:
    """Return an option that takes a length of time, and gives it in ms."""
    help_text = f"{what}: a duration such as 30s, 5m, 2h or 1d."
    return typer.Option(name, parser=read_span_ms, metavar="SPAN", help=help_text)


def moment_option(name: str, what: str) -> Any:
    """Return an option that takes a time, and gives it in ms since 1970."""
    help_text = f"{what}: {MOMENTS}."
    return typer.Option(name, parser=read_moment_ms, metavar="TIME", help=help_text)

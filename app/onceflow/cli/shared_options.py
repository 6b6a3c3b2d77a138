"""Defines the options that several commands share, and the parsers for their values.

``@with_dataclass_options(Group)`` turns each field of the dataclass ``Group`` into an option of a
command. The command receives the values as one ``Group`` object, in its first argument.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable
from dataclasses import MISSING, fields
from inspect import Parameter, Signature, signature
from typing import Annotated, Any, Final, Literal, get_type_hints

import typer

from onceflow import text_sanitizing
from onceflow.errors import ConfigError


def with_dataclass_options[Result, Group](
    group: type[Group],
) -> Callable[[Callable[..., Result]], Callable[..., Result]]:
    """Return a decorator that turns each field of a dataclass into a command-line option.

    The decorated command receives an instance of the dataclass ``group`` as its first argument.
    A further decorator above this one gives it the second argument.
    """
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

        def invoke_command(*other_groups: Any, **values: Any) -> Result:
            chosen = group(**{name: values.pop(name) for name in options})
            return function(chosen, *other_groups, **values)

        described: Any = invoke_command
        described.__doc__ = function.__doc__
        described.__name__ = function.__name__
        described.__signature__ = Signature(
            [*(each.replace(kind=Parameter.KEYWORD_ONLY) for each in own), *options.values()]
        )
        described.__annotations__ = {
            each.name: each.annotation for each in (*own, *options.values())
        }
        return invoke_command

    return decorate


AllPartitionsOption = Annotated[
    bool, typer.Option("--all", description="Show every partition, even if there are many.")
]

LISTED_PARTITIONS_MAX: Final = 20
"""The maximum number of partitions that a command lists individually by default.

If there are more partitions, the command shows one row per topic.
"""

OutputOption = Annotated[
    Literal["table", "json"], typer.Option("--output", "-o", description="Output format.")
]
PartitionOption = Annotated[
    int | None, typer.Option("--partition", ge=0, description="Read only this partition.")
]
ExecuteOption = Annotated[
    bool,
    typer.Option(
        "--execute", description="Apply the changes. Without this option, the command is a dry run."
    ),
]
ByOption = Annotated[
    str,
    typer.Option(
        "--by",
        envvar=["USER", "LOGNAME"],
        description="Your name, which is recorded with the change.",
    ),
]


def parse_argument_with_regex(text: str, pattern: str, description: str) -> tuple[str, ...]:
    """Match a command-line argument against a regex, and return the captured groups.

    If the whole argument does not match, raise `ConfigError`. ``description`` names the expected
    value in the error message.
    """
    match = re.fullmatch(pattern, text)
    if match is None:
        raise ConfigError(f"{text!r} is not a valid {description}. Nothing was changed.")
    return match.groups()


def now_ms() -> int:
    """Return the current wall-clock time in milliseconds since 1970."""
    return int(time.time() * 1000)


TIMESTAMP_FORMATS = "now, 2026-01-31T15:00:00Z, a Unix time, or an age (15m, 2h, 3d)"
"""Help text that lists the time formats that `parse_time_argument` accepts."""


def parse_time_argument(text: str) -> int:
    """Parse a time into milliseconds since 1970. See `TIMESTAMP_FORMATS` for the formats."""
    ago_ms = text_sanitizing.read_span_ms("0s" if text == "now" else text)
    if ago_ms is not None:
        return max(0, now_ms() - ago_ms)
    return parse_fixed_time_argument(text, TIMESTAMP_FORMATS)


def parse_fixed_time_argument(text: str, formats: str) -> int:
    """Parse a time that is not relative to now. An error recommends ``formats``."""
    from onceflow.columns.timestamp_parsing import parse_requested_time

    try:
        # Kafka takes a negative time for the start or the end of a partition.
        return max(0, parse_requested_time(text, now_ms()))
    except ValueError as error:
        raise ConfigError(
            f"{text!r} is not a valid time: {error}. Nothing was changed. Use {formats}."
        ) from None


def parse_duration_argument(text: str) -> int:
    """Parse a positive duration such as ``5m`` into milliseconds."""
    span_ms = text_sanitizing.read_span_ms(text)
    if not span_ms:
        raise ConfigError(
            f"{text!r} is not a valid duration. Nothing was changed. Use a positive duration such "
            "as 30s, 5m or 2h."
        )
    return span_ms


def duration_option(name: str, description: str) -> Any:
    """Return a Typer option that parses a duration into milliseconds."""
    help_text = f"{description}: a duration such as 30s, 5m, 2h or 1d."
    return typer.Option(name, parser=parse_duration_argument, metavar="SPAN", description=help_text)


def timestamp_option(name: str, description: str) -> Any:
    """Return a Typer option that parses a time into milliseconds since 1970."""
    help_text = f"{description}: {TIMESTAMP_FORMATS}."
    return typer.Option(name, parser=parse_time_argument, metavar="TIME", description=help_text)

"""The public surface of onceflow as data. Run it to record the surface of a release.

PYTHONPATH=tests .venv/bin/python tests/codebase/surface.py

That writes ``surface.json``, with which ``test_surface`` compares later code. *Calls* are
functions, methods and commands with their parameters: ``name`` or ``name=default``, behind ``*``
those that have to be named. *Facts* are texts that are there or not.
"""

from __future__ import annotations

import inspect
import json
import re
import typing
from enum import Enum
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, TypedDict, get_args, get_origin

import faust
from typer.core import TyperGroup
from typer.main import get_command

import onceflow
from codebase.sources import ROOT, production
from onceflow import cli, errors
from onceflow.observe.coordinator_monitoring import NodeHealthReason
from onceflow.observe.diagnostic_kinds import DiagnosticKind
from onceflow.observe.health import HealthReason
from onceflow.observe.log_events import LogEvent
from onceflow.observe.metric_definitions import (
    AUDIT_CATALOGUE,
    CATALOGUE,
    EXIT_CATALOGUE,
    MEMBER_CATALOGUE,
)
from onceflow.observe.rdkafka_metrics import STATISTICS_CATALOGUE
from onceflow.settings import Settings

if TYPE_CHECKING:
    from collections.abc import Iterator

Calls = dict[str, list[str]]


class Surface(TypedDict):
    """The calls and facts that the module's docstring defines, both sorted."""

    calls: Calls
    facts: list[str]


KEPT = Path(__file__).with_name("surface.json")
MODULES = (
    "onceflow",
    "onceflow.debezium",
    "onceflow.errors",
    "onceflow.settings",
    "onceflow.sinks",
    "onceflow.testing",
    "onceflow.testing.outbox_contract",
    "onceflow.testing.participant_contract",
)
"""The public modules."""

FOR_THE_ENGINE = {
    *("WindowWrapper", "ValueType", "committed", "drop", "seal", "settle", "publish_message"),
    *("on_start", "on_stop", "on_stop_iteration", "reset_state", "get_active_stream"),
    *("on_isolated_partitions_assigned", "on_isolated_partitions_revoked"),
}
"""Members with names that guides or Faust use, which no program calls."""

FAUST = (faust.App, faust.Agent, faust.Stream, faust.Table, faust.SetTable, faust.Topic)
HIDDEN = ("_", "test_")
SPECIAL = {"__call__", "__getitem__", "__len__", "__enter__", "__aenter__"}
ADDRESS = re.compile(r" at 0x[0-9a-f]+")


async def _agent(_stream: object) -> None:
    pass


def classes_of_an_app() -> dict[str, type]:
    """Return the classes of the objects that an app creates; they have no public name."""
    app: Any = onceflow.App("surface", broker="onceflow://127.0.0.1:1")
    topic = app.topic("surface")
    made = {
        "app.topic()": topic,
        "app.agent()": app.agent(topic, name="surface")(_agent),
        "app.Table()": app.Table("plain"),
        "app.Table(history=)": app.Table("past", history=60),
        "app.Table().tumbling()": app.Table("even", default=int).tumbling(60),
        "app.Table().session()": app.Table("visits", default=int).session(60, merge=max),
        "app.Table().sliding()": app.Table("slid", default=int).sliding(60, merge=max),
        "app.SetTable()": app.SetTable("set"),
        "app.Timers()": app.Timers("timers", on_due=_agent),
    }
    classes = {name: type(each) for name, each in made.items()}
    windowed = (name for name in made if name.startswith("app.Table()."))
    return classes | {f"{name}[key]": made[name].ValueType for name in windowed}


def parameters(call: Any) -> list[str]:
    """The parameters of a function or class, without ``self``; [] for those written in C."""
    if isinstance(call, typing.NewType):
        return []  # Python 3.14 knows its parameter
    try:
        found = inspect.signature(call).parameters.values()
    except TypeError, ValueError:
        return []
    parts = []
    for each in found:
        if each.kind is each.KEYWORD_ONLY and "*" not in parts:
            parts.append("*")
        stars = {each.VAR_POSITIONAL: "*", each.VAR_KEYWORD: "**"}.get(each.kind, "")
        default = "" if each.default is each.empty else f"={ADDRESS.sub('', repr(each.default))}"
        parts.append(f"{stars}{each.name}{default}")
    return parts[1:] if parts[:1] == ["self"] else parts


def choices(kind: object) -> list[object]:
    """The values of an enum or of literals; [] for another type."""
    kind = getattr(kind, "__value__", kind)
    if get_origin(kind) is Literal:
        return [*get_args(kind)]
    is_enum = isinstance(kind, type) and issubclass(kind, Enum)
    return [each.value for each in kind] if is_enum else []


def members(name: str, kind: type) -> tuple[Calls, set[str]]:
    """Return the members that a class defines or inherits within onceflow."""
    ours = [each for each in kind.__mro__ if each.__module__.startswith("onceflow")]
    names = {member for each in ours for member in vars(each)}
    names = {member for member in names if member in SPECIAL or not member.startswith(HIDDEN)}
    found = {f"{name}.{member}": getattr(kind, member) for member in names}
    calls = {path: parameters(value) for path, value in found.items() if callable(value)}
    from_faust = {f"{name} is a faust.{each.__name__}" for each in FAUST if issubclass(kind, each)}
    return calls, (found.keys() - calls.keys()) | from_faust


def python_names() -> tuple[Calls, set[str]]:
    """Return the names that programs import, and those of the objects that an app creates."""
    classes = classes_of_an_app()
    calls: Calls = {}
    facts: set[str] = set()
    for module in map(import_module, MODULES):
        named = getattr(module, "__all__", ())
        for name in {*named, *vars(module)}:  # some are imported when they are first used
            value = getattr(module, name)
            is_ours = getattr(value, "__module__", "").startswith("onceflow")
            if name.startswith("_") or not (name in named if named else is_ours):
                continue
            path = f"{module.__name__}.{name}"
            facts.add(path)
            facts |= {f"{path} {choice}" for choice in choices(value)}
            if isinstance(value, type):
                classes[path] = value
            if callable(value) and not choices(value):
                calls[path] = parameters(value)
    for name, kind in classes.items():
        more, others = members(name, kind)
        calls |= more
        facts |= others
    return calls, facts


def commands(name: str, command: Any) -> Iterator[tuple[str, Any]]:
    """A command with its name, and those within it."""
    yield name, command
    if isinstance(command, TyperGroup):
        for each in command.list_commands(None):
            yield from commands(f"{name} {each}", command.get_command(None, each))


def command_line() -> tuple[Calls, set[str]]:
    """Arguments by their places, options by each of their names, and what they choose from."""
    calls: Calls = {}
    facts: set[str] = set()
    for command, described in commands("onceflow", get_command(cli.app)):
        places, named = [], ["*"]
        for each in described.params:
            default = "" if each.required else f"={getattr(each.default, 'value', each.default)}"
            names = [*each.opts, *each.secondary_opts]
            is_option = names[0].startswith("-")
            (named if is_option else places).extend(f"{name}{default}" for name in names)
            kind = each.type_descriptor.annotation
            facts |= {f"{command} {names[0]} {choice}" for choice in choices(kind)}
            if get_origin(kind) is list:
                facts.add(f"{command} {names[0]} is repeatable")
            variables = each.envvar or []
            variables = [variables] if isinstance(variables, str) else variables
            facts |= {f"{command} {names[0]} from {variable}" for variable in variables}
        calls[command] = places + named
    return calls, facts


def operating() -> Iterator[str]:
    """Settings, metrics, events, reasons of bad health, exit codes, HTTP paths, variables."""
    for name, field in Settings.model_fields.items():
        yield f"setting {name}={getattr(field.default, 'value', field.default)}"
        yield from (f"setting {name} {choice}" for choice in choices(field.annotation))
    for spec in (
        *CATALOGUE,
        *AUDIT_CATALOGUE,
        *EXIT_CATALOGUE,
        *MEMBER_CATALOGUE,
        *STATISTICS_CATALOGUE,
    ):
        yield f"metric {spec.name} {spec.kind.value} {{{','.join(spec.labels)}}}"
        yield from (f"metric {spec.name} bucket {bound}" for bound in spec.buckets or ())
    yield from (f"event {event.value}" for event in (*LogEvent, *DiagnosticKind))
    yield from (f"health {reason.value}" for reason in (*HealthReason, *NodeHealthReason))
    for name, error in vars(errors).items():
        if isinstance(error, type) and issubclass(error, errors.OnceflowError):
            yield f"exit code {int(error.exit_code)} of {name}"
            bases = {base.__name__ for base in error.__mro__[1:-1]} - {"Exception", "BaseException"}
            yield from (f"{name} is a {base}" for base in bases)
    sources = "\n".join(module.text for module in production())
    yield from (f"http {path}" for path in re.findall(r'\.add_\w+\(\s*"(/[^"]*)"', sources))
    yield from (f"variable ONCEFLOW_{name.upper()}" for name in Settings.model_fields)
    yield from (f"variable {name}" for name in re.findall(r"\bONCEFLOW_[A-Z_]*[A-Z]\b", sources))


def around() -> Iterator[str]:
    """Targets of make, variables of the containers, and the public modules."""
    makefile = (ROOT / "Makefile").read_text("utf-8")
    yield from (f"make {name}" for name in re.findall(r"^([a-z-]+):.*##", makefile, re.MULTILINE))
    yield from (
        f"make {name}={value}"
        for name, value in re.findall(r"^([A-Z_]+) \?= ?(.*)$", makefile, re.MULTILINE)
    )
    for path in (path for path in (ROOT / "docker").iterdir() if path.is_file()):
        names = re.findall(r"\$\{([A-Z_]+)|\b(ONCEFLOW_[A-Z_]+)", path.read_text("utf-8"))
        yield from (f"docker/{path.name} {one or other}" for one, other in names)
    yield from (f"module {name}" for name in MODULES)


def offered(found: Surface) -> Surface:
    """Without the members of unnamed classes that neither the manual nor Faust mentions."""
    paths = [*(ROOT / "app" / "docs").rglob("*"), *(ROOT / "examples").rglob("*")]
    guides = "\n".join(each.read_text("utf-8") for each in paths if each.suffix in {".md", ".py"})
    named = set(re.findall(r"[.`](\w+)", guides)).union(*map(dir, FAUST)) - FOR_THE_ENGINE

    def is_offered(entry: str) -> bool:
        member = re.fullmatch(r"app\.\S*\.(\w+)", entry)
        return member is None or member[1] in named

    return {
        "calls": {name: call for name, call in found["calls"].items() if is_offered(name)},
        "facts": [fact for fact in found["facts"] if is_offered(fact)],
    }


def written(found: Surface, release: str) -> str:
    """JSON with a line for each entry."""
    calls = (f"{json.dumps(name)}: {json.dumps(call)}" for name, call in found["calls"].items())
    facts = map(json.dumps, found["facts"])
    head = f'{{"release": "{release}", "calls": {{'
    return "\n".join([head, ",\n".join(calls), '}, "facts": [', ",\n".join(facts), "]}", ""])


def surface() -> Surface:
    """Everything, sorted."""
    calls, facts = python_names()
    more, options = command_line()
    return {
        "calls": dict(sorted((calls | more).items())),
        "facts": sorted({*facts, *options, *operating(), *around()}),
    }


if __name__ == "__main__":
    KEPT.write_text(written(offered(surface()), onceflow.__version__), "utf-8")

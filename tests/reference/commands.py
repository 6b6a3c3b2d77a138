"""``reference/cli.md``, from the commands of `onceflow.cli`.

It reads the parts of each ``--help`` before they are laid out, so no terminal has an influence.
"""

from __future__ import annotations

import inspect
import re
from typing import Any

from harness.commands.command_line import walk_commands
from onceflow import cli, limits
from reference.markdown import inline, page, paragraphs, table, with_code

INTRODUCTION = """
# Command line

This page lists every command of the `onceflow` command-line interface with its arguments and
options, and the [exit codes](#exit-codes). Every command also accepts `--help`.
[Everyday tasks](../commands.md) shows the commands in use, and [JSON output](json-output.md)
describes what they print with `--output json`.

`MODULE:APP` specifies your application: `shop:app` is the variable `app` in the module `shop`.
Commands write results to standard output and messages to standard error.

A command that has the option `--execute` is a dry run without it. **All other commands act
immediately**, including `txn resolve` and `handback`.
"""

EXIT_CODES = f"""
## Exit codes

Workers and commands use the same exit codes. The last column says how the supervisor of
`onceflow worker --processes` reacts when one of its workers exits with that code.

| Code | Meaning | What to do | Supervisor |
| --- | --- | --- | --- |
| 0 | Success, or a graceful shutdown. | Nothing. | |
| 1 | A failure, such as a full disk, a stalled worker or a record under `on_error=stop`. \
For some commands also a negative result, such as a missing key or differences in an audit. \
| Read the message, and restart the worker. \
| Restarts the worker, with a backoff of up to {limits.RESTART_BACKOFF_S_MAX:g} s. \
Stops all workers if one fails again after {limits.RESTARTS_MAX} restarts \
within {limits.RESTART_WINDOW_S:g} s. |
| 2 | A usage or configuration error, such as an invalid setting, a missing ACL, or a topic that \
does not fit the application. | Correct it. A restart alone does not help. | Stops all workers. |
| 3 | Kafka, a sink or the coordinator cluster is unreachable. | Check that system, and try again. \
| Restarts the worker, without a limit. |
| 4 | The worker was fenced, or continuing could lose or duplicate records. \
| Read the message **before** you restart anything. \
See [the causes of exit code 4](../troubleshooting.md#exit-code-4). | Stops all workers. |

The supervisor treats a worker that was killed by a signal like exit code 1.
[Exceptions](exceptions.md) gives the exit code of each exception class.
"""

REMARKS = re.compile(r"(?:^|  )\[([^\[\]]*)\]$")
"""What typer appends to the help of a parameter: its variable, default and range."""


def link(name: str) -> str:
    return f"[`{name}`](#{name.replace(' ', '-')})"


def remark(text: str) -> str:
    label, colon, value = text.partition(": ")
    if colon:
        label = {"env var": "Environment variable"}.get(label, label.capitalize())
        return f"{label}: `{value}`."
    return "Required." if text == "required" else f"Range: `{text}`."


def parameter(record: tuple[str, str]) -> tuple[str, str]:
    name, text = record
    found = REMARKS.search(text)
    remarks = map(remark, found[1].split("; ")) if found else ()
    return f"`{name}`", " ".join([inline(with_code(REMARKS.sub("", text))), *remarks]).strip()


def prose(text: str | None) -> list[str]:
    """Return a help text as Markdown, with its examples together in one block at the end."""
    parts = [" ".join(each.split()) for each in inspect.cleandoc(text or "").split("\n\n")]
    examples = [each.removeprefix("Example: ") for each in parts if each.startswith("Example: ")]
    others = [paragraphs(with_code(each)) for each in parts if not each.startswith("Example: ")]
    block = "\n".join(["```console", *(f"$ {each}" for each in examples), "```"])
    return (
        [*others, "Example:" if len(examples) == 1 else "Examples:", block] if examples else others
    )


def section(name: str, command: Any, names: list[str]) -> str:
    context = command.context_class(command, info_name=name)
    usage = " ".join([name, *command.collect_usage_pieces(context)])
    parts = [
        f"{'##' if len(name.split()) <= 2 else '###'} `{name}`",
        f"```text\n{usage.replace('{', '').replace('}', '')}\n```",
        *prose(command.help),
    ]
    for kind in ("argument", "option"):
        records = [p.get_help_record(context) for p in command.params if p.param_type_name == kind]
        if rows := [parameter(record) for record in records if record]:
            parts.append(table((kind.capitalize(), "Meaning"), rows))
    if name != "onceflow":
        if subcommands := [link(each) for each in names if each.rpartition(" ")[0] == name]:
            parts.append("Subcommands:\n\n" + "\n".join(f"- {each}" for each in subcommands))
        parts += prose(command.epilog)
    return page(*parts)


def pages() -> dict[str, str]:
    found = {name: command for name, command in walk_commands() if not command.hidden}
    summaries = [
        (link(f"onceflow {name}"), inline(it.summary)) for name, it in cli.COMMANDS.items()
    ]
    text = page(
        INTRODUCTION,
        table(("Command", "Purpose"), summaries),
        EXIT_CODES,
        *(section(name, command, [*found]) for name, command in found.items()),
    )
    return {"reference/cli.md": text}

"""Times commands on a broker, as whole processes. A tenth of the records become dead letters."""

from __future__ import annotations

import json
import os
import resource
import subprocess
import sys
import tempfile
import uuid
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from bench.baseline import Baseline
from bench.topics import drop_topics

SIZE = 10_000
"""The smaller number of records. A command's start costs as much as some ten thousand of them."""

TIMEOUT_S = 900
WRITES_BYTECODE = {"PYTHONDONTWRITEBYTECODE": ""}

APPLICATION = """
import onceflow

app = onceflow.App("{name}", broker="onceflow://{bootstrap}", topic_partitions=4, web_enabled=False)
spent = app.Table("spent", default=int)


@app.agent(app.topic("{name}-in", key_type=str, value_serializer="json"), on_error="dead_letter")
async def add(stream):
    async for customer, order in stream.items():
        spent[customer] += order["cents"]
"""


@dataclass(frozen=True)
class Command:
    """A command line, and whether its output (both streams) is right for a number of records.

    ``prepares`` says that later commands need its effect, so it runs even if it is not selected.
    """

    name: str
    line: str
    is_right: Callable[[str, int], bool]
    prepares: bool = False


def read_json(output: str) -> dict[str, Any]:
    return next((json.loads(line) for line in output.splitlines() if line.startswith("{")), {})


def read_entries(output: str) -> dict[str, int]:
    return {row["key"]: row["value"] for row in read_json(output).get("rows", ())}


def compute_entries(size: int) -> dict[str, int]:
    return {f"c{number}": number % 97 for number in range(size) if number % 10}


def count_lines(output: str, text: str) -> int:
    return sum(text in line for line in output.splitlines())


COMMANDS = (
    Command("topology", "topology shop:app", lambda output, _: "spent" in output),
    Command(
        "try",
        "try shop:app valid.jsonl --key customer -o json",
        lambda output, _: '"key":"c1","window":null,"value":1}' in output,
    ),
    Command(
        "topic_send",
        "topic send shop:app {name}-in --key customer --file orders.jsonl",
        lambda output, size: output.endswith(f": {size}\n"),
        prepares=True,
    ),
    Command(
        "topic_read",
        "topic read shop:app {name}-in --limit {size}",
        lambda output, size: count_lines(output, '"customer"') == size,
    ),
    Command("check", "check shop:app", lambda output, _: " 0 failure" in output),
    # The commands that follow verify the worker's results.
    Command("worker", "worker shop:app --until-end", lambda *_: True, prepares=True),
    Command("lag", "lag shop:app -o json", lambda output, _: read_json(output).get("lag") == 0),
    Command(
        "state_get",
        "state get shop:app spent c7 -o json",
        lambda output, _: read_entries(output) == {"c7": 7},
    ),
    Command(
        "state_scan",
        "state scan shop:app spent --limit {size} -o json",
        lambda output, size: read_entries(output) == compute_entries(size),
    ),
    Command(
        "dlq_list",
        "dlq list shop:app --limit {size}",
        lambda output, size: count_lines(output, "KeyError") == size // 10,
    ),
    Command(
        "savepoint_create",
        "savepoint create shop:app saved",
        lambda output, _: "Created saved" in output,
        prepares=True,
    ),
    Command(
        "savepoint_restore",
        "savepoint restore shop:app saved --into _copy --execute",
        lambda output, size: f" {size - size // 10} " in output.replace(",", ""),
    ),
    Command(
        "dlq_replay",
        "dlq replay shop:app --error KeyError --execute",
        lambda output, size: f"{size // 10} dead-letter records" in output.replace(",", ""),
    ),
)
"""In the order in which they run."""


def _write_files(directory: Path, name: str, bootstrap: str, size: int) -> None:
    orders = [
        json.dumps({"customer": f"c{number}", "cents" if number % 10 else "amount": number % 97})
        for number in range(size)
    ]
    (directory / "shop.py").write_text(APPLICATION.format(name=name, bootstrap=bootstrap))
    (directory / "orders.jsonl").write_text("\n".join(orders))
    (directory / "valid.jsonl").write_text("\n".join(orders).replace("amount", "cents"))


def _get_children_cpu_s() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def _run(version: Baseline, arguments: list[str], directory: str) -> tuple[float, int, str]:
    """Return the CPU time, the exit code and the output of a command."""
    program = str(Path(sys.executable).with_name("onceflow"))
    before_s = _get_children_cpu_s()
    done = subprocess.run(
        version.adapt_line([program, *arguments]),
        cwd=directory,
        env=os.environ | WRITES_BYTECODE | {"COLUMNS": "300"},
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=TIMEOUT_S,
        check=False,
    )
    return _get_children_cpu_s() - before_s, done.returncode, done.stdout


def compile_sources(version: Baseline) -> None:
    """Write the bytecode of a version and of the libraries that it imports, as installers do."""
    code = (
        "import compileall, onceflow.cli, onceflow.testing;"
        "compileall.compile_dir(onceflow.__path__[0], quiet=1)"
    )
    line = version.adapt_line([sys.executable, "-c", code])
    subprocess.run(line, env=os.environ | WRITES_BYTECODE, check=True)


def measure_commands(
    names: Collection[str], version: Baseline, bootstrap: str, size: int
) -> Iterator[tuple[str, float | str]]:
    """Yield each name with the CPU time per record in microseconds, or with why it failed."""
    last = max(index for index, each in enumerate(COMMANDS) if each.name in names)
    name = f"bench-commands-{uuid.uuid4().hex[:8]}"
    try:
        with tempfile.TemporaryDirectory() as directory:
            _write_files(Path(directory), name, bootstrap, size)
            for command in COMMANDS[: last + 1]:
                if command.name not in names and not command.prepares:
                    continue
                arguments = command.line.format(name=name, size=size).split()
                used_s, exit_code, output = _run(version, arguments, directory)
                is_right = exit_code == 0 and command.is_right(output, size)
                failure = f"exit code {exit_code}, and the output ends with {output[-300:]!r}"
                if command.name in names:
                    yield command.name, used_s / size * 1e6 if is_right else failure
    finally:
        drop_topics(bootstrap, name)

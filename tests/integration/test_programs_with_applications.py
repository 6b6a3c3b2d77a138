"""Programs that run an application themselves: an error ends the application, not the program."""

from __future__ import annotations

import ast
import inspect
import subprocess
import sys

import pytest

pytestmark = pytest.mark.kafka

PROGRAM = """
import asyncio, sys
import faust, onceflow

how, partitions, broker, directory, name = sys.argv[1:]
app = onceflow.App(
    name, broker=f"onceflow://{broker}", datadir=directory, topic_partitions=1, on_error="stop",
    web_enabled=False, http="off",
)
words = app.topic(name, key_type=str, value_type=str, partitions=1)
counts = app.Table("counts", default=int, partitions=int(partitions))

@app.agent(words)
async def count(stream):
    async for word in stream:
        counts[word] += len(word)
        if word == "bad":
            raise ValueError(word)

async def main():
    try:
        await app.start()
        await words.send(key="a", value="bad")
        await app.wait_until_stopped()
    finally:
        print("tidied up")

if how == "worker":
    faust.Worker(app, loglevel="INFO").execute_from_commandline()
asyncio.run(main())
"""


@pytest.mark.parametrize(
    ("how", "partitions", "code"), [("program", 3, 2), ("program", 1, 1), ("worker", 3, 2)]
)
def test_a_program_cleans_up_and_has_the_exit_code_of_a_worker(
    how, partitions, code, kafka, tmp_path, unique
):
    given = [how, str(partitions), kafka.bootstrap, str(tmp_path), unique("ended")]
    command = [sys.executable, "-c", PROGRAM, *given]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == code, done.stderr
    assert ("tidied up" in done.stdout) == (how != "worker")
    assert "worker_failed" in done.stderr + done.stdout


CELLS = (
    """
import asyncio, onceflow
app = onceflow.App(
    name, broker=f"onceflow://{broker}", datadir=directory, topic_partitions=1, web_enabled=False,
    http="off",
)
words = app.topic(name, key_type=str, value_type=str, partitions=1)
counts = app.Table("counts", default=int, partitions=1)

@app.agent(words)
async def count(stream):
    async for word in stream:
        counts[word] += 1
""",
    "await app.start()",
    "await (await words.send(key='a', value='good'))",
    "while not (found := dict(counts)): await asyncio.sleep(0.02)",
    "await app.stop()",
)


async def test_cells_of_a_notebook_run_an_application(kafka, tmp_path, unique):
    names = {"__name__": "__main__", "name": unique("cells")}
    names |= {"broker": kafka.bootstrap, "directory": str(tmp_path)}
    for cell in CELLS:  # as notebooks run them: on a loop that runs already, one after the other
        code = compile(cell, "cell", "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
        waiting = eval(code, names)
        if inspect.isawaitable(waiting):
            await waiting
    assert names["found"] == {"good": 1}

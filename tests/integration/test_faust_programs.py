"""Ordinary Faust programs, with only the broker URL changed, are exactly-once despite kills.

Each program gets half of its input. Its worker is killed with SIGKILL while it processes the rest,
and the next worker finishes. Outputs include the state that was read, so that they reveal a lost,
duplicated or stale update.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections import Counter, defaultdict

import pytest

from harness.workers.app_workers import Program

pytestmark = [pytest.mark.kafka, pytest.mark.long]

START = """
    import os
    import faust

    app = faust.App(
        os.environ["APP"], broker=os.environ["BROKER"], topic_partitions=4,
        consumer_auto_offset_reset="earliest",
    )

    def topic(name, **options):
        return app.topic(f"{app.conf.id}-{name}", **options)
"""

WORDS = """
    posts = topic("posts", value_type=str, value_serializer="raw")
    counted = topic("counted", key_type=str, value_serializer="json")
    word_counts = app.Table("word_counts", default=int)

    @app.agent(posts)
    async def split(stream):
        async for post in stream:
            for word in post.split():
                await count.send(key=word, value=word)

    @app.agent()
    async def count(stream):
        async for word in stream:
            word_counts[word] += 1
            await counted.send(key=word, value=word_counts[word])
"""

RPC = """
    class Pair(faust.Record):
        a: int
        b: int

    answers = topic("answers", partitions=1, value_serializer="json")

    @app.agent()
    async def multiply(stream):
        async for pair in stream:
            yield pair.a * pair.b

    class Asking:
        number = 0

    @app.timer(0.05)
    async def ask():
        Asking.number += 1
        n = Asking.number
        product = await multiply.ask(Pair(a=n, b=10))
        await (await answers.send(value=[os.getpid(), n, product]))
        print(f"TOLD {n}", flush=True)
"""

TIMERS = """
    ticks = topic("ticks", partitions=1, value_serializer="json")

    async def tell(kind, counter=__import__("collections").Counter()):
        counter[kind] += 1
        number = counter[kind]
        await (await ticks.send(value=[os.getpid(), kind, number]))
        print(f"TOLD {kind} {number}.", flush=True)

    @app.timer(0.05)
    async def often():
        await tell("timer")

    @app.timer(0.2, on_leader=True)
    async def leading():
        await tell("leader")

    @app.crontab("* * * * * *")
    async def secondly():
        await tell("crontab")

    @app.task
    async def once():
        await tell("task")

    @app.task
    async def not_awaited():
        for n in range(20):
            await ticks.send(value=[os.getpid(), "loose", n + 1])
            ticks.send_soon(value=[os.getpid(), "soon", n + 1])
"""


@pytest.fixture
def run(kafka, unique, tmp_path):
    """Makes a `Program` of a source."""
    made = []

    def make(name, source):
        program = Program(
            tmp_path, START + source, bootstrap=kafka.bootstrap, app_id=unique(name), static=True
        )
        made.append(program)
        return program

    yield make
    for program in made:
        program.stop_all()


def rows_of(program, topic, partitions=4):
    return [
        (key.decode() if key else None, json.loads(value))
        for _, key, value in program.read(f"{program.app_id}-{topic}", partitions)
    ]


def under_kill(program, source, output, rows, wanted, crash_point):
    """Run a program over ``rows``, killed in one of its epochs; its outputs as (key, value)."""
    topic = f"{program.app_id}-{output}"
    # Small epochs, so that the one in which it dies is neither the first nor the last.
    small = {"ONCEFLOW_COMMIT_RECORDS": "200", "ONCEFLOW_RUN_RECORDS": "100"}
    worker = program.start("one", **small, ONCEFLOW_CRASH_POINT=crash_point)
    worker.wait_log("Ready")
    program.send(f"{program.app_id}-{source}", rows)
    assert worker.wait() == signal.SIGKILL, program.tails()
    program.start("one")
    program.wait_values(topic, wanted, 4)
    assert program.workers[-1].stop() == 0, program.tails()
    outputs = rows_of(program, output)
    assert len(outputs) == wanted, "there is more than once"
    return outputs


def by_key(outputs):
    found = defaultdict(list)
    for key, value in outputs:
        found[key].append(value)
    return found


def test_word_count(run):
    words = ["alpha", "beta", "gamma", "delta", "epsilon"]
    posts = [f"{words[n % 5]} {words[n % 3]} {words[n % 2]}" for n in range(3_000)]
    rows = [(None, post.encode(), n % 4, None) for n, post in enumerate(posts)]
    expected = Counter(word for post in posts for word in post.split())
    outputs = under_kill(run("words", WORDS), "posts", "counted", rows, 9_000, "before_commit:10")
    for word, counts in by_key(outputs).items():
        assert counts == list(range(1, expected[word] + 1))


def told(program):
    """What the workers said that was committed, and how often they were started."""
    return [line for w in program.workers for line in w.log().splitlines() if "TOLD" in line]


def test_rpc_from_a_timer_and_from_a_client(run, tmp_path):
    program = run("rpc", RPC)
    program.start("one").wait_log("TOLD 10")
    program.workers[-1].kill()
    program.start("one").wait_log("TOLD 10")
    client = """
import asyncio
from program import app, multiply, Pair

async def main():
    await app.maybe_start_client()
    asked = [multiply.ask(Pair(a=n, b=7)) for n in range(10)]
    print(await asyncio.gather(*asked), await multiply.join([Pair(a=1, b=2), Pair(a=3, b=4)]))
    await app.stop()

asyncio.run(main())
"""
    asked = subprocess.run(
        [sys.executable, "-c", client],
        cwd=tmp_path,
        env={
            **os.environ,
            "APP": program.app_id,
            "BROKER": f"onceflow://{program.bootstrap}",
        },
        capture_output=True,
        text=True,
        check=False,
    )
    assert f"{[n * 7 for n in range(10)]} [2, 12]" in asked.stdout, asked.stderr[-3000:]
    assert program.workers[-1].stop() == 0, program.tails()
    rows = [value for _, value in rows_of(program, "answers", 1)]
    assert all(product == n * 10 for _, n, product in rows)
    by_process = defaultdict(list)
    for pid, n, _ in rows:
        by_process[pid].append(n)
    assert len(by_process) >= 2
    assert all(numbers == list(range(1, len(numbers) + 1)) for numbers in by_process.values())
    assert len(rows) >= len(told(program))


def test_timers_crontab_and_tasks(run):
    program = run("timers", TIMERS)
    for _ in range(2):
        worker = program.start("one")
        worker.wait_log("TOLD crontab 2.")
        worker.wait_log("TOLD leader 3.")
        worker.kill()
        logged = worker.log()
        assert "TOLD task 1." in logged
    program.start("one").wait_log("TOLD crontab")
    assert program.workers[-1].stop() == 0, program.tails()
    counted = defaultdict(list)
    for _, (pid, kind, number) in rows_of(program, "ticks", 1):
        counted[pid, kind].append(number)
    assert {kind for _, kind in counted} == {
        "timer",
        "leader",
        "crontab",
        "task",
        "loose",
        "soon",
    }
    for (_, kind), numbers in counted.items():
        assert numbers == list(range(1, len(numbers) + 1)), kind
    committed = sum(map(len, counted.values()))
    assert committed >= len(told(program))

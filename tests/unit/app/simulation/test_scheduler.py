"""The scheduler, the event loop and the thread pool of the simulation."""

import asyncio
import os
import random
import signal
import sqlite3
import threading
import time
import uuid
from contextlib import closing

import pytest

from onceflow.environment import env
from onceflow.simulation.scheduler import START_WALL_S, Scheduler, SimulationError
from onceflow.simulation.simulation import Simulation


@pytest.fixture
def scheduler():
    made = Scheduler(1)
    yield made
    made.close()


@pytest.fixture
def simulate(tmp_path):
    def run(scenario, seed=1):
        simulation = Simulation(seed, tmp_path)
        try:
            return simulation.run(lambda: scenario(simulation))
        finally:
            simulation.scheduler.close()

    return run


def test_waiting_advances_the_clock_and_runs_timers_in_order(scheduler):
    fired = []

    def main():
        for delay_s in (3600, 1, 60):
            scheduler.call_later(delay_s, fired.append, delay_s)
        scheduler.call_later(2, fired.append, "cancelled").cancel()
        scheduler.sleep(86_400)

    scheduler.run(main)
    assert fired == [1, 60, 3600]
    assert scheduler.now == pytest.approx(86_400, abs=0.01)


def test_an_event_ends_a_wait_and_a_timeout_is_reported(scheduler):
    def main():
        event = scheduler.create_event()
        scheduler.call_later(5, event.set)
        return event.wait(2), round(scheduler.now), event.wait(10), round(scheduler.now)

    assert scheduler.run(main) == (False, 2, True, 5)


def test_the_seed_decides_the_order_of_threads():
    def order(seed):
        scheduler, started = Scheduler(seed), []

        def main():
            process = scheduler.create_process("p")
            for thread in [process.spawn(lambda n=n: started.append(n), "t") for n in range(8)]:
                thread.join()

        scheduler.run(main)
        return started

    assert order(1) == order(1) != order(2)


def test_a_killed_process_runs_neither_timers_nor_finally_blocks(scheduler):
    seen = []

    def victim():
        try:
            scheduler.current.call_later(2, seen.append, "timer")
            scheduler.sleep(2)
        finally:
            seen.append("finally")

    def main():
        process = scheduler.create_process("victim")
        process.on_exit.append(lambda: seen.append("released"))
        process.spawn(victim, "t")
        scheduler.sleep(1)
        process.kill()
        scheduler.sleep(10)

    scheduler.run(main)
    assert seen == ["released"]


def test_a_paused_process_continues_when_it_is_resumed(scheduler):
    seen = []

    def zombie():
        scheduler.current.call_later(1, lambda: seen.append(("timer", round(scheduler.now))))
        scheduler.current.pause()
        seen.append(("thread", round(scheduler.now)))

    def main():
        process = scheduler.create_process("zombie")
        thread = process.spawn(zombie, "t")
        scheduler.sleep(30)
        process.resume()
        thread.join()
        scheduler.sleep(1)

    scheduler.run(main)
    assert sorted(seen) == [("thread", 30), ("timer", 30)]


def test_a_deadlock_is_an_error(scheduler):
    with pytest.raises(SimulationError, match="Deadlock"):
        scheduler.run(scheduler.create_event().wait)


@pytest.mark.parametrize("where", ["thread", "callback"])
def test_an_unhandled_exception_ends_the_run(scheduler, where):
    def main():
        if where == "thread":
            scheduler.create_process("p").spawn(lambda: 1 / 0, "t")
        else:
            scheduler.call_later(0, lambda: 1 / 0)
        scheduler.sleep(1)

    with pytest.raises(ZeroDivisionError):
        scheduler.run(main)


def test_a_callback_must_not_block(scheduler):
    def main():
        scheduler.call_later(0, scheduler.sleep, 1)
        scheduler.sleep(1)

    with pytest.raises(SimulationError, match="simulated thread"):
        scheduler.run(main)


def test_a_lock_excludes_others_while_its_holder_waits(simulate):
    def scenario(simulation):
        lock, steps = env.lock(), []

        def hold():
            with lock:
                steps.append("in")
                env.sleep(1)
                steps.append("out")

        for thread in [env.start_thread(hold, "t") for _ in range(3)]:
            thread.join()
        return steps

    assert simulate(scenario) == ["in", "out"] * 3


def test_a_pool_runs_no_more_calls_at_once_than_it_has_threads(simulate):
    def scenario(simulation):
        pool = env.executor(2, "pool")
        futures = [pool.submit(env.sleep, 10) for _ in range(5)]
        env.wait_for_any(futures, 100)
        first_s = simulation.scheduler.now
        pool.shutdown()
        return round(first_s), round(simulation.scheduler.now), all(f.done() for f in futures)

    assert simulate(scenario) == (10, 30, True)


def test_asyncio_runs_in_virtual_time_beside_blocking_calls(simulate):
    async def command():
        blocked = asyncio.ensure_future(asyncio.to_thread(time.sleep, 100))
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(asyncio.sleep(1000), 50)
        was_done = blocked.done()
        await blocked
        return was_done, round(time.time() - START_WALL_S)

    assert simulate(lambda simulation: simulation.run_command(command)) == (False, 100)


def test_the_standard_library_draws_from_the_seed_only_during_a_run(simulate):
    def draw(_):
        return random.random(), uuid.uuid4(), os.urandom(4), env.token_bytes(4)

    before = time.time, os.urandom, env.monotonic
    assert simulate(draw, 1) == simulate(draw, 1) != simulate(draw, 2)
    assert (time.time, os.urandom, env.monotonic) == before
    assert env.monotonic is time.monotonic


def test_other_threads_keep_the_real_clock(simulate):
    def scenario(_):
        seen = []
        thread = threading.Thread(target=lambda: seen.append(time.time()))
        thread.start()
        thread.join()
        return seen[0]

    started_s = time.time()
    assert started_s <= simulate(scenario) <= time.time()


def test_the_age_of_a_file_does_not_depend_on_the_real_date(simulate, tmp_path):
    file = tmp_path / "file"
    file.touch()
    before = simulate(lambda _: env.modified_at(file))
    os.utime(file, (2 * START_WALL_S, 2 * START_WALL_S))
    assert simulate(lambda _: env.modified_at(file)) == before
    assert env.modified_at(file) == 2 * START_WALL_S
    with pytest.raises(FileNotFoundError):
        simulate(lambda _: env.modified_at(tmp_path / "missing"))


def test_a_kill_releases_the_locks_of_files_and_of_sqlite(simulate, tmp_path):
    def lock(name):
        descriptor = os.open(tmp_path / name, os.O_CREAT | os.O_RDWR)
        env.lock_file(descriptor)
        return descriptor

    def victim():
        os.close(lock("first"))
        lock("second")  # with the same descriptor number
        connection = sqlite3.connect(tmp_path / "db", check_same_thread=False)
        env.register_connection(connection.close)
        connection.execute("BEGIN IMMEDIATE")
        env.signal_self(signal.SIGKILL)

    def scenario(simulation):
        simulation.spawn(victim, "victim")
        simulation.sleep(1)
        os.close(lock("second"))
        with closing(sqlite3.connect(tmp_path / "db", timeout=0)) as connection:
            connection.execute("BEGIN IMMEDIATE")
            return connection.in_transaction

    assert simulate(scenario)

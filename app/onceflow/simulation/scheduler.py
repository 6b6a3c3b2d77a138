"""A deterministic scheduler for threads and timers in virtual time.

Simulated threads are real threads, so thread-local state, event loops and blocking code behave as
in production. But only one thread runs at any moment. When that thread blocks, the scheduler runs
the next timers until a timer wakes a thread. The woken thread then runs. The clock jumps from timer
to timer, so waiting takes no real time. The order of all events depends only on the seed.

A simulated process is a group of threads and timers. After a kill, they never run again, and no
``finally`` block executes, as with SIGKILL. A pause suspends them, as SIGSTOP does.
"""

from __future__ import annotations

import hashlib
import sys
import threading
import traceback
from collections import Counter
from collections.abc import Callable
from concurrent.futures import Future
from heapq import heappop, heappush
from itertools import count
from random import Random
from typing import Any, Final

START_WALL_S: Final = 1_800_000_000.0
"""The Unix time that the wall clock shows at the start of every simulation."""

_UPTIME_S: Final = 10_000.0
"""The value of the monotonic clock at the start of a simulation.

The value is large, because the clock of a real machine is never close to zero.
"""

HANG_S: Final = 120.0
"""The real time that a simulated thread may run without yielding to the scheduler.

After this time, the thread is considered to hang, and the simulation fails.
"""


class SimulationError(Exception):
    """The simulation cannot continue, because it is deadlocked or a thread hangs.

    A thread hangs if it blocks or loops in real time without yielding to the scheduler.
    """


class _SchedulerShutdown(BaseException):
    """Raised in each blocked thread when the scheduler closes, so that the thread ends."""


class Timer:
    """A callback, or the wakeup of a thread, at a point in virtual time."""

    __slots__ = ("args", "callback", "is_cancelled", "process", "thread")

    def __init__(
        self,
        process: SimulatedProcess,
        callback: Callable[..., object] | None,
        args: tuple[object, ...] = (),
        thread: SimulatedThread | None = None,
    ) -> None:
        self.process = process
        self.callback = callback
        self.args = args
        self.thread = thread
        self.is_cancelled = False

    def cancel(self) -> None:
        self.is_cancelled = True


class SimulatedEvent:
    """A `threading.Event` that waits in virtual time.

    `set` never blocks, so it may be called from a thread or from a timer callback of the scheduler.
    """

    __slots__ = ("_is_set", "_scheduler", "_waiters")

    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        self._is_set = False
        self._waiters: list[SimulatedThread] = []

    def is_set(self) -> bool:
        return self._is_set

    def set(self) -> None:
        self._is_set = True
        if self._waiters:
            waiters, self._waiters = self._waiters, []
            for thread in waiters:
                self._scheduler.wake(thread)

    def clear(self) -> None:
        self._is_set = False

    def wait(self, timeout_s: float | None = None) -> bool:
        """Block until the event is set and return True, or return False on a timeout."""
        if self._is_set:
            return True
        thread = self._scheduler.running
        self._waiters.append(thread)
        self._scheduler.sleep(timeout_s)
        if thread in self._waiters:
            self._waiters.remove(thread)
            return False
        return True


class SimulatedThread:
    """A thread that runs only when the simulation's scheduler selects it.

    Attributes:
        result: A future for the return value or exception of the thread's function.
        turn: The lock on which the thread waits. The scheduler releases it to let the thread run.
        wakeup: The timer that will wake the thread from its current wait, or None.
    """

    def __init__(self, process: SimulatedProcess, target: Callable[[], object], name: str) -> None:
        self.process = process
        self.name = name
        self.result: Future[Any] = Future()
        self.turn = threading.Lock()
        self.turn.acquire()
        self.wakeup: Timer | None = None
        self.native = threading.Thread(target=self._main, args=(target,), name=name, daemon=True)
        self._finished = SimulatedEvent(process.scheduler)

    def is_alive(self) -> bool:
        return not self._finished.is_set()

    def join(self, timeout_s: float | None = None) -> None:
        self._finished.wait(timeout_s)

    def _main(self, target: Callable[[], object]) -> None:
        scheduler = self.process.scheduler
        try:
            self.result.set_result(target())
        except _SchedulerShutdown:
            return
        except BaseException as error:  # noqa: BLE001 - the root of a thread
            self.result.set_exception(error)
        self._finished.set()
        scheduler.finish_thread(self)


class SimulatedProcess:
    """A simulated operating system process.

    Attributes:
        skew_s: The number of seconds by which the process's wall clock is ahead of the true time.
        on_exit: Callbacks that run when the process is killed. They release resources such as file
            locks, as the operating system would.
        on_error: Called with each unhandled exception in the process's threads. By default, the
            exception ends the simulation.
        on_terminate: The process's SIGTERM handler.
        exit_code: The process's exit code. None if the process is still alive or was killed.
    """

    def __init__(self, scheduler: Scheduler, name: str) -> None:
        self.scheduler = scheduler
        self.name = name
        self.is_alive = True
        self.is_paused = False
        self.skew_s = 0.0
        self.exit_code: int | None = None
        self.on_exit: list[Callable[[], None]] = []
        self.on_error: Callable[[BaseException], None] = scheduler.abort
        self.on_terminate: Callable[[], None] = self.kill
        self.held_timers: list[Timer] = []

    def __repr__(self) -> str:
        return self.name

    def monotonic(self) -> float:
        return _UPTIME_S + self.scheduler.now

    def time(self) -> float:
        return self.scheduler.wall_s + self.skew_s

    def call_later(self, delay_s: float, callback: Callable[..., object], *args: object) -> Timer:
        """Schedule a non-blocking callback; it is dropped if the process is killed first."""
        return self.scheduler.enqueue_timer(delay_s, Timer(self, callback, args))

    def spawn(self, target: Callable[[], object], name: str) -> SimulatedThread:
        """Run a blocking function on a new thread of this process."""
        thread = SimulatedThread(self, target, name)
        self.scheduler.wake(thread)
        return thread

    def kill(self) -> None:
        """Kill the process.

        If one of the process's own threads makes this call, the call never returns.
        """
        if self.is_alive:
            self.is_alive = False
            self.scheduler.trace("exit", self.name, self.exit_code)
            for release in self.on_exit:
                release()
        self.scheduler.yield_if_stopped()

    def pause(self) -> None:
        """Suspend the process.

        If one of the process's own threads makes this call, the call blocks until `resume`.
        """
        self.is_paused = True
        self.scheduler.yield_if_stopped()

    def resume(self) -> None:
        self.is_paused = False
        held, self.held_timers = self.held_timers, []
        for timer in held:
            self.scheduler.enqueue_timer(0.0, timer)


class Scheduler:
    """Runs simulated threads and timers one at a time, in an order that the seed determines.

    Attributes:
        now: The virtual seconds since the start of the simulation.
        current: The process to which the running thread or timer callback belongs.
        running: The simulated thread that is currently running.
        wakeup_delay_s: The longest time that a thread needs to start running after it is woken.
        paths: Counts, by name, how often each rarely executed code path was reached. See
            `count_path`.
        on_count: Callbacks that receive the name of the code path on each call of `count_path`.
        on_trace: Callbacks that receive the text of the event on each call of `trace`.
        on_switch: Callbacks that run before each thread switch. They receive the process of the
            next thread.
    """

    def __init__(self, seed: int) -> None:
        self.seed = seed
        self.now = 0.0
        self.wakeup_delay_s = 0.0001
        self.paths = Counter[str]()
        self.on_count: list[Callable[[str], None]] = []
        self.on_trace: list[Callable[[str], None]] = []
        self.on_switch: list[Callable[[SimulatedProcess], None]] = []
        self._outside = SimulatedProcess(self, "world")
        self.current = self._outside
        self.running: SimulatedThread
        self._main: SimulatedThread | None = None
        self._timers: list[tuple[float, int, Timer]] = []
        self._sequence = count()
        self._streams: dict[str, Random] = {}
        self._jitter = self.get_random("scheduler").random
        self._digest = hashlib.sha256()
        self._blocked: dict[SimulatedThread, None] = {}
        self._waits = 0
        self._is_in_callback = False
        self._is_closed = False
        self._error: BaseException | None = None
        self._finished = threading.Event()

    @property
    def wall_s(self) -> float:
        """The simulated Unix time, without any process's clock skew."""
        return START_WALL_S + self.now

    @property
    def digest(self) -> str:
        """A hash of the simulation's traced events and their times.

        If a simulation repeats exactly, it has the same hash.
        """
        return self._digest.hexdigest()[:16]

    @property
    def is_caller_the_running_thread(self) -> bool:
        """Whether this property is read from the simulated thread that is currently scheduled.

        It is False on a real thread outside the simulation.
        """
        return self._main is not None and self.running.native.ident == threading.get_ident()

    def get_random(self, stream: str) -> Random:
        """Return the seeded random number generator that has the name ``stream``.

        It is created on first use. Generators with different names are independent of each other.
        """
        if stream not in self._streams:
            self._streams[stream] = Random(f"{self.seed} {stream}")  # noqa: S311 - must repeat
        return self._streams[stream]

    def trace(self, *event: object) -> None:
        """Add an event to the hash of this simulation run.

        Two runs are compared by their hashes to verify that they repeat exactly.
        """
        text = f"{self.now:.6f} {self.current.name} {event!r}"
        self._digest.update(text.encode())
        for listener in self.on_trace:
            listener(text)

    def count_path(self, path: str) -> None:
        """Count one execution of a named, rarely reached code path."""
        self.paths[path] += 1
        for listener in self.on_count:
            listener(path)

    def create_process(self, name: str) -> SimulatedProcess:
        return SimulatedProcess(self, name)

    def create_event(self) -> SimulatedEvent:
        return SimulatedEvent(self)

    def call_later(self, delay_s: float, callback: Callable[..., object], *args: object) -> Timer:
        """Schedule a non-blocking callback that belongs to no process."""
        return self.enqueue_timer(delay_s, Timer(self._outside, callback, args))

    def sleep(self, timeout_s: float | None) -> None:
        """Block the running thread for some seconds, or until `wake` is called for it."""
        if self._is_closed:
            raise _SchedulerShutdown
        if self._is_in_callback or not self.is_caller_the_running_thread:
            raise SimulationError("Only a simulated thread can wait in virtual time.")
        self._waits += 1
        thread = self.running
        if timeout_s is not None:
            thread.wakeup = self.enqueue_timer(
                timeout_s, Timer(thread.process, None, thread=thread)
            )
        self._switch_thread(thread)

    def run[T](self, main: Callable[[], T]) -> T:
        """Run ``main`` on a new simulated thread, and simulate until it returns.

        Raises:
            SimulationError: The run is deadlocked, or hangs in real time.
        """
        thread = self._main = self.running = self.create_process("main").spawn(main, "main")
        self._switch_thread(None)
        waits = -1
        while not self._finished.wait(HANG_S):
            if self._waits == waits:
                frame = sys._current_frames()[self.running.native.ident or 0]  # pyright: ignore[reportPrivateUsage] # noqa: SLF001 - documented
                raise SimulationError(
                    f"{self.current.name} has blocked or computed for {HANG_S:.0f} s of real time "
                    f"at:\n{''.join(traceback.format_stack(frame, limit=8))}"
                )
            waits = self._waits
        if self._error is not None:
            raise self._error
        return thread.result.result()

    def close(self) -> None:
        """End the threads that are still blocked.

        This call is not needed if the real process is about to exit.
        """
        self._is_closed = True
        for thread in [*self._blocked]:
            self.running, self.current = thread, thread.process
            thread.turn.release()
            thread.native.join()
        self._blocked.clear()

    # The remaining methods are the interface for threads, events and processes.

    def abort(self, error: BaseException) -> None:
        """Make the simulation fail with this error as soon as the running thread blocks."""
        self._error = self._error or error

    def enqueue_timer(self, delay_s: float, timer: Timer) -> Timer:
        heappush(self._timers, (self.now + max(delay_s, 0.0), next(self._sequence), timer))
        return timer

    def wake(self, thread: SimulatedThread) -> None:
        """End the wait of a blocked thread."""
        if thread.wakeup is not None:
            thread.wakeup.cancel()
        delay_s = self._jitter() * self.wakeup_delay_s
        thread.wakeup = self.enqueue_timer(delay_s, Timer(thread.process, None, thread=thread))

    def spend_cpu_time(self, seconds: float) -> None:
        """Advance the virtual clock by ``seconds``, to simulate time spent computing.

        Threads and timers that become due in that time run before this call returns.
        """
        self.now += seconds
        if self._timers and self._timers[0][0] <= self.now:
            self.sleep(0.0)

    def yield_if_stopped(self) -> None:
        """Block the running thread if its simulated process has been paused or killed.

        Other threads then run. Do nothing inside a timer callback.
        """
        if not self._is_in_callback and (self.current.is_paused or not self.current.is_alive):
            self.sleep(0.0)

    def finish_thread(self, thread: SimulatedThread) -> None:
        """Switch to the next thread after the function of ``thread`` has returned or raised."""
        if self._is_closed:
            return
        if thread is self._main:
            self._finished.set()
            return
        if (error := thread.result.exception()) is not None:
            thread.process.call_later(0.0, thread.process.on_error, error)
        self._switch_thread(None)

    def _switch_thread(self, caller: SimulatedThread | None) -> None:
        successor = self._advance_to_next_thread()
        if successor is caller and caller is not None:
            return
        if caller is not None:
            self._blocked[caller] = None
        if successor is None:
            self._finished.set()
        elif successor in self._blocked:
            del self._blocked[successor]
            successor.turn.release()
        else:
            successor.native.start()
        if caller is not None:
            caller.turn.acquire()
            if self._is_closed:
                raise _SchedulerShutdown

    def _advance_to_next_thread(self) -> SimulatedThread | None:
        """Advance the clock and run timers until a timer wakes a thread; return that thread.

        Return None if the simulation has failed or is deadlocked.
        """
        timers = self._timers
        while timers and self._error is None:
            due, _, timer = heappop(timers)
            process = timer.process
            if timer.is_cancelled or not process.is_alive:
                continue
            if process.is_paused:
                process.held_timers.append(timer)
                continue
            self.now, self.current = max(self.now, due), process
            if timer.thread is not None:
                self.running = timer.thread
                timer.thread.wakeup = None
                for listener in self.on_switch:
                    listener(process)
                return timer.thread
            self._run_timer_callback(timer)
        self.abort(SimulationError("Deadlock: all threads are blocked, and no timer is pending."))
        return None

    def _run_timer_callback(self, timer: Timer) -> None:
        self._is_in_callback = True
        try:
            if timer.callback is not None:
                timer.callback(*timer.args)
        except BaseException as error:  # noqa: BLE001 - `run` raises it
            self.abort(error)
        finally:
            self._is_in_callback = False

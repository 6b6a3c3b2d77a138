"""Divides the write of an outbox batch into steps, each of which has its own timeout.

A batch for a lake can have thousands of files, and a smaller batch may have just as many. So the
engine limits the time between the steps of such a write, and not the time of the whole write.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from functools import cached_property

from onceflow.environment import env
from onceflow.errors import ParticipantUnavailable


class WriteSteps:
    """Runs and measures steps. A step that times out must raise `ParticipantUnavailable` itself.

    Attributes:
        completed: The number of successful steps of all writes.
        longest_s: The duration of the longest successful step of the current write.
    """

    def __init__(self) -> None:
        self.completed = 0
        self.longest_s = 0.0
        self._lock = env.lock()

    def begin_write(self) -> None:
        self.longest_s = 0.0

    def run[T](self, step: Callable[[], T]) -> T:
        started_s = env.monotonic()
        result = step()
        with self._lock:
            self.completed += 1
            self.longest_s = max(self.longest_s, env.monotonic() - started_s)
        return result

    def run_concurrently[T](self, steps: Sequence[Callable[[], T]], threads: int) -> list[T]:
        """Return the results of repeatable steps. Once one has failed for good, no other begins."""
        waiting, results, errors = deque(enumerate(steps)), dict[int, T](), list[Exception]()

        def work() -> None:
            while not errors:
                with self._lock:
                    if not waiting:
                        return
                    index, step = waiting.popleft()
                try:
                    results[index] = run_with_retry(step)
                except Exception as error:  # noqa: BLE001 - raised by the caller
                    errors.append(error)

        def run_with_retry(step: Callable[[], T]) -> T:
            try:
                return self.run(step)
            except ParticipantUnavailable:
                if errors or not results:
                    raise
            return self.run(step)  # A single failure must not waste the finished steps.

        count = min(threads, len(steps))
        for thread in [env.start_thread(work, "onceflow-write-steps") for _ in range(count)]:
            thread.join()
        if errors:
            del errors[1:]  # Their frames would keep the batch until a garbage collection.
            raise errors.pop()
        return [results[index] for index in range(len(steps))]


class SteppedSink:
    """A mixin for an outbox sink whose write may last for as long as it completes steps."""

    @cached_property
    def write_steps(self) -> WriteSteps:
        return WriteSteps()

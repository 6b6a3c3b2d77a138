"""Lets threads that wait for Python's interpreter have it sooner, while somebody waits for them.

Only one thread at a time runs Python code. One that computes goes on for 5 ms before another gets
its turn. Beside an agent that is always busy, a thread that reads from Kafka waits so long after
each of its steps, and so does the event loop after each answer that it sends.
"""

from __future__ import annotations

import sys
from threading import Lock

from onceflow.limits import THREAD_TURN_S


class PromptThreads:
    """A context in which threads take short turns. They may overlap, also of several threads.

    Always short turns would cost a busy agent some per cent of its rate.
    """

    def __init__(self) -> None:
        """Change nothing yet."""
        self._entered = 0
        self._usual_s = 0.0
        self._lock = Lock()

    def __enter__(self) -> None:
        """Begin with short turns."""
        with self._lock:
            if not self._entered:
                self._usual_s = sys.getswitchinterval()
                sys.setswitchinterval(THREAD_TURN_S)
            self._entered += 1

    def __exit__(self, *_: object) -> None:
        """End them, if this is the last context."""
        with self._lock:
            self._entered -= 1
            if not self._entered:
                sys.setswitchinterval(self._usual_s)


prompt_threads = PromptThreads()
"""One for the process, because it has one interpreter."""

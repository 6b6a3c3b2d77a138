"""Stops a worker when its supervisor exits, for whatever reason.

Only the supervisor holds the write end of a pipe (the *lifeline*), and each worker holds the read
end. Nothing is ever written, so end of file means that the supervisor has exited. This works even
after SIGKILL, and on every POSIX system. The worker then drains as on SIGTERM, within the drain
timeout.
"""

from __future__ import annotations

import os
import signal
import threading
import time


def open_supervisor_liveness_pipe() -> tuple[int, int]:
    """Create the pipe by which workers detect that their supervisor has exited.

    Return (read end for the workers, write end for the supervisor). A child process inherits an end
    only if the end is passed to it explicitly.
    """
    return os.pipe()


def terminate_when_supervisor_exits(descriptor: int, drain_timeout_s: float) -> None:
    """Start a thread that terminates this process when the supervisor's pipe is closed.

    The thread sends SIGTERM, and SIGKILL ``drain_timeout_s`` later.
    """

    def wait_for_eof_and_terminate() -> None:
        while os.read(descriptor, 1):
            pass  # nothing is ever written; if something is, it does not mean the end
        os.kill(os.getpid(), signal.SIGTERM)
        time.sleep(drain_timeout_s)
        os.kill(os.getpid(), signal.SIGKILL)

    threading.Thread(target=wait_for_eof_and_terminate, name="lifeline", daemon=True).start()

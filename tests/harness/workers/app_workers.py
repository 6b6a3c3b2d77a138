"""Worker processes of applications under test, started as a user would and stopped as faults would.

Small applications are text that a test writes to a file. Such a module finds the broker's URL in
BROKER, an id of its own in APP, and names its topics by that. Workers have data directories of
their own and end with their parent.
"""

from __future__ import annotations

import asyncio
import os
import re
import signal
import time
from contextlib import suppress
from itertools import count
from pathlib import Path
from textwrap import dedent

from harness.kafka.topics import keep_history, produce, read_committed_records
from harness.waiting import until
from harness.workers.fork_server import ForkedProcess, script
from onceflow.errors import OnceflowError

LONG_TIMEOUTS = {
    "ONCEFLOW_SESSION_TIMEOUT_MS": "300000",
    "ONCEFLOW_RECORD_TIMEOUT_S": "450",
    "ONCEFLOW_REVOKE_TIMEOUT_S": "60",
}
"""Timeouts so long that none of them affects a test. A killed worker must be restarted under the
same name, because no other worker notices that it is gone.
"""
READ_S = 0.2
"""Pause before a topic is read again."""
LOG_NOISE = re.compile(r"Starting\.\.\.|Stopping\.\.\.|^[|+]")


class Program:
    """An application of a test: writes its module, starts workers of it, talks to its topics.

    Args:
        static: whether a worker is a static member by its name, with very long timeouts.
    """

    def __init__(self, directory, source, *, bootstrap, app_id, static=False):
        self.directory = Path(directory)
        self.bootstrap = bootstrap
        self.app_id = app_id
        self.static = static
        self.workers = []
        (self.directory / "program.py").write_text(dedent(source))

    def start(self, name, *, scheme="onceflow", **environ):
        """Start a worker; ``name`` is also the name of its data directory."""
        if self.static:
            environ = {**LONG_TIMEOUTS, "ONCEFLOW_WORKER_ID": name, **environ}
        environ = {"BROKER": f"{scheme}://{self.bootstrap}", "APP": self.app_id, **environ}
        return self._started(Worker, name, environ)

    def run(self, name, **environ):
        """Start a bounded run: `worker --until-end`. Its data directory is the application's."""
        environ = (
            {**LONG_TIMEOUTS, "ONCEFLOW_WORKER_ID": name, **environ} if self.static else environ
        )
        environ = {"BROKER": f"onceflow://{self.bootstrap}", "APP": self.app_id, **environ}
        return self._started(BoundedRun, name, environ)

    def command(self, *words, **environ):
        """Run ``onceflow WORDS MODULE:APP``, assert that it succeeds, and return its output."""
        environ = {"BROKER": f"onceflow://{self.bootstrap}", "WORDS": " ".join(words), **environ}
        command = self._started(Command, "command", environ)
        assert command.wait() == 0, command.tail()
        return command.log()

    def _started(self, kind, name, environ):
        worker = kind(name, self.directory, environ, program="program", place=self.directory)
        self.workers.append(worker)
        return worker

    def stop_all(self):
        """Kill all workers that are still running."""
        for worker in self.workers:
            worker.kill()

    def send(self, topic, rows):
        """Produce rows of (key, value, partition, timestamp in ms or None); bytes or None.

        A topic that gets timestamps keeps its records, however old these are.
        """
        rows = list(rows)
        if any(at_ms is not None for *_, at_ms in rows):
            keep_history(self.bootstrap, topic)
        names = "key", "value", "partition", "timestamp"
        records = (zip(names, row, strict=True) for row in rows)
        produce(
            self.bootstrap,
            topic,
            ({name: given for name, given in record if given is not None} for record in records),
        )

    def read(self, topic, partitions=1):
        """All records of a topic as (partition, key, value), in order of partition and offset."""
        found = read_committed_records(self.bootstrap, topic, partitions)
        return [(record.number, record.key, record.value) for record in found]

    def wait_values(self, topic, wanted, partitions=1):
        """Wait until a topic has at least ``wanted`` records, and return them."""
        rows = []

        def are_there():
            nonlocal rows
            # Check this first, so that the last worker's final output still counts.
            has_ended = self.workers and not any(worker.running for worker in self.workers)
            # The topic may not be there yet, and a transaction may hold readers back.
            with suppress(OnceflowError):
                rows = self.read(topic, partitions)
            if len(rows) < wanted:
                assert not has_ended, "no worker runs"
                time.sleep(READ_S)
            return len(rows) >= wanted

        until(are_there, lambda: f"{topic} has {len(rows)} of {wanted} rows\n{self.tails()}")
        return rows

    def tails(self):
        """Return the end of each worker's log."""
        return "\n".join(f"--- {worker.name}\n{worker.tail()}" for worker in self.workers)


class Worker:
    """One process of ``faust -A program worker``. A restart creates a new instance.

    Args:
        name: also the name of its data directory, unless DATADIR in ``environ`` names another one.
        directory: where data directories, logs and process ids are.
        program: the module of its application, or the script that runs it.
        place: the directory in which it is started.
    """

    def __init__(self, name, directory, environ, *, program, place):
        self.name = name
        self.directory = Path(environ.get("DATADIR", directory / name))
        self.log_path = next(
            path for n in count(1) if not (path := directory / f"{name}-{n}.log").exists()
        )
        self.log_path.touch()
        self._process = ForkedProcess(
            self.command(program, environ),
            # Faust takes --datadir from the command line when it is imported, which it was before.
            env={**os.environ, **environ, "APP_DATADIR": str(self.directory)},
            cwd=place,
            log=self.log_path,
            pid_file=self.log_path.with_suffix(".pid"),
        )

    def command(self, program, environ):
        """Return the command line."""
        started = [program] if program.endswith(".py") else [script("faust"), "-A", program]
        # Not -D: Faust takes the short form only after it has read the default.
        options = ["--datadir", str(self.directory), "worker", "-l", "info"]
        # Faust's web server takes a fixed port, unless a test gives it one.
        web = ["--web-port", environ["WEB_PORT"]] if "WEB_PORT" in environ else ["--without-web"]
        return [*started, *options, *web]

    @property
    def running(self):
        return self._process.is_running

    @property
    def pid(self):
        return self._process.pid

    def kill(self):
        """SIGKILL, and wait for its end."""
        self._process.send_signal(signal.SIGKILL)
        self.wait()

    def freeze(self):
        """SIGSTOP."""
        self._process.send_signal(signal.SIGSTOP)

    def thaw(self):
        """SIGCONT."""
        self._process.send_signal(signal.SIGCONT)

    def terminate(self):
        """SIGTERM, without waiting."""
        self._process.send_signal(signal.SIGTERM)

    def stop(self):
        """Send SIGTERM, wait for the exit, and return the exit code."""
        self.terminate()
        return self.wait()

    def wait(self):
        """Wait for the exit; return the exit code or the signal number."""
        return self._process.wait(self.tail)

    def wait_killed(self):
        """Wait until the process died by SIGKILL, as at its crash point."""
        code = self.wait()
        assert code == signal.SIGKILL, f"{self.name} ended with {code}:\n{self.tail()}"

    def wait_log(self, pattern):
        """Wait until the log has a pattern."""

        def is_there():
            has_ended = not self.running
            found = re.search(pattern, self.log())
            assert found or not has_ended, f"{self.name} ended without {pattern!r}:\n{self.tail()}"
            return found

        until(is_there, self.tail)

    def wait_frozen(self):
        """Wait until the process is stopped, for example by a SIGSTOP that it sent to itself."""
        stat = Path(f"/proc/{self.pid}/stat")
        until(lambda: stat.read_text().rpartition(")")[2].split()[0] == "T", self.tail)

    def wait_ready(self):
        """Wait until the worker logs that it is ready."""
        self.wait_log(r"Worker\]: Ready|Worker ready")

    def incarnation(self):
        """Its current name in commit markers; "" until it has logged something."""
        log = self.log()
        replacements = [line for line in log.splitlines() if "incarnation_replaced" in line]
        latest = replacements[-1] if replacements else log
        found = re.search(r"""incarnation['"]: ?['"]([A-Za-z0-9_-]+)""", latest)
        return found[1] if found else ""

    def log(self):
        return self.log_path.read_text(errors="replace")

    def tail(self, lines=30):
        """Return the last lines of the log, without banners and progress messages."""
        told = [line[:500] for line in self.log().splitlines() if not LOG_NOISE.search(line)]
        return "\n".join(told[-lines:])


class BoundedRun(Worker):
    """One command ``onceflow worker program:app --until-end``; OPTIONS adds further options."""

    def command(self, program, environ):
        """Return the command line."""
        options = environ.get("OPTIONS", "").split()
        return [script("onceflow"), "worker", f"{program}:app", "--until-end", *options]


class Command(Worker):
    """One command; the first of its WORDS is its name, or the first two for ``upgrade``."""

    def command(self, program, environ):
        """Return the command line."""
        words = environ["WORDS"].split()
        words.insert(2 if words[0] == "upgrade" else 1, f"{program}:app")
        return [script("onceflow"), *words]


async def on_thread(call, *args, **options):
    """Run a blocking call of a `Program` without stopping the loop."""
    return await asyncio.to_thread(call, *args, **options)

"""Continues the programs in ``tests/integration/kept`` from the archive of their release."""

from __future__ import annotations

import json
import os
import shutil
from collections import Counter
from contextlib import contextmanager

from harness.kafka.topics import produce, read_committed_records
from harness.releases.stored_data import ARCHIVES, archived_kafka, unpack
from harness.waiting import until
from harness.workers.app_workers import Worker
from harness.workers.fork_server import script


class CommandLine(Worker):
    """One ``onceflow`` command, whose arguments are in WORDS."""

    def command(self, program, environ):
        return [script("onceflow"), *environ["WORDS"].split()]


class Archive:
    """The unpacked archive with its running broker."""

    def __init__(self, release, directory, bootstrap):
        self.programs = ARCHIVES / release
        self.directory = directory
        self.bootstrap = bootstrap
        self.processes = []

    def start(self, words, data="store", **environ):
        """Start a command whose application has the folder ``data`` as its data directory."""
        paths = str(self.programs), os.environ.get("PYTHONPATH")
        environ |= {
            "PYTHONPATH": os.pathsep.join(filter(None, paths)),
            "WORDS": words,
            "BROKER": f"onceflow://{self.bootstrap}",
            "PLACE": str(self.directory),
            "DATA": str(self.directory / data),
            "ONCEFLOW_HTTP": "off",
            "APP_WEB_ENABLED": "false",
        }
        # Sinks can have stored paths that are relative to the archive.
        self.processes.append(
            CommandLine(data, self.directory, environ, program="", place=self.directory)
        )
        return self.processes[-1]

    def run(self, words, codes=(0,), **environ):
        """Run a command to its end and return its output."""
        process = self.start(words, **environ)
        assert process.wait() in codes, process.tail()
        return process.log()

    def document(self, words, **options):
        """The JSON output of a command."""
        output = "\n" + self.run(f"{words} -o json", **options)
        return json.JSONDecoder().raw_decode(output, output.index("\n{") + 1)[0]

    def entries(self, words, **environ):
        rows = self.document(f"state scan {words}", **environ)["rows"]
        return {row["key"]: row["value"] for row in rows}

    def send(self, topic, rows):
        """Send rows of key, value and timestamp in seconds; with 0, the producer sets the time."""
        records = (
            {"key": key, "value": json.dumps(value), "timestamp": at_s * 1000}
            for key, value, at_s in rows
        )
        produce(self.bootstrap, topic, records)

    def values(self, topic, partitions=2):
        return [
            json.loads(each.value)
            for each in read_committed_records(self.bootstrap, topic, partitions)
        ]

    def record_keys(self, topic):
        return [each.key.decode() for each in read_committed_records(self.bootstrap, topic, 2)]

    def wait_for(self, topic, count, workers):
        def has_all():
            for worker in workers:
                assert worker.running, worker.tail()
            return len(self.values(topic)) >= count

        until(has_all, workers[-1].tail)


@contextmanager
def open_archive(release, directory, state_source):
    """Start the archive's broker. ``state_source`` is "stores", or "changelogs" to delete them."""
    unpack(release, directory)
    if state_source == "changelogs":
        folders = [each for name in ("store", "keep-*", "data/*") for each in directory.glob(name)]
        assert folders, f"the archive of {release} has no data directories"
        for folder in folders:
            shutil.rmtree(folder)
    with archived_kafka(directory) as kafka:
        opened = Archive(release, directory, kafka.bootstrap)
        yield opened
        for process in opened.processes:
            process.kill()


def counted(rows):
    return Counter(map(repr, rows))

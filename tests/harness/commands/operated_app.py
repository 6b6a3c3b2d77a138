"""Runs operator commands in this process against an application that a test writes to a file.

Workers may run the same application.
"""

from __future__ import annotations

import itertools
import json
import sys
from contextlib import contextmanager
from textwrap import dedent

import pytest
from confluent_kafka import KafkaException, Producer
from confluent_kafka.admin import AdminClient, NewPartitions, NewTopic

from harness.commands.command_line import run_command
from harness.waiting import until
from harness.workers.app_workers import Program
from onceflow.supervisor.embedded_coordinator import (
    build_coordinator_directory_args,
    find_running_coordinator,
    run_embedded_coordinator,
)

FAR_S = 600.0
"""A timeout so long that no test reaches it."""

_numbers = itertools.count()


@contextmanager
def running_coordinator(datadir):
    """Run a single-node coordinator, as a worker would have, so that no command starts one."""
    directory = datadir / "coordinator"
    with run_embedded_coordinator(build_coordinator_directory_args(directory)):
        until(lambda: find_running_coordinator(directory) is not None)
        yield


class OperatedApp:
    """An application against which commands are run.

    ``source`` is the source code of its module, which finds its id in APP, its broker in BROKER and
    its data directory in DATADIR.
    """

    def __init__(self, folder, kafka, app_id, source):
        self.app_id = app_id
        self.bootstrap = kafka.bootstrap
        self.datadir = folder / "data"
        self.module = f"operated_{next(_numbers)}"
        self.admin = AdminClient({"bootstrap.servers": kafka.bootstrap, "log_level": 0})
        names = {
            "APP": repr(app_id),
            "BROKER": repr("onceflow://" + kafka.bootstrap),
            "DATADIR": repr(str(self.datadir)),
        }
        head = "".join(f"{name} = {value}\n" for name, value in names.items())
        (folder / f"{self.module}.py").write_text(head + dedent(source))

    def topic(self, name, partitions=1, **config):
        made = self.admin.create_topics([NewTopic(name, partitions, 1, config=config)])
        made[name].result(FAR_S)
        return name

    def delete(self, topic):
        self.admin.delete_topics([topic])[topic].result()

    def make_again(self, topic, partitions):
        self.delete(topic)

        def is_made():
            try:
                self.topic(topic, partitions)
            except KafkaException:  # it is still being deleted
                return False
            return True

        until(is_made)

    def add_partitions(self, topic, count):
        self.admin.create_partitions([NewPartitions(topic, count)])[topic].result()

    def send(self, topic, records, transactional_id=None):
        """Produce (key, value, partition, headers or None); in one transaction if it has an id."""
        settings = {
            "bootstrap.servers": self.bootstrap,
            "enable.idempotence": True,
            "max.in.flight": 1,
            # It outlives the broker in a test that fails.
            "log_level": 0,
        }
        if transactional_id is not None:
            settings["transactional.id"] = transactional_id
            settings["transaction.timeout.ms"] = 600_000
        producer = Producer(settings)
        if transactional_id is not None:
            producer.init_transactions(FAR_S)
            producer.begin_transaction()
        for key, value, number, headers in records:
            producer.produce(topic, value, key, number, headers=headers or [])
        assert producer.flush(FAR_S) == 0
        return producer

    def run(self, *words):
        """Run a command; return exit code, stdout and stderr. The word APP names the app."""
        # A process runs one command, and an application's clients are not opened again.
        self.forget()
        return run_command(*(f"{self.module}:app" if word == "APP" else word for word in words))

    def build_document(self, *words, code=0):
        """Run a command with ``-o json`` and return the parsed output."""
        found, out, err = self.run(*words, "-o", "json")
        assert found == code, err
        return json.loads(out)

    def forget(self):
        sys.modules.pop(self.module, None)


class AppWithWorkers(OperatedApp):
    """An `OperatedApp` that can also run workers. ``body`` is the code after
    ``app = onceflow.App(…)``.
    """

    def __init__(self, folder, kafka, app_id, body, partitions):
        head = "import os, onceflow\napp = onceflow.App({}, broker={}, {}topic_partitions={})\n"
        seen = head.format("APP", "BROKER", "datadir=DATADIR, ", partitions)
        run = head.format('os.environ["APP"]', 'os.environ["BROKER"]', "", partitions)
        super().__init__(folder, kafka, app_id, seen + dedent(body))
        place = folder / app_id
        place.mkdir()
        run += dedent(body)
        self.program = Program(place, run, bootstrap=kafka.bootstrap, app_id=app_id)


@contextmanager
def apps_in_folder(folder):
    """Let commands import applications from a folder; yield a list of applications to clean up."""
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(str(folder))
        patch.chdir(folder)
        made = []
        yield made
        for each in made:
            each.program.stop_all()
            each.forget()


TOTALS = """
    source = app.topic(app.conf.id + "-in", key_type=str, value_type=int)
    out = app.topic(app.conf.id + "-out", value_serializer="json", partitions=1)
    totals = app.Table("totals", default=int)
    tags = app.SetTable("tags")
    counts = app.Table("counts", default=int).tumbling(10, expires=1e9)

    @app.agent(source)
    async def add(stream):
        async for key, value in stream.items():
            totals[key] += value
            tags[key].add(value)
            counts[key] += 1
            await out.send(value=[key, totals[key], sorted(tags[key]), counts[key].current()])
"""
"""A program whose every output shows the state of a plain, a set and a windowed table."""

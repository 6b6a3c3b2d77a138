"""The module that real workers import. `real.py` sets its environment variables."""

import os
from pathlib import Path

import onceflow
from acceptance.applications import APPLICATIONS
from acceptance.model import APP_ID
from acceptance.service import Service
from onceflow.sinks import PostgreSQL


def note_call(ticket):
    with Path("calls").open("a") as file:
        print(ticket, file=file)


application = APPLICATIONS[os.environ["APPLICATION"]]
dependencies = {
    "database": PostgreSQL(os.environ["DSN"], table="devices", key=["key"]),
    "service": Service(note_call, Path("service-down").exists),
}
app = onceflow.App(APP_ID, topic_partitions=int(os.environ["PARTITIONS"]), web_enabled=False)
application.declare(app, dependencies.get(application.DEPENDENCY))

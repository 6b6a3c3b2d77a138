"""The outboxes of a Kafka sink, of an Iceberg table that its sink creates, and of change events."""

import os
from dataclasses import dataclass

import onceflow
from onceflow.debezium import read_change
from onceflow.sinks import Iceberg, Kafka, KafkaRecord, SQLite


@dataclass
class Payment:
    n: int
    user: str


app = onceflow.App(
    "keep-exports",
    broker=os.environ["BROKER"],
    datadir=os.environ["DATA"],
    topic_partitions=2,
    outbox_retention="9999d",
)
payments = app.topic("payments", key_type=str, value_serializer="json")
target = os.environ.get("TARGET", os.environ["BROKER"].removeprefix("onceflow://"))
copies = Kafka(target, topic="copies", key_type=str, value_serializer="json")
catalog = {"uri": "sqlite:///catalog.db", "warehouse": "lake"}
lake = Iceberg("keep.payments", catalog=catalog, create_table=Payment, commit_interval=3600)
columns = {"id": "INTEGER", "profile": "TEXT", "notes": "TEXT"}
replica = SQLite("replica.db", table="customers", key=["id"], create_table=columns, name="db")


@app.agent(payments, name="copy", sink=[copies])
async def copy(stream):
    async for user, n in stream.items():
        yield KafkaRecord(n, key=user, headers={"region": "eu"})


@app.agent(payments, name="archive", sink=[lake])
async def archive(stream):
    async for user, n in stream.items():
        yield Payment(n, user)


@app.agent(app.topic("changes", key_serializer="json"), name="replicate", sink=[replica])
async def replicate(stream):
    async for event in stream.events():
        yield read_change(event).to_upsert()

"""The metadata records about workers and their tables in the offset backup topic."""

from __future__ import annotations

from onceflow.decisions.commit.offset_metadata_codec import (
    OffsetBackupRecord,
)
from onceflow.decisions.recreated_topic_detection import RecordedTopicIdentity
from onceflow.engine.clients.offset_backup import (
    QueryRoutingDirectory,
    WorkerEndpoint,
)
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.store import NO_METADATA
from onceflow.engine.metadata.values import WorkerRecord
from onceflow.ids import Partition

ORDERS = Partition("orders", 0)
POSITION = kinds.POSITION.encode(ORDERS, OffsetBackupRecord("id", 7, "", is_last=True))


def kept(*records):
    """What a worker has read of the topic."""
    return NO_METADATA.with_records(records)


def test_the_last_start_of_a_worker_is_found_by_its_incarnation():
    first = WorkerEndpoint("w-1", "one", "https://a:1", "http://a:2")
    again, other = (
        first._replace(incarnation="two"),
        WorkerEndpoint("w-2", "three", "", "", ("log",)),
    )
    notes = [
        kinds.WORKER.encode(each.name, WorkerRecord(*each[1:])) for each in (first, other, again)
    ]
    found = QueryRoutingDirectory.from_metadata(
        kept(POSITION, *notes, kinds.SCATTERED_TABLE.encode("total", value=True))
    )
    assert found.workers == {"two": again, "three": other}
    assert found.scattered == {"total"}


def test_a_topic_is_known_until_its_metadata_record_is_deleted():
    orders, log = RecordedTopicIdentity("id-1", 2), RecordedTopicIdentity("id-2", 4)
    notes = [kinds.TOPIC.encode("orders", orders), kinds.TOPIC.encode("log", log), POSITION]
    assert kept(*notes).scan(kinds.TOPIC) == {"orders": orders, "log": log}
    assert kept(*notes, kinds.TOPIC.encode("log", None)).scan(kinds.TOPIC) == {"orders": orders}

"""The metadata records about workers and their tables in the offset backup topic."""

from __future__ import annotations

from onceflow.decisions.commit.offset_metadata_codec import (
    OffsetBackupRecord,
    restore_offsets_from_backup,
)
from onceflow.decisions.recreated_topic_detection import RecordedTopicIdentity
from onceflow.engine.clients.offset_backup import (
    QueryRoutingDirectory,
    WorkerEndpoint,
    apply_backup_records,
    encode_backup_record,
    encode_not_key_partitioned_record,
    encode_topic_record,
    encode_topic_tombstone,
    encode_worker_record,
    find_known_topics,
)
from onceflow.ids import Partition
from onceflow.kafka.records import RecordRun

ORDERS = Partition("orders", 0)
POSITION = encode_backup_record(ORDERS, OffsetBackupRecord("id", 7, "", is_last=True))


def kept(*records):
    """What a worker has read of the topic."""
    keys, values = ([record[part] for record in records] for part in (0, 1))
    found = {}
    apply_backup_records(
        found, RecordRun(Partition("p", 0), range(len(keys)), keys, values, [], None, 0, 0)
    )
    return found


def test_the_last_start_of_a_worker_is_found_by_its_incarnation():
    first = WorkerEndpoint("w-1", "one", "https://a:1", "http://a:2")
    again, other = (
        first._replace(incarnation="two"),
        WorkerEndpoint("w-2", "three", "", "", ("log",)),
    )
    notes = [encode_worker_record(each) for each in (first, other, again)]
    found = QueryRoutingDirectory.from_metadata(
        kept(POSITION, *notes, encode_not_key_partitioned_record("total"))
    )
    assert found.workers == {"two": again, "three": other}
    assert found.scattered == {"total"}


def test_earlier_versions_skip_metadata_records():
    place = WorkerEndpoint("w-1", "id", "https://a:1", "")
    topic = encode_topic_record("orders", RecordedTopicIdentity("id", 2))
    found = kept(
        encode_worker_record(place), POSITION, encode_not_key_partitioned_record("orders"), topic
    )
    assert restore_offsets_from_backup(found, {"orders": "id"}).keys() == {ORDERS}


def test_a_topic_is_known_until_its_metadata_record_is_deleted():
    orders, log = RecordedTopicIdentity("id-1", 2), RecordedTopicIdentity("id-2", 4)
    notes = [encode_topic_record("orders", orders), encode_topic_record("log", log), POSITION]
    assert find_known_topics(kept(*notes)) == {"orders": orders, "log": log}
    assert find_known_topics(kept(*notes, encode_topic_tombstone("log"))) == {"orders": orders}

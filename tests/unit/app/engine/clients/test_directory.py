"""What workers note about themselves and their tables, in the topic of positions."""

from __future__ import annotations

from onceflow.decisions.commit.marker import KeptPosition, recall
from onceflow.decisions.topic_identity import KnownTopic
from onceflow.engine.clients.offset_backup import (
    Directory,
    WorkerPlace,
    fold_positions,
    known_topics,
    no_note_of_topic,
    note_of_table,
    note_of_topic,
    note_of_worker,
    record_of,
)
from onceflow.ids import Partition
from onceflow.kafka.records import Run

ORDERS = Partition("orders", 0)
POSITION = record_of(ORDERS, KeptPosition("id", 7, "", is_last=True))


def kept(*records):
    """What a worker has read of the topic."""
    keys, values = ([record[part] for record in records] for part in (0, 1))
    found = {}
    fold_positions(found, Run(Partition("p", 0), range(len(keys)), keys, values, [], None, 0, 0))
    return found


def test_the_last_start_of_a_worker_is_found_by_its_incarnation():
    first = WorkerPlace("w-1", "one", "https://a:1", "http://a:2")
    again, other = first._replace(incarnation="two"), WorkerPlace("w-2", "three", "", "", ("log",))
    notes = [note_of_worker(each) for each in (first, other, again)]
    found = Directory.of(kept(POSITION, *notes, note_of_table("total")))
    assert found.workers == {"two": again, "three": other}
    assert found.scattered == {"total"}


def test_earlier_versions_pass_over_notes():
    place = WorkerPlace("w-1", "id", "https://a:1", "")
    topic = note_of_topic("orders", KnownTopic("id", 2))
    found = kept(note_of_worker(place), POSITION, note_of_table("orders"), topic)
    assert recall(found, {"orders": "id"}).keys() == {ORDERS}


def test_a_topic_is_known_until_its_note_is_taken_back():
    orders, log = KnownTopic("id-1", 2), KnownTopic("id-2", 4)
    notes = [note_of_topic("orders", orders), note_of_topic("log", log), POSITION]
    assert known_topics(kept(*notes)) == {"orders": orders, "log": log}
    assert known_topics(kept(*notes, no_note_of_topic("log"))) == {"orders": orders}

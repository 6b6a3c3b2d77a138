"""Nothing is committed to an own topic from which Kafka would delete it."""

from onceflow.simulation.runner import run_in_subprocesses

KEPT, REFUSED = "delete -1 -1", "exit 2"
EXPECTED = {
    "dead-letter expiring allowed": KEPT,
    "dead-letter compacted allowed": KEPT,
    "dead-letter expiring running": KEPT,
    "dead-letter expiring denied": REFUSED,
    "dead-letter expiring declared": "delete 604800000 -1",
    "late bounded allowed": KEPT,
    "late compacted denied": REFUSED,
    "late expiring declared": "delete 604800000 -1",
    "outbox expiring allowed": KEPT,
    "outbox bounded denied": REFUSED,
    "outbox compacted allowed": REFUSED,
    "repartition expiring allowed": KEPT,
    "repartition expiring denied": REFUSED,
}


def test_workers_correct_the_retention_of_their_topics_or_refuse_to_run():
    assert dict(run_in_subprocesses("simulation.topic_settings:play", EXPECTED)) == EXPECTED


def test_a_large_record_is_committed_only_with_its_whole_dead_letter():
    expected = {
        "999000 fixed": "kept",
        "999900 fixed": "kept",
        "1048300 new": "kept",
        "3000000 new": "kept",
        "3000000 alterable": "kept",
        "3000000 fixed": REFUSED,
    }
    assert dict(run_in_subprocesses("simulation.large_dead_letters:play", expected)) == expected

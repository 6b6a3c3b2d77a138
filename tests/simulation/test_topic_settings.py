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
    "changelog expiring allowed": "compact 604800000 -1",
    "changelog faust running": "compact 3600000 -1",
    "changelog faust denied": REFUSED,
    "set-changelog bounded allowed": KEPT,
    "set-changelog expiring denied": REFUSED,
    "set-changelog compacted allowed": REFUSED,
    "backup expiring allowed": "compact 604800000 -1",
    "backup faust running": "compact 3600000 -1",
    "truncated": "exit 4",
    "receipts allowed": "compact",
    "receipts denied": "exit 2",
    # Errors that pass are no refusal.
    "dead-letter expiring allowed UNKNOWN_TOPIC_OR_PART": KEPT,
    "dead-letter expiring running TOPIC_AUTHORIZATION_FAILED": KEPT,
    "outbox expiring running INVALID_REQUEST": KEPT,
    "outbox expiring allowed POLICY_VIOLATION": REFUSED,
    # These requests are denied for the late topic.
    "dead-letter expiring running describe_topics": KEPT,
    "dead-letter expiring running describe_configs": KEPT,
}


def test_workers_correct_the_retention_of_their_topics_or_refuse_to_run():
    assert dict(run_in_subprocesses("simulation.topic_settings:play", EXPECTED)) == EXPECTED


def test_a_large_record_is_committed_only_with_its_whole_dead_letter():
    expected = {
        "record 999000 fixed": "kept",
        "record 999900 fixed": "kept",
        "record 1048200 new": "kept",
        "record 3000000 new": "kept",
        "record 3000000 alterable": "kept",
        "record 3000000 fixed": "waited",
        "record 3000000 fixed retry": "waited",
        "record 3000000 hidden": "waited",
        "backfill": "waited",
        "raised_by_another": "kept",
        "row 999600 fixed": "kept",
        "row 999600 small": "waited",
    }
    assert dict(run_in_subprocesses("simulation.large_dead_letters:play", expected)) == expected

"""The stored format of each kind of metadata, and what commands do with its records.

``stored_records.tsv`` has one record of each kind in each release's archive, and the bytes of
each example. Add a line for a new kind, and never change one.
"""

import json
from dataclasses import replace
from pathlib import Path

import pytest

from onceflow.decisions.changelog_loss import ChangelogRepair
from onceflow.decisions.commit.offset_metadata_codec import OffsetBackupRecord
from onceflow.decisions.dataflow import Access, Edge, EdgeOrigin, WatermarkLink
from onceflow.decisions.event_time.id_retention import IdRetention
from onceflow.decisions.event_time.watermark_holds import CloseDelay
from onceflow.decisions.outbox_progress import MarkerRange
from onceflow.decisions.recreated_topic_detection import RecordedTopicIdentity
from onceflow.decisions.topic_patterns import ReadProgress
from onceflow.decisions.upgrade.cutover import (
    UpgradeRole,
    UpgradeStage,
    WindowClosingProgress,
    Windows,
)
from onceflow.decisions.upgrade.table_manifest import (
    Manifest,
    ShadowPlan,
    ShadowTablePlan,
    StoredEdge,
    TableDefinition,
    TableRecord,
    TableTreatment,
    TableUsage,
)
from onceflow.engine.metadata import fates, kinds, values
from onceflow.engine.metadata.records import Fate, Kind
from onceflow.engine.metadata.renaming import Renaming
from onceflow.engine.metadata.store import NO_METADATA, MetadataStore
from onceflow.engine.metadata.stored_facts import find_history
from onceflow.ids import Partition

LINES = [
    each.split("\t")
    for each in Path(__file__).with_name("stored_records.tsv").read_text().splitlines()
]
STORED = {(origin, name): (key.encode(), value.encode()) for origin, name, key, value in LINES}
KINDS = {name: each for name, each in vars(kinds).items() if isinstance(each, Kind)}
EVERYTHING = NO_METADATA.with_records(STORED.values())
WITH_LATER_FIELDS = {("0.2.0", name) for name in ("MANIFEST", "STANDBY_PLAN", "COPY_POSITION")}
WITH_LATER_FIELDS |= {(release, "MANIFEST") for release in ("0.3.0", "0.4.0", "0.5.0")}
WITH_LATER_FIELDS |= {("0.6.0", name) for name in ("MANIFEST", "STORED_TABLES", "STANDBY_PLAN")}
WITH_LATER_FIELDS |= {("0.3.0", "STANDBY_PLAN")}

P = Partition("sources", 3)  # With this name, one kind's key nearly has another one's prefix.
TOPIC = RecordedTopicIdentity("id", 4)
EDGE = StoredEdge(Edge("agent:x", Access.SENDS, "a"), EdgeOrigin.OBSERVED, 5)
CLOSED = {"t": WindowClosingProgress(Windows(1, 2), 4, {0: 5})}
EXAMPLES = {
    "POSITION": (P, OffsetBackupRecord("id", 7, "m", True, (), 0, 2, 3)),
    "TOPIC": ("a", TOPIC),
    "FIRST_TOPIC_ID": ("a", "id"),
    "FIRST_READ_ID": ("a", ""),
    "KEY_RANGES": (P, values.KeyRanges("id", (0, 7))),
    "KEY_PROGRESS": (P, ("id", 9)),
    "KEY_SCOPE": ("shop.bill", values.KeyScope("shop", "shop.bill", ("a",), ("shop.charge",))),
    "KEY_MEMBER": ("pay-0", "pay-0-1f"),
    "CALLBACK_NAMES": (None, {"b-t-changelog": "a-t-changelog"}),
    "GROWTH": (("a", 2), TOPIC),
    "PATTERNS": (None, [("a.*", 32)]),
    "PATTERN_TOPIC": ("a", values.PatternTopic("id", 5)),
    "PATTERN_PROGRESS": ("a id i", ReadProgress("a", "id", 2, ((1, 5, 7),))),
    "REJECTED_START": (None, values.StartRejection(8, {"b": 1, "a": 2}, {"c": 3})),
    "RELEASED_TOPIC": (("a", TOPIC), True),
    "WORKER": ("w 1", values.WorkerRecord("i", "", "http://w", ("log",))),
    "EXITS": ("w 1", ["i", "j"]),
    "PAUSED_AGENT": ("a", "ann"),
    "KEY_FORMAT": (None, values.KeyFormatRecord(is_quoted=True, is_inherited=False)),
    "RELEASE": (None, values.StoredRelease("0.2.0", is_assumption=True)),
    "ENCODING": (None, values.EncodingRecord(has_unconverted_entries=True)),
    "QUOTED_TOPIC": ("a", True),
    "AGENT_BEHAVIOR": ("key_order_ignored shop.book", True),
    "STORED_TABLES": (None, Manifest({"t": TableDefinition("c", 2)})),
    "TABLE_RECORD": ("c", TableRecord("t", TableDefinition("c", 2), TableUsage(("a",)), 5)),
    "SCATTERED_TABLE": ("my table", True),
    "PARTITION_ACCESS": ((values.PartitionAccess("a", Access.USES, "t"), "agent:x"), True),
    "FIRST_OFFSET": (P, 7),
    "CORRECTION": (("my table", b"\xff"), values.StateCorrection(b"\xff", 5, 1)),
    "CHANGELOG_REPAIR": (P, ChangelogRepair("id", 5, 6)),
    "EDGE": (EDGE.key, EDGE),
    "HORIZON": ((WatermarkLink("my table", "a"), 3), 5),
    "CLOSE_DELAY": (("t", 1), CloseDelay(2, 1, 500, 9)),
    "ID_RETENTION": (("my table", 1), IdRetention(9, 2, 500)),
    "ID_FIELD_ORDERS": ("my table", [["b", "a"]]),
    "CLOSE_TIME": (("my table", b"4 1"), (10_000, 60_000, [60_000])),
    "BACKFILL_FAILURE": (("my table", b"1 changes"), ("0a", 7)),
    "SIGHTINGS": (("a sink rows", 1), values.PublishedSightings("i", "ab", 5, bytes(16))),
    "OTHER_KEYS": ("t", 1),
    "CLOSED_ON_REQUEST": ("t", 1),
    "RESUMED_EMPTY": (P, 5),
    "INITIAL_LOAD": (P, 0),
    "LOAD_SOURCES": (P, [(1, 2)]),
    "FIRST_VALUES": (P, [0, 8]),
    "SINK_BASELINE": (values.SinkKey("db", is_outbox=False), values.SinkBaseline()),
    "OUTBOX_DEAD_LETTERS": ((P, 2), values.DeadLetterBitmap("id", 26)),
    "DIRECT_ROWS": (P, "abc"),
    "OUTBOX_MARKERS": (P, MarkerRange("id", 6, 9)),
    "OUTBOX_REMOVAL": (P, "id"),
    "ROLE": (None, UpgradeRole(UpgradeStage.DRAINING, "v2", 3)),
    "VERSION_INFO": (None, values.AppVersionInfo("v1", frozenset("ba"), {"new": "old"})),
    "UPGRADE_REPORT": ("w", values.WorkerUpgradeReport("i", 3, True, ("a",), CLOSED)),
    "STANDBY_RESETS": (None, 1),
    "KEPT_PENDING": (P, [(5, 2)]),
    "IDLE_NOTICE": (P, values.IdleNotice("abc", 5)),
    "KEY_RULE": (("my table", b"\xff"), ("partitioner", ["murmur2"])),
    "RIGHT_KEYS": (("my table", b"1 a"), True),
    "HOLD": (None, values.Hold(start_ms=5, length_ms=2)),
    "OBSOLETE_DEAD_LETTERS": (values.DeadLetterRange("v1", "q-1", 2, 5, 9), True),
}


def written_by(origin):
    return NO_METADATA.with_records(at for (each, _), at in STORED.items() if each == origin)


def list_kinds(metadata):
    return {name for name, kind in KINDS.items() if metadata.scan(kind)}


def restore(source, target=NO_METADATA, **renaming):
    saved = fates.select_saved_records(source)
    return target.with_records(fates.build_restore_records(saved, target, Renaming(**renaming)))


def includes(new, old):
    if isinstance(old, dict):
        return all(includes(new[name], each) for name, each in old.items())
    return new == old


def test_every_kind_has_a_stored_record():
    assert list_kinds(EVERYTHING) == KINDS.keys()


@pytest.mark.parametrize(("origin", "name"), STORED)
def test_a_stored_record_has_one_kind_which_writes_the_same_bytes(origin, name):
    stored, kind = STORED[origin, name], KINDS[name]
    metadata = NO_METADATA.with_records([stored])
    assert list_kinds(metadata) == {name}
    [(key, value)] = metadata.scan(kind).items()
    assert not metadata.with_records([kind.encode(key, None)])
    if (origin, name) in WITH_LATER_FIELDS:
        both = kind.encode(key, value), stored
        assert includes(*[json.loads(json.loads(each)["marker"]) for _, each in both])
    elif (origin, name) == ("0.2.0", "RETIRED_DEAD_LETTERS"):  # Its arrays have a later item.
        assert kind.encode(key, value) == (stored[0], stored[1].replace(b"true]]", b"true,0]]"))
    else:
        assert kind.encode(key, value) == stored


@pytest.mark.parametrize("name", EXAMPLES)
def test_a_stored_record_keeps_its_meaning(name):
    key, value = EXAMPLES[name]
    assert KINDS[name].encode(key, value) == STORED["example", name]
    assert written_by("example").get(KINDS[name], key) == value


@pytest.mark.parametrize(
    ("command", "fate"),
    [
        ("reset", Fate.COPIED),
        ("rescale", Fate.DELETED_WITH_TABLES),
        ("cutover", Fate.DELETED),
        ("restore", Fate.MERGED_AT_FINISH),
        ("restore", Fate.DELETED_WITH_STANDBY),
    ],
)
def test_a_fate_that_its_command_would_ignore_is_rejected(command, fate):
    with pytest.raises(ValueError, match=f"a {command} does not implement {fate.name}"):
        replace(kinds.WORKER, **{command: fate})


@pytest.mark.parametrize(
    ("at_reset", "at_restore"),
    [
        (Fate.DELETED, Fate.KEPT),
        (Fate.DELETED_WITH_TABLES, Fate.MERGED),
    ],
)
def test_a_restore_cannot_contradict_the_reset_that_it_includes(at_reset, at_restore):
    with pytest.raises(ValueError, match="a restore includes a reset"):
        replace(kinds.WORKER, reset=at_reset, restore=at_restore)


@pytest.mark.parametrize(
    ("command", "name", "values_and_tombstones"),
    [
        ("rescale", "TOPIC", [False, False]),
        ("reset", "TOPIC", [False, True]),
        ("restore", "EDGE", [True, False]),
        ("restore", "HORIZON", [True, True]),
        ("restore", "OBSOLETE_DEAD_LETTERS", [True, True]),
    ],
)
def test_a_fate_allows_values_or_tombstones(command, name, values_and_tombstones):
    allowed = [fates.can_write(command, KINDS[name], is_tombstone=e) for e in (False, True)]
    assert allowed == values_and_tombstones


@pytest.mark.parametrize(
    ("empties_tables", "is_standby", "also"),
    [
        (False, True, ""),
        (
            True,
            False,
            (
                "CORRECTION HORIZON CLOSE_DELAY CLOSE_TIME CLOSED_ON_REQUEST KEY_RULE RIGHT_KEYS "
                "ID_RETENTION ID_FIELD_ORDERS"
            ),
        ),
        (
            True,
            True,
            (
                "CORRECTION HORIZON CLOSE_DELAY CLOSE_TIME CLOSED_ON_REQUEST STANDBY_PLAN "
                "DEACTIVATION COPY_POSITION KEY_RULE RIGHT_KEYS ID_RETENTION ID_FIELD_ORDERS"
            ),
        ),
    ],
)
def test_a_reset_deletes_what_it_outdates(empties_tables, is_standby, also):
    tombstones = fates.build_reset_tombstones(
        EVERYTHING, empties_tables=empties_tables, is_standby=is_standby
    )
    deleted = list_kinds(EVERYTHING) - list_kinds(EVERYTHING.with_records(tombstones))
    assert deleted == {
        "TOPIC",
        "SINK_COMMITS",
        "SIGHTINGS",
        "BACKFILL_FAILURE",
        *also.split(),
    }


def test_a_standby_inherits_only_the_records_of_copied_tables():
    carried = ShadowTablePlan(TableTreatment.CARRIED, TableDefinition("log", 1), "my table")
    records = fates.iter_cutover_records(EVERYTHING, ShadowPlan(tables={"new": carried}))
    inherited = "CORRECTION", "KEY_RULE", "RIGHT_KEYS", "CLOSE_TIME", "ID_RETENTION"
    examples = {name: EXAMPLES[name] for name in inherited}
    expected = [KINDS[n].encode(("new", key[1]), value) for n, (key, value) in examples.items()]
    expected.append(kinds.ID_FIELD_ORDERS.encode("new", EXAMPLES["ID_FIELD_ORDERS"][1]))
    assert sorted(records) == sorted(expected)


def test_a_restored_copy_gets_nothing_about_workers_sinks_or_other_versions():
    copied = list_kinds(restore(EVERYTHING))
    foreign = "WORKER", "ROLE", "VERSION", "SINK", "OUTBOX", "CHANGELOG", "STANDBY", "POSITION"
    assert not [name for name in copied if any(word in name for word in foreign)]
    same_id = list_kinds(restore(EVERYTHING, is_same_app_id=True))
    assert same_id - copied == {"FORMER_VERSION", "RETIRED_VERSION"}


def test_a_restore_forgets_later_state_but_keeps_later_edges_and_deliveries():
    saved = written_by("example")
    restored = restore(saved, EVERYTHING, is_same_app_id=True)
    for kind in (kinds.HORIZON, kinds.CORRECTION, kinds.FIRST_OFFSET, kinds.SINK_COMMITS):
        assert restored.scan(kind) == saved.scan(kind) != EVERYTHING.scan(kind)
    for kind in (kinds.EDGE, kinds.OUTBOX_CHECKPOINT, kinds.PAUSED_AGENT):
        assert restored.scan(kind) == EVERYTHING.scan(kind) != saved.scan(kind)


def test_a_restore_renames_topics_and_tables_and_drops_offsets_that_moved():
    restored = restore(
        written_by("example"),
        topics={"a": "b"},
        tables={"my table": "mine", "t": "u", "a": "no topic"},
        agents={"x": "y"},
        topic_ids={"id": "mirror"},
        moved_topics={P.topic},
    )
    edge = EDGE._replace(edge=Edge("agent:y", Access.SENDS, "b"))
    assert restored.scan(kinds.EDGE) == {"agent:y sends b 5": edge}
    assert restored.scan(kinds.HORIZON) == {(WatermarkLink("mine", "b"), 3): 5}
    assert restored.scan(kinds.PARTITION_ACCESS) == {(("b", Access.USES, "u"), "agent:y"): True}
    assert restored.scan(kinds.GROWTH) == {("b", 2): ("mirror", 4)}
    assert restored.scan(kinds.SCATTERED_TABLE) == {"mine": True}
    assert not restored.select(kinds.FIRST_OFFSET, kinds.INITIAL_LOAD, kinds.LOAD_SOURCES)


@pytest.mark.parametrize("release", ["0.1.1", "0.1.2", "0.1.3", "0.2.0"])
def test_restored_state_keeps_the_facts_of_the_release_that_built_it(release):
    history = find_history(restore(written_by(release), written_by("0.3.0")))
    is_quoted = release in ("0.1.3", "0.2.0")  # The sample of 0.2.0 stores that format.
    assert (history.release, history.facts.has_quoted_keys) == (release, is_quoted)


@pytest.mark.parametrize(
    ("own", "expected"),
    [({}, "id"), ({"a": "id"}, "id"), ({"a": "mirror"}, "unknown"), ({"*": "unknown"}, "unknown")],
)
def test_a_first_topic_id_survives_a_restore_unless_the_target_had_another(own, expected):
    target = NO_METADATA.with_records(kinds.FIRST_TOPIC_ID.encode(*each) for each in own.items())
    assert restore(written_by("example"), target).get(kinds.FIRST_TOPIC_ID, "a") == expected


def test_a_put_outlasts_aborts_and_is_committed_once():
    store = MetadataStore()
    for end in (5, 9, 5):
        store.put(kinds.INITIAL_LOAD, P, end)
        store.put_once(kinds.UPGRADE_REPORT, *EXAMPLES["UPGRADE_REPORT"])
        assert len(store.collect_writes()) == 2
        store.begin_transaction()
        assert store.collect_writes() == [kinds.INITIAL_LOAD.encode(P, end)]
        store.mark_committed()
        assert store.collect_writes() == []

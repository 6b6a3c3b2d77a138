"""The table of all kinds of record in partition 0 of the offset backup topic.

A row has the key prefix and the codecs, which are a stored format. Its second line has the fates at
a reset, a rescale, a cutover and a restore, in that order. `fates` carries them out, except for
KEPT and REWRITTEN, which the simulation tests compare with the records that the commands write.
A command may add records of its own to those that it copies or merges.

At a restore, what describes the saved state comes from the savepoint. What describes the target's
workers, topics, sinks or versions stays, because a restore does not take those back.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from onceflow.decisions.changelog_loss import ChangelogCheckpoint, ChangelogRepair
from onceflow.decisions.commit.sink_commit_history import SinkCommitHistory
from onceflow.decisions.event_time.id_retention import IdRetention
from onceflow.decisions.event_time.watermark_holds import CloseDelay
from onceflow.decisions.outbox_checkpoint import OutboxCheckpoint
from onceflow.decisions.outbox_progress import MarkerRange
from onceflow.decisions.topic_patterns import ReadProgress
from onceflow.decisions.upgrade.table_manifest import (
    ChangelogCopyPosition,
    Deactivation,
    Manifest,
    ShadowPlan,
    StoredEdge,
    TableRecord,
)
from onceflow.engine.metadata import key_codecs as keys
from onceflow.engine.metadata import value_codecs as values
from onceflow.engine.metadata.records import Fate, Kind
from onceflow.engine.metadata.renaming import Renaming
from onceflow.engine.metadata.values import (
    EncodingRecord,
    Hold,
    IdleNotice,
    KeyRanges,
    KeyScope,
    PatternTopic,
    PublishedSightings,
    SinkBaseline,
    StartRejection,
    StateCorrection,
)

# fmt: off

# -- offsets and topics --

POSITION = Kind(
    "", keys.PARTITION, values.POSITION,
    Fate.REWRITTEN, Fate.REWRITTEN, Fate.KEPT, Fate.REWRITTEN,
)
"""The backup of a committed offset."""

TOPIC = Kind(
    "topic ", keys.NAME, values.IDENTITY,
    Fate.DELETED, Fate.KEPT, Fate.KEPT, Fate.DELETED,
)
"""The id and partition count of a topic in use. Without it, workers accept the topic as it is."""

FIRST_TOPIC_ID = Kind(
    "first topic id ", keys.NAME, values.NAME,
    Fate.REWRITTEN, Fate.KEPT, Fate.KEPT, Fate.REWRITTEN,
)
"""The id of the first topic of a name, on which idempotency keys depend; see `first_topic_ids`."""

FIRST_READ_ID = Kind(
    "first read id ", keys.NAME, values.NAME,
    Fate.REWRITTEN, Fate.KEPT, Fate.KEPT, Fate.COPIED,
)
"""The first topic of a name that the tables may include, if a reset has removed an earlier one.

It is empty until there is such a topic. Without this record, it is that of `FIRST_TOPIC_ID`.
"""

KEY_RANGES = Kind(
    "shared keys ", keys.PARTITION, values.json(KeyRanges),
    Fate.REWRITTEN, Fate.REWRITTEN, Fate.KEPT, Fate.REWRITTEN,
)
"""The offsets of an input whose idempotency keys have no scope; see `key_ranges`."""

KEY_PROGRESS = Kind(
    "key progress ", keys.PARTITION, values.json(tuple[str, int]),
    Fate.KEPT, Fate.KEPT, Fate.KEPT, Fate.KEPT,
)
"""The topic id and first unprocessed offset at the last final backup with ``has_key_ranges``."""

KEY_SCOPE = Kind(
    "key scope ", keys.NAME, values.json(KeyScope),
    Fate.KEPT, Fate.KEPT, Fate.KEPT, Fate.REWRITTEN,
)
"""The scope of an agent's idempotency keys, by each name that it has had; see `key_scopes`."""

KEY_MEMBER = Kind(
    "key member ", keys.NAME, values.NAME,
    Fate.KEPT, Fate.KEPT, Fate.KEPT, Fate.KEPT,
)
"""The group member id of a worker that scopes its keys, by its name; see `key_members`."""

CALLBACK_NAMES = Kind(
    "key callbacks", keys.SINGLE, values.json(dict[str, str]),
    Fate.KEPT, Fate.KEPT, Fate.KEPT, Fate.REWRITTEN,
)
"""What stands for each changelog in the idempotency keys of callbacks; see `callback_names`."""

GROWTH = Kind(
    "grown ", keys.NUMBERED, values.IDENTITY,
    Fate.KEPT, Fate.KEPT, Fate.KEPT, Fate.MERGED, Renaming.adapt_growth,
)
"""An input's id and new partition count, by its name and old count. No command undoes a growth."""

PATTERNS = Kind(
    "pattern list", keys.SINGLE, values.json(list[tuple[str, int]]),
    Fate.KEPT, Fate.KEPT, Fate.KEPT, Fate.KEPT,
)
"""The topic patterns of the deployed code, each with the flags of its regular expression."""

PATTERN_TOPIC = Kind(
    "pattern topic ", keys.NAME, values.json(PatternTopic),
    Fate.KEPT, Fate.KEPT, Fate.KEPT, Fate.KEPT,
)
"""A topic that has joined the patterns, or never will. Its deletion removes the record."""

PATTERN_PROGRESS = Kind(
    "pattern progress ", keys.NAME, values.json(ReadProgress),
    Fate.KEPT, Fate.KEPT, Fate.KEPT, Fate.KEPT,
)
"""A worker's report on a deleted topic, until a claim; see `pattern_progress`."""

REJECTED_START = Kind(
    "rejected start", keys.SINGLE, values.json(StartRejection),
    Fate.KEPT, Fate.KEPT, Fate.KEPT, Fate.KEPT,
)
"""The topics of a worker that was rejected for their partition counts."""

RELEASED_TOPIC = Kind(
    "released ", keys.IDENTITY, values.FLAG,
    Fate.KEPT, Fate.KEPT, Fate.KEPT, Fate.KEPT,
)
"""A topic of a rejected start, which data directories must forget."""

# -- workers --

WORKER = Kind(
    "worker ", keys.NAME, values.WORKER,
    Fate.KEPT, Fate.KEPT, Fate.KEPT, Fate.KEPT,
)
"""A worker's addresses, by its name."""

EXITS = Kind(
    "exits ", keys.NAME, values.WORDS,
    Fate.KEPT, Fate.KEPT, Fate.KEPT, Fate.KEPT,
)
"""The instances of a worker that have ended without a crash."""

PAUSED_AGENT = Kind(
    "paused ", keys.NAME, values.NAME,
    Fate.KEPT, Fate.KEPT, Fate.KEPT, Fate.KEPT,
)
"""Who has paused an agent. Only an operator resumes it."""

HOLD = Kind(
    "hold ", keys.SINGLE, values.json(Hold),
    Fate.KEPT, Fate.KEPT, Fate.KEPT, Fate.KEPT,
)
"""The pause in which a savepoint finds its cut. It expires."""

KEPT_PENDING = Kind(
    "manifest kept pending ", keys.PARTITION, values.json(list[tuple[int, int]]),
    Fate.KEPT, Fate.KEPT, Fate.KEPT, Fate.KEPT,
)
"""Until when, and from which offsets, savepoints need a pending topic; see `earlier_offsets`."""

IDLE_NOTICE = Kind(
    "manifest idle ", keys.PARTITION, values.json(IdleNotice),
    Fate.KEPT, Fate.KEPT, Fate.KEPT, Fate.KEPT,
)
"""Keyed by a partition of its worker. It counts only while that incarnation owns partitions."""

# -- state --

KEY_FORMAT = Kind(
    "typed keys", keys.SINGLE, values.KEY_FORMAT,
    Fate.KEPT, Fate.KEPT, Fate.KEPT, Fate.MERGED,
)
"""The form of typed keys, which must stay with the state. A new version adopts it at its start."""

RELEASE = Kind(
    "compatibility release", keys.SINGLE, values.RELEASE,
    Fate.KEPT, Fate.KEPT, Fate.KEPT, Fate.MERGED,
)
"""The release under whose rules the application last ran; see `stored_facts`."""

ENCODING = Kind(
    "stored facts", keys.SINGLE, values.json(EncodingRecord),
    Fate.KEPT, Fate.KEPT, Fate.KEPT, Fate.COPIED,
)
"""The other facts that must stay with the state. A new version adopts them at its start."""

QUOTED_TOPIC = Kind(
    "quoted keys ", keys.NAME, values.json(bool),
    Fate.KEPT, Fate.KEPT, Fate.KEPT, Fate.MERGED,
)
"""Whether the typed keys of a topic had quotes when it was sampled; see `json_key_quoting`."""

AGENT_BEHAVIOR = Kind(
    "agent keeps ", keys.NAME, values.json(bool),
    Fate.KEPT, Fate.KEPT, Fate.KEPT, Fate.KEPT,
)
"""Whether one agent ran under other rules. No worker writes it, and the first claim deletes it."""

MANIFEST = Kind(
    "manifest ", keys.SINGLE, values.json(Manifest),
    Fate.KEPT, Fate.REWRITTEN, Fate.KEPT, Fate.KEPT,
)
"""The main record of the manifest. It describes the deployed code, and every claim replaces it."""

STORED_TABLES = Kind(
    "manifest stored tables ", keys.SINGLE, values.json(Manifest),
    Fate.REWRITTEN, Fate.KEPT, Fate.KEPT, Fate.REWRITTEN,
)
"""Describes the state that a command has left in changelogs without `TOPIC`, until a claim."""

TABLE_RECORD = Kind(
    "manifest table ", keys.NAME, values.json(TableRecord),
    Fate.REWRITTEN, Fate.KEPT, Fate.KEPT, Fate.REWRITTEN,
)
"""A table, by its changelog. A claim does not change it, so an old worker's hides nothing."""

SCATTERED_TABLE = Kind(
    "table ", keys.NAME, values.FLAG,
    Fate.KEPT, Fate.KEPT, Fate.KEPT, Fate.COPIED, Renaming.adapt_table,
)
"""A table that is not partitioned by its keys, so that a query must search all partitions."""

KEY_RULE = Kind(
    "manifest key rule ", keys.ENTRY, values.json(tuple[str, list[str]]),
    Fate.DELETED_WITH_TABLES, Fate.KEPT, Fate.MERGED, Fate.COPIED, Renaming.adapt_entry,
)
"""The choices that are left for one aspect of how a table places keys; see `placement_rules`."""

RIGHT_KEYS = Kind(
    "manifest right keys ", keys.ENTRY, values.json(bool),
    Fate.DELETED_WITH_TABLES, Fate.KEPT, Fate.MERGED, Fate.COPIED, Renaming.adapt_entry,
)
"""Says that so many keys of a topic have fitted a table. The key has ``<count> <topic>``."""

PARTITION_ACCESS = Kind(
    "partitioned ", keys.ACCESS, values.FLAG,
    Fate.KEPT, Fate.KEPT, Fate.KEPT, Fate.COPIED, Renaming.adapt_access,
)
"""An observed dependence of state on a topic's partitioning, with the processor that has it."""

FIRST_OFFSET = Kind(
    "first offset ", keys.PARTITION, values.NUMBER,
    Fate.REWRITTEN, Fate.KEPT, Fate.KEPT, Fate.COPIED, Renaming.adapt_offset,
)
"""The offset from which the tables have seen a partition without a gap. It may be unknown."""

CORRECTION = Kind(
    "correction ", keys.ENTRY, values.json(StateCorrection),
    Fate.DELETED_WITH_TABLES, Fate.KEPT, Fate.MERGED, Fate.COPIED, Renaming.adapt_entry,
)
"""The last manual edit of an entry, by table and key. It goes wherever the entry goes."""

CHANGELOG_CHECKPOINT = Kind(
    "changelog checkpoint ", keys.PARTITION, values.json(ChangelogCheckpoint),
    Fate.KEPT, Fate.KEPT, Fate.KEPT, Fate.KEPT,
)
"""What a changelog partition must contain. Commands only append, so it stays true."""

CHANGELOG_REPAIR = Kind(
    "changelog repair ", keys.PARTITION, values.json(ChangelogRepair),
    Fate.REWRITTEN, Fate.KEPT, Fate.KEPT, Fate.REWRITTEN,
)
"""Declares a changelog partition complete again, as it is once all its rows are replaced."""

# -- event time and order --

EDGE = Kind(
    "manifest edge ", keys.NAME, values.json(StoredEdge),
    Fate.KEPT, Fate.KEPT, Fate.KEPT, Fate.MERGED, Renaming.adapt_edge,
)
"""An observed edge, by `StoredEdge.key`.

A restore keeps the edges that were observed after the cut. Their records come again in a backlog,
where a second observation could be too late.
"""

HORIZON = Kind(
    "manifest horizon ", keys.LINK, values.json(int),
    Fate.DELETED_WITH_TABLES, Fate.KEPT, Fate.KEPT, Fate.COPIED, Renaming.adapt_horizon,
)
"""The time that a table partition reached without waiting for a link; see `edge_guard`."""

CLOSE_DELAY = Kind(
    "manifest close delay ", keys.NUMBERED, values.json(CloseDelay),
    Fate.DELETED_WITH_TABLES, Fate.KEPT, Fate.KEPT, Fate.COPIED, Renaming.adapt_entry,
)
"""How long a table partition delays the results that another table gets; see `chained_stages`."""

CLOSE_TIME = Kind(
    "manifest close time ", keys.ENTRY, values.json(tuple[int, int, list[int]]),
    Fate.DELETED_WITH_TABLES, Fate.KEPT, Fate.MERGED, Fate.COPIED, Renaming.adapt_entry,
)
"""How far windows with ``expires=`` are closed. The key has ``<partition count> <number>``."""

ID_RETENTION = Kind(
    "manifest id retention ", keys.NUMBERED, values.json(IdRetention),
    Fate.DELETED_WITH_TABLES, Fate.KEPT, Fate.MERGED, Fate.COPIED, Renaming.adapt_entry,
)
"""How long a partition of a deduplication has kept its ids; see `tables.id_retention`."""

ID_FIELD_ORDERS = Kind(
    "manifest id fields ", keys.NAME, values.json(list[list[str]]),
    Fate.DELETED_WITH_TABLES, Fate.KEPT, Fate.MERGED, Fate.COPIED, Renaming.adapt_table,
)
"""The orders in which a deduplication encodes the fields of its ids; see `id_field_orders`."""

BACKFILL_FAILURE = Kind(
    "manifest backfill failure ", keys.ENTRY, values.json(tuple[str, int]),
    Fate.DELETED, Fate.KEPT, Fate.KEPT, Fate.DELETED,
)
"""The last record of a partition that a table's backfill could not read; see `unreadable_records`.

The key has the table, and ``<partition> <topic>``.
"""

OTHER_KEYS = Kind(
    "manifest other keys ", keys.NAME, values.json(int),
    Fate.KEPT, Fate.KEPT, Fate.KEPT, Fate.COPIED, Renaming.adapt_table,
)
"""Is 1 for a table whose timers or entries are not keyed like its records."""

CLOSED_ON_REQUEST = Kind(
    "manifest closed on request ", keys.NAME, values.json(int),
    Fate.DELETED_WITH_TABLES, Fate.KEPT, Fate.KEPT, Fate.COPIED, Renaming.adapt_table,
)
"""Is 1 for a table in which ``close()`` has ended a session; see `rebuild_checks`."""

RESUMED_EMPTY = Kind(
    "manifest resumed empty ", keys.PARTITION, values.json(int),
    Fate.KEPT, Fate.KEPT, Fate.KEPT, Fate.COPIED, Renaming.adapt_partition,
)
"""The last time at which a partition was resumed before its first record."""

INITIAL_LOAD = Kind(
    "manifest load ", keys.PARTITION, values.json(int),
    Fate.KEPT, Fate.REWRITTEN, Fate.KEPT, Fate.COPIED, Renaming.adapt_offset,
)
"""`InitialLoad.end` of a followed partition. Without the record, the load is finished.

Workers begin a new load where an offset has no commit marker, as after a reset.
"""

LOAD_SOURCES = Kind(
    "manifest load sources ", keys.PARTITION, values.json(list[tuple[int, int]]),
    Fate.KEPT, Fate.KEPT, Fate.KEPT, Fate.COPIED, Renaming.adapt_offset,
)
"""`InitialLoad.source_ends`, which matters only until the load is finished."""

FIRST_VALUES = Kind(
    "manifest first values ", keys.PARTITION, values.json(list[int]),
    Fate.KEPT, Fate.KEPT, Fate.KEPT, Fate.COPIED, Renaming.adapt_offset,
)
"""Is empty while `InitialLoad.needs_first_values`. Then it has the start and end of the load.

A replay needs these offsets to give the keys the same first values.
"""

# -- sinks --

SINK_COMMITS = Kind(
    "sink commits ", keys.PARTITION, values.json(SinkCommitHistory),
    Fate.DELETED, Fate.KEPT, Fate.KEPT, Fate.DELETED,
)
"""The commits that two-phase sinks must have. It is tied to the offsets of an input partition."""

SINK_BASELINE = Kind(
    "sink baseline ", keys.SINK, values.json(SinkBaseline),
    Fate.REWRITTEN, Fate.KEPT, Fate.KEPT, Fate.REWRITTEN,
)
"""The row that proves that a sink has all earlier rows. A reset or restore requests a new one."""

OUTBOX_CHECKPOINT = Kind(
    "outbox ", keys.PARTITION, values.json(OutboxCheckpoint),
    Fate.KEPT, Fate.KEPT, Fate.KEPT, Fate.KEPT,
)
"""How far an outbox partition is delivered. A sink's progress is never restored."""

OUTBOX_DEAD_LETTERS = Kind(
    "outbox-dead-letters ", keys.BLOCK, values.BITMAP,
    Fate.KEPT, Fate.KEPT, Fate.KEPT, Fate.KEPT,
)
"""The dead-lettered messages of an outbox, by partition and block of offsets."""

OUTBOX_MARKERS = Kind(
    "outbox-markers ", keys.PARTITION, values.json(MarkerRange),
    Fate.KEPT, Fate.KEPT, Fate.KEPT, Fate.KEPT,
)
"""The offsets after an outbox's last delivered message, which Kafka may delete without a loss."""

OUTBOX_REMOVAL = Kind(
    "outbox-removed ", keys.PARTITION, values.json(str),
    Fate.KEPT, Fate.KEPT, Fate.KEPT, Fate.KEPT,
)
"""The topic id of an outbox whose sink the application no longer declares."""

DIRECT_ROWS = Kind(
    "direct rows ", keys.PARTITION, values.json(str),
    Fate.KEPT, Fate.KEPT, Fate.KEPT, Fate.KEPT,
)
"""The incarnation whose callbacks bypass a partition of a rows topic; see `callback_routes`."""

SIGHTINGS = Kind(
    "sightings ", keys.NUMBERED, values.json(PublishedSightings),
    Fate.DELETED, Fate.KEPT, Fate.KEPT, Fate.DELETED,
)
"""The partitions of some keys of a sink or repartition topic; see `sighting_check`."""

# -- upgrades --

ROLE = Kind(
    "role ", keys.SINGLE, values.ROLE,
    Fate.KEPT, Fate.KEPT, Fate.REWRITTEN, Fate.KEPT,
)
"""The version's role. A restored copy must not take part in the upgrades of its original."""

VERSION_INFO = Kind(
    "after ", keys.SINGLE, values.VERSION_INFO,
    Fate.KEPT, Fate.KEPT, Fate.KEPT, Fate.KEPT,
)
"""What the other version must know. Claims rewrite it, so it is separate from the role."""

UPGRADE_REPORT = Kind(
    "report ", keys.NAME, values.REPORT,
    Fate.KEPT, Fate.KEPT, Fate.KEPT, Fate.KEPT,
)
"""A worker's progress in its role, by the worker's name."""

STANDBY_PLAN = Kind(
    "standby plan ", keys.SINGLE, values.json(ShadowPlan),
    Fate.DELETED_WITH_STANDBY, Fate.KEPT, Fate.KEPT, Fate.KEPT,
)
"""How a standby builds its state. A later deactivation outdates it."""

DEACTIVATION = Kind(
    "deactivation ", keys.SINGLE, values.json(Deactivation),
    Fate.DELETED_WITH_STANDBY, Fate.KEPT, Fate.REWRITTEN, Fate.KEPT,
)
"""The last cutover that made the version inactive."""

COPY_POSITION = Kind(
    "copy ", keys.PARTITION, values.json(ChangelogCopyPosition),
    Fate.DELETED_WITH_STANDBY, Fate.KEPT, Fate.REWRITTEN, Fate.KEPT,
)
"""How far a standby has copied a changelog partition of the active version."""

STANDBY_RESETS = Kind(
    "standby resets ", keys.SINGLE, values.json(int),
    Fate.REWRITTEN, Fate.KEPT, Fate.KEPT, Fate.KEPT,
)
"""How often the version was reset as a standby."""

FORMER_VERSION = Kind(
    "former version ", keys.NAME, values.json(Mapping[str, str]),
    Fate.KEPT, Fate.KEPT, Fate.REWRITTEN, Fate.MERGED_IF_SAME_ID,
)
"""Maps the agents of a version that was active to this one's, for its replayed dead letters.

``upgrade finish`` adds the versions that the active one knows only through its predecessors.
Under another id, the record would let that command remove the versions of the original application.
"""

RETIRED_VERSION = Kind(
    "retired ", keys.NAME, values.json(str),
    Fate.KEPT, Fate.KEPT, Fate.MERGED_AT_FINISH, Fate.MERGED_IF_SAME_ID,
)
"""The version that was active when ``upgrade finish`` removed the version in the key."""

RETIRED_DEAD_LETTERS = Kind(
    "left out ", keys.NUMBERED, values.DEAD_LETTERS,
    Fate.KEPT, Fate.KEPT, Fate.MERGED_AT_FINISH, Fate.KEPT,
)
"""One part of the dead letters of a removed version. Their offsets apply only to this cluster."""

OBSOLETE_DEAD_LETTERS = Kind(
    "obsolete ", keys.RANGE, values.FLAG,
    Fate.REWRITTEN, Fate.KEPT, Fate.MERGED_AT_FINISH, Fate.REWRITTEN,
)
"""Dead letters that must not be replayed, because their input is read again."""

# fmt: on

ALL: Final[list[Kind[Any, Any]]] = [each for each in globals().values() if isinstance(each, Kind)]

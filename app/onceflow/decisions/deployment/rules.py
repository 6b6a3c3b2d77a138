"""The kinds of change between two deployments, and the method that each one needs.

The reference page ``deployment-rules`` is generated from `RULES`.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from enum import StrEnum, auto
from typing import Final, NamedTuple
from zlib import crc32


class Method(StrEnum):
    """A way to deploy new code. Each one is also safe for the changes of those before it."""

    FIRST_START = auto()
    ROLLING_RESTART = auto()
    STOP_AND_START = auto()
    DRAIN_FIRST = auto()
    REBUILD = auto()
    CORRECT_FIRST = auto()
    """The changes need old workers, which an error has stopped. No rule has this method."""

    @property
    def label(self) -> str:
        return self.replace("_", " ")

    @property
    def is_rolling(self) -> bool:
        """Whether workers can simply be started with the new code, one at a time."""
        return self in (Method.FIRST_START, Method.ROLLING_RESTART)


class ChangeKind(StrEnum):
    """A kind of change. The values are part of the JSON output of ``onceflow check``."""

    AGENT_ADDED = auto()
    AGENT_REMOVED = auto()
    SINK_ADDED = auto()
    KEY_ORDER_ADDED = auto()
    SEPARATE_TOPIC_CHANGED = auto()
    TABLE_ADDED = auto()
    TABLE_REMOVED = auto()
    RETENTION_CHANGED = auto()
    GAP_SHORTENED = auto()
    FIELD_ADDED = auto()
    FIELD_REMOVED = auto()
    RECORDS_ABANDONED = auto()
    SINK_COLUMN_ADDED = auto()
    OPTION_CHANGED = auto()
    FUNCTION_CHANGED = auto()

    TOPIC_ADDED = auto()
    INPUT_REMOVED = auto()
    TWO_PHASE_SINK_REMOVED = auto()
    FIELD_ALIASED = auto()
    REQUIRED_FIELD_REMOVED = auto()
    CLASS_ADDED = auto()
    SINK_TABLE_CHANGED = auto()

    OUTBOX_TABLE_CHANGED = auto()
    INTERNAL_TOPIC_REMOVED = auto()
    OUTBOX_SINK_REMOVED = auto()
    RECORDS_LEFT_BEHIND = auto()
    DEAD_LETTERS_LEFT_BEHIND = auto()
    PARTITIONS_ADDED = auto()

    TABLE_RENAMED = auto()
    TABLE_REDECLARED = auto()
    DEFINITION_CHANGED = auto()
    PARTITIONING_CHANGED = auto()
    PARTITION_COUNT_CHANGED = auto()
    KEY_TYPE_CHANGED = auto()
    FIELD_RENAMED = auto()
    REQUIRED_FIELD_ADDED = auto()
    CLASS_REMOVED = auto()
    EVENT_TIME_CHANGED = auto()
    SELECTION_CHANGED = auto()
    RECORD_ID_CHANGED = auto()
    JOIN_PARTNER_CHANGED = auto()
    KEY_INDEX_ADDED = auto()


LEFTOVERS: Final = ChangeKind.RECORDS_LEFT_BEHIND, ChangeKind.DEAD_LETTERS_LEFT_BEHIND
"""The kinds that say what waits for a removed part now."""


class Rule(NamedTuple):
    """What a kind of change needs, and why.

    Fields:
        change: The edit of the code, for the manual.
        effect: What the edit does in a rolling restart, and any cheaper alternative.
        diagnostic: The name under which ``ignore_diagnostics`` accepts the effect; "" if it cannot.
            If the method is a rolling restart, no method avoids the effect, so it must be accepted.
        accepted_method: What the change still needs once its effect is accepted.
    """

    method: Method
    change: str
    effect: str
    diagnostic: str = ""
    accepted_method: Method = Method.ROLLING_RESTART

    @property
    def needs_acceptance(self) -> bool:
        return self.method.is_rolling and bool(self.diagnostic)


_SPLIT: Final = (
    "Kafka would assign co-partitioned topics to different workers, which then exit with code 2."
)
_UNSAFE: Final = "unsafe_deployment"
_ABANDONED: Final = "state_abandoned"
_LEFT_BEHIND: Final = "records_left_behind"

RULES: Final[Mapping[ChangeKind, Rule]] = {
    ChangeKind.AGENT_ADDED: Rule(
        Method.ROLLING_RESTART,
        "Add an agent",
        "In a topic that the application already reads, it starts at the committed offsets.",
    ),
    ChangeKind.AGENT_REMOVED: Rule(
        Method.ROLLING_RESTART,
        "Remove, rename or move an agent",
        "An agent's default name consists of its module and function, and its internal topics are "
        "named after it. The argument name= keeps a name. In a blue/green upgrade, renamed= says "
        "which agent continues which.",
    ),
    ChangeKind.SINK_ADDED: Rule(
        Method.ROLLING_RESTART,
        "Add a sink",
        "It gets the rows of the records that the new code processes.",
    ),
    ChangeKind.KEY_ORDER_ADDED: Rule(
        Method.ROLLING_RESTART,
        'Add in_order="key" to a concurrent agent',
        "The new workers are ready at once, but join the group when the last old one has left.",
    ),
    ChangeKind.SEPARATE_TOPIC_CHANGED: Rule(
        Method.ROLLING_RESTART,
        "Add or remove an input whose partition count no topic of the other version has",
        "Its partitions go to the workers that read it.",
    ),
    ChangeKind.TABLE_ADDED: Rule(
        Method.ROLLING_RESTART,
        "Add a table, an aggregate, timers or a join",
        "It starts empty, unless it follows a topic. A blue/green upgrade would compute it from "
        "the retained input.",
    ),
    ChangeKind.TABLE_REMOVED: Rule(
        Method.ROLLING_RESTART,
        "Remove a table, an aggregate, timers or a join",
        "Its state is abandoned: open windows are not emitted, and pending timers never fire.",
        _ABANDONED,
    ),
    ChangeKind.RETENTION_CHANGED: Rule(
        Method.ROLLING_RESTART,
        "Change a grace period, expires=, a TTL or the interval of a join",
        "The stored state is kept. Windows that this or a later stage has emitted stay closed. "
        "Stored sessions, timers and unmatched records may fire at their former times.",
    ),
    ChangeKind.GAP_SHORTENED: Rule(
        Method.ROLLING_RESTART,
        "Shorten the gap of a table's sessions",
        "Stored sessions may still close at their former times. Deploy this separately from any "
        "change that needs a rebuild, whose cutover would be refused.",
    ),
    ChangeKind.FIELD_ADDED: Rule(
        Method.ROLLING_RESTART,
        "Add a field with a default to the class of a table",
        "Existing entries get the default. Old workers keep the field when they update an entry.",
    ),
    ChangeKind.FIELD_REMOVED: Rule(
        Method.ROLLING_RESTART,
        "Remove a field that has a default",
        "An entry keeps its data until an agent deletes it.",
    ),
    ChangeKind.RECORDS_ABANDONED: Rule(
        Method.ROLLING_RESTART,
        "Records or rows wait for a part that an earlier deployment removed",
        "Nothing processes them. Declare the part again under its former name, or delete the "
        "topic to discard them.",
        _LEFT_BEHIND,
    ),
    ChangeKind.SINK_COLUMN_ADDED: Rule(
        Method.ROLLING_RESTART,
        "Add a column that is optional or has a default to the create_table= of a sink",
        "New workers do not start until the table has it. Old workers can go on writing.",
    ),
    ChangeKind.OPTION_CHANGED: Rule(
        Method.ROLLING_RESTART,
        "Change another argument that decides results, such as on_error=, late=, or default=",
        "It applies to the records that the new code processes. Earlier results stay as they are.",
    ),
    ChangeKind.FUNCTION_CHANGED: Rule(
        Method.ROLLING_RESTART,
        "Edit an agent, a callback, a function such as select=, or one that it calls by name",
        "The stored state is kept. If the function gives it another meaning, rebuild its tables.",
    ),
    ChangeKind.TOPIC_ADDED: Rule(
        Method.STOP_AND_START,
        "Add an input topic, a group_by(), a join, or a deduplicate() that repartitions",
        _SPLIT,
    ),
    ChangeKind.INPUT_REMOVED: Rule(Method.STOP_AND_START, "Remove an input topic", _SPLIT),
    ChangeKind.TWO_PHASE_SINK_REMOVED: Rule(
        Method.STOP_AND_START,
        "Remove or rename a two-phase-commit sink",
        "The new code cannot finish the sink's last transactions. The old workers do that when "
        "they stop, if its database is available.",
    ),
    ChangeKind.FIELD_ALIASED: Rule(
        Method.STOP_AND_START,
        "Rename a field, with its former name as an alias",
        "The new code reads the old entries, but the old code does not find the field in new ones.",
        _UNSAFE,
    ),
    ChangeKind.REQUIRED_FIELD_REMOVED: Rule(
        Method.STOP_AND_START,
        "Remove a field that has no default",
        "The old code cannot construct the entries that the new code creates.",
        _UNSAFE,
    ),
    ChangeKind.CLASS_ADDED: Rule(
        Method.STOP_AND_START,
        "Add a subclass or a member of a union to the values of a table, or store a Faust model "
        "in a table that had no Faust model as its value_type",
        "An old worker that lacks the class exits with code 2, or fails the record, when it reads "
        "such an entry.",
        _UNSAFE,
    ),
    ChangeKind.SINK_TABLE_CHANGED: Rule(
        Method.STOP_AND_START,
        "Change the key or a column's type of a two-phase-commit sink, or add a required column",
        "New workers do not start until the table is altered. It may then reject the old rows.",
    ),
    ChangeKind.OUTBOX_TABLE_CHANGED: Rule(
        Method.DRAIN_FIRST,
        "Change the key or a column's type of an outbox sink, or add a required column",
        "New workers do not start until the table is altered. It may then reject the old rows, "
        "also those that wait in the outbox.",
    ),
    ChangeKind.INTERNAL_TOPIC_REMOVED: Rule(
        Method.DRAIN_FIRST,
        "Remove or rename a group_by(), a join, a deduplicate() that repartitions, an agent with "
        'in_order="key", or a topic that the application both writes and reads',
        "The records on their way through the topic would never be processed. A part that keeps "
        "its name, and its agent's, needs no drain.",
        _LEFT_BEHIND,
        Method.STOP_AND_START,
    ),
    ChangeKind.OUTBOX_SINK_REMOVED: Rule(
        Method.DRAIN_FIRST,
        "Remove or rename an outbox sink",
        "The rows in its outbox would never be delivered. The argument name= keeps a name.",
        _LEFT_BEHIND,
    ),
    ChangeKind.RECORDS_LEFT_BEHIND: Rule(
        Method.DRAIN_FIRST,
        "Remove a part for which records or rows wait now",
        "Only the running version can process them.",
        _LEFT_BEHIND,
    ),
    ChangeKind.DEAD_LETTERS_LEFT_BEHIND: Rule(
        Method.DRAIN_FIRST,
        "Remove an internal topic whose dead letters are neither replayed nor discarded",
        "Only the running version can replay them.",
        _LEFT_BEHIND,
    ),
    ChangeKind.PARTITIONS_ADDED: Rule(
        Method.DRAIN_FIRST,
        "Raise the partition count of a table",
        "Workers do not start until a rescale has moved the state, and has added the partitions "
        "to the input for good. 'onceflow docs rescaling' has a way without stopping producers. "
        "Deploy any change that needs a rebuild separately, and first.",
    ),
    ChangeKind.TABLE_RENAMED: Rule(
        Method.REBUILD,
        "Rename a table, an aggregate, timers or a join",
        "Under the new name, it would start empty, and pending timers would never fire.",
        _ABANDONED,
    ),
    ChangeKind.TABLE_REDECLARED: Rule(
        Method.REBUILD,
        "Declare a table, an aggregate, timers or a join again that a deployment has removed",
        "It would continue with its former entries, which lack the updates from the time in "
        "between. Under a new name, it starts empty.",
        _UNSAFE,
    ),
    ChangeKind.DEFINITION_CHANGED: Rule(
        Method.REBUILD,
        "Change the kind of a table, the size, step, zone, offset or gap of its windows, its "
        "serializers or followed topics, the JSON type of its keys, values or fields, or an "
        "aggregate's fields",
        "Results would be partial, or mix old and new values. Where the entries cannot be read at "
        "all, as with another kind of table, accepting that is not enough: also use a new name.",
        "state_reinterpreted",
    ),
    ChangeKind.PARTITIONING_CHANGED: Rule(
        Method.REBUILD,
        "Add or remove a group_by() before a table, or change its key",
        "Existing entries would stay in partitions where their records no longer arrive, unless "
        "both keys are always equal.",
        _UNSAFE,
    ),
    ChangeKind.PARTITION_COUNT_CHANGED: Rule(
        Method.REBUILD,
        "Change the partition count of a table in a way that no rescale can",
        "Workers would not start.",
    ),
    ChangeKind.KEY_TYPE_CHANGED: Rule(
        Method.REBUILD,
        "Change the key_type of a topic before a table",
        "If the table is keyed like the records, its values would start again from the default.",
        _UNSAFE,
    ),
    ChangeKind.FIELD_RENAMED: Rule(
        Method.REBUILD,
        "Rename a field",
        "The stored data would not be read. With the former name as an alias, it is.",
        "field_renamed",
    ),
    ChangeKind.REQUIRED_FIELD_ADDED: Rule(
        Method.REBUILD,
        "Add a field without a default",
        "Existing entries would be returned as dicts. With a default, a rolling restart is safe.",
        _UNSAFE,
    ),
    ChangeKind.CLASS_REMOVED: Rule(
        Method.REBUILD,
        "Remove a subclass or a member of a union from the values of a table, or remove, rename "
        "or move their Faust model without declaring one as the value_type",
        "A worker that lacks the class exits with code 2, or fails the record, when it reads such "
        "an entry. A Faust model can keep its former name with namespace=.",
        _UNSAFE,
    ),
    ChangeKind.EVENT_TIME_CHANGED: Rule(
        Method.REBUILD,
        "Change time=, time_unit=, time_zone= or relative_to() for windows, timers, a join, a TTL, "
        "a history, a deduplicate(), or a table whose repartitioned records are sorted",
        "Unless every record keeps its time, event time would jump: records would be late or out "
        "of order, or the stored entries would be due at once.",
        _UNSAFE,
    ),
    ChangeKind.SELECTION_CHANGED: Rule(
        Method.REBUILD,
        "Add or remove a select= before a table, or bind other constants to its function",
        "Unless both versions select the same of the earlier records, the table would mix two "
        "selections.",
        _UNSAFE,
    ),
    ChangeKind.RECORD_ID_CHANGED: Rule(
        Method.REBUILD,
        "Change the key or the scope of a deduplicate(), or the field that a join's by= returns",
        "The stored ids would no longer match: duplicates of earlier records would pass, and "
        "stored rows would keep their former partners.",
        _UNSAFE,
    ),
    ChangeKind.JOIN_PARTNER_CHANGED: Rule(
        Method.REBUILD,
        "Join other tables, or swap their sides, under the same name",
        "The results of the former tables would not be corrected, and later changes could be "
        "missed. A join with a new name emits all its results.",
        _UNSAFE,
    ),
    ChangeKind.KEY_INDEX_ADDED: Rule(
        Method.REBUILD,
        "Add key_index=True to windows",
        "Iteration would miss each stored key until it is written again.",
        _UNSAFE,
    ),
}


class Change(NamedTuple):
    """One difference between the running version and the new code.

    Fields:
        subject: The name of the agent, topic, sink, table or join.
        detail: The difference, as a phrase.
        topic: The changelog or internal topic whose records the change affects, if any.
        old, new: The names or values before and after, where a command or message needs them.
    """

    kind: ChangeKind
    subject: str
    detail: str
    topic: str = ""
    old: tuple[str, ...] = ()
    new: tuple[str, ...] = ()

    @property
    def rule(self) -> Rule:
        return RULES[self.kind]

    @property
    def is_plain_rename(self) -> bool:
        """Whether only a table's name has changed. Otherwise ``new`` has its other changes."""
        return self.kind is ChangeKind.TABLE_RENAMED and not self.new

    @property
    def diagnostic_subject(self) -> str:
        """The table or topic that the change harms."""
        if self.rule.diagnostic == _LEFT_BEHIND:
            return self.topic
        return self.old[0] if self.kind is ChangeKind.TABLE_RENAMED else self.subject

    @property
    def selector(self) -> str:
        """The entry of ``ignore_diagnostics`` that accepts the effect; "" if none does.

        If the subject stays in the code, it can change again. The entry then ends with a checksum
        of this change, so that it does not accept the next one.
        """
        name = self.rule.diagnostic
        if name in {"", _ABANDONED, _LEFT_BEHIND}:
            return name and f"{name}:{self.diagnostic_subject}"
        return f"{name}:{self.subject}@{crc32(f'{self.kind} {self.detail}'.encode()):08x}"

    def is_accepted(self, ignored: Collection[str]) -> bool:
        """Return whether ``ignore_diagnostics`` lists this change, its subject, or all subjects."""
        name = self.rule.diagnostic
        entries = {name, f"{name}:{self.diagnostic_subject}", self.selector}
        return bool(name) and not entries.isdisjoint(ignored)

"""Joins by a foreign key: rows of one table with the rows of another that they name.

The two rows may be on different workers. So a left row sends a question to the partition of the
right row. It gets an answer at once and at each change, until it asks for another row
(`decisions.joins.table_join`). Questions and answers go through topics of the application, and
belong to the epochs on both sides.

The last answer is kept beside the left row, so that changes of that row need no question. The left
rows that ask, the *askers*, are kept beside the right rows. If many ask for a row that changes,
each epoch answers a bounded number of them. The remaining ones are kept as well, so that the next
epochs go on with them, on whichever worker.

`join_tables` declares joins of tables of either kind, for ``table.join(other)``.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping
from functools import cached_property
from itertools import islice
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Final, NamedTuple, cast

from faust import Record
from faust.types import CollectionT
from faust.types.models import FieldDescriptorT

from onceflow.decisions.joins.stream_join import JoinKind
from onceflow.decisions.joins.table_join import (
    STALE,
    Answer,
    Asked,
    Change,
    Pair,
    Question,
    Stretch,
    last_sent,
    step,
    told_again,
)
from onceflow.engine.clients.components import components_of
from onceflow.engine.clients.faust_internals import model_fields
from onceflow.engine.execution.event import current_record
from onceflow.engine.intake.topic_registry import TopicRegistry
from onceflow.engine.joins.table_join import (
    PLAIN_KEYS,
    EqualKeys,
    JoinState,
    Outgoing,
    PassingPartition,
    TableJoin,
    check_counts,
    check_plain,
)
from onceflow.engine.serde.topic_codecs import Codecs
from onceflow.engine.stores.stored_table import StoredTable
from onceflow.engine.stores.table_codec import PlainCodec
from onceflow.engine.stores.table_partition import Cell, TablePartition
from onceflow.engine.stores.topic_materialization import misplaced
from onceflow.environment import env
from onceflow.errors import ConfigError, ProcessingError, SerializationError
from onceflow.ids import TaskId
from onceflow.kafka.partitioner import partition_for
from onceflow.observe import catalogue
from onceflow.observe.health import task_name
from onceflow.safe_text import text_of
from onceflow.state.foreign_key_rows import (
    ASKERS,
    UNTOLD,
    Asker,
    askers_of,
    is_same_question,
    pack_asked,
    pack_asker,
    pack_stretches,
    unpack_asked,
    unpack_asker,
    unpack_stretches,
    untold_key,
    wanted_of,
)

if TYPE_CHECKING:
    from onceflow.engine.event_time.task_watermarks import TaskClocks

TOLD_BYTES_MAX: Final = 4_000_000
"""Answers that a partition sends in an epoch for changed rows: some 10,000, or 50 ms of work. No
record is processed meanwhile."""

_ANSWER_BYTES: Final = 200
"""Size of an answer besides the row in it."""

_PLACES_KEPT: Final = 10_000
"""Foreign keys whose partitions are kept, to save working them out again."""

_ROWS_CHECKED: Final = 100
"""Rows of a partition that are checked for keys that belong elsewhere. A producer with another
partitioner puts keys anywhere, so that a few rows are enough."""

_UNTOLD_READ: Final = 1_000
"""Rows changed in earlier epochs for which an epoch sends more answers."""


class NamingPartition(TablePartition):
    """A partition whose rows name rows of other tables."""

    __slots__ = ("questions",)

    def __init__(self, joins: Iterable[ForeignKey], codec: Any, number: int, store: Any) -> None:
        super().__init__(codec, number, store)
        self.questions: dict[ForeignKey, dict[bytes, Question | None]] = {
            join: {} for join in joins
        }

    def write(self, cell: Cell, value: Any) -> None:
        """Set a cell's value. If no key can be made of it, the current record is to blame."""
        asked = [(questions, join.question_of(value)) for join, questions in self.questions.items()]
        super().write(cell, value)  # may fail as well; then the row keeps its question
        for questions, question in asked:
            questions[cell.store_key] = question

    def end(self) -> None:
        """Forget what belongs to an epoch that ended."""
        for questions in self.questions.values():
            questions.clear()


class AskersPartition(PassingPartition):
    """The askers of the rows of a partition.

    Fields:
        is_behind: whether changes of earlier epochs may still have to go to left rows.
        place: the store key at which the next epoch goes on with that.
        is_checked: whether the right rows from before the join were checked.
    """

    __slots__ = ("is_behind", "is_checked", "place")

    def __init__(self, codec: Any, number: int, store: Any) -> None:
        super().__init__(codec, number, store, None)
        self.is_behind = next(store.scan_keys(codec.name, *UNTOLD), None) is not None
        self.place = UNTOLD[0]
        self.is_checked = False

    @property
    def is_dirty(self) -> bool:
        """Whether the epoch changed anything, or askers may still have to get a change."""
        return self.is_behind or super().is_dirty

    def asked_before(self) -> list[tuple[bytes, bytes]]:
        """Return some of the askers that get another answer even if their row has not changed.

        This is needed if a program without the join may have changed rows.
        """
        if self.reached is None:
            return []
        changed = {cell.store_key for cell in self.dirty}
        rows = self.store.scan(self.codec.name, max(self.reached, ASKERS[0]), ASKERS[1])
        return [(key, row) for key, row in self.pass_by(rows) if key not in changed]

    def untold(self) -> dict[bytes, tuple[Stretch, ...]]:
        """Return, by row, the askers that still have to get a change, as far as one epoch goes."""
        if not self.is_behind:
            return {}
        for start in (self.place, UNTOLD[0]):
            rows = list(islice(self.store.scan(self.codec.name, start, UNTOLD[1]), _UNTOLD_READ))
            if rows:
                return {wanted_of(key): unpack_stretches(row) for key, row in rows}
        return {}

    def still_untold(self, wanted: bytes) -> tuple[Stretch, ...]:
        """Return the askers that still have to get a change of a row."""
        if not self.is_behind:
            return ()
        row = self.store.get(self.codec.name, untold_key(wanted))
        return () if row is None else unpack_stretches(row)

    def are_any(self, wanted: bytes) -> bool:
        """Return whether a row had askers before this epoch."""
        return next(self.store.scan_keys(self.codec.name, *askers_of(wanted)), None) is not None


class _Answers:
    """The answers that a partition gives in an epoch."""

    def __init__(self, number: int) -> None:
        self.by_partition: dict[int, dict[bytes, bytes | None]] = defaultdict(dict)
        self.size_bytes = 0
        self._number = number

    def add(self, asker: Asker, version: bytes, right: bytes | None) -> None:
        """Add the answer for an asker: the row that it asks for."""
        question = Question(asker.wanted, self._number, int(version))
        answer = Answer.MISSING if right is None else Answer.FOUND
        self.by_partition[asker.number][asker.key] = pack_asked(Asked(question, answer, right))
        self.size_bytes += _ANSWER_BYTES + len(right or b"")

    def tell(
        self, askers: AskersPartition, stretches: tuple[Stretch, ...], right: bytes | None
    ) -> tuple[Stretch, ...]:
        """Add answers for the earlier askers of a changed row; return the askers that are left."""
        for place, (start, stop) in enumerate(stretches, 1):
            for row_key, version in askers.store.scan(askers.codec.name, start, stop):
                if self.size_bytes >= env.limit("foreign_key_bytes", TOLD_BYTES_MAX):
                    return ((row_key, stop), *stretches[place:])
                cell = askers.by_store_key.get(row_key)
                if cell is None or not cell.dirty:
                    self.add(unpack_asker(row_key), version, right)
        return ()


def _changed(right: TablePartition, askers: AskersPartition) -> list[bytes]:
    """Return the keys of rows that the epoch changed, and that had askers before."""
    if askers.store.first_key(askers.codec.name) is None:
        return []
    keys = [cell.store_key for cell in right.dirty]
    rows = zip(keys, right.changes(keys), strict=True)
    return [key for key, row in rows if row.now != row.before and askers.are_any(key)]


def _both_asked(row: Change) -> tuple[Asked | None, Asked | None]:
    """Decode the question of a left row and its answer, as of the last commit and now."""
    before = None if row.before is None else unpack_asked(row.before)
    if row.now is row.before:
        return before, before
    return before, None if row.now is None else unpack_asked(row.now)


class ForeignKey(TableJoin):
    """A join by a key that the left rows have.

    Args:
        key_in: returns the foreign key in a value of the left table; None if it has none.

    Fields:
        state: also has the question of each left row, and its last answer.
        askers: table of the askers of each right row.
    """

    def __init__(
        self,
        left: StoredTable,
        right: StoredTable,
        kind: JoinKind,
        name: str,
        key_in: Callable[[Any], Any],
    ) -> None:
        super().__init__(left, right, kind, name)
        self._key_in = key_in
        self._places: dict[str, tuple[bytes, int]] = {}
        self.questions = self.topic("questions", right)
        self.answers = self.topic("answers", left)
        self.askers = self.table(f"{name}-askers", right, AskersPartition)
        self.witnesses.append((self.questions, self.askers))
        left.become(left.kind._replace(part=self._naming))
        right.is_sought = True
        self._read()

    def _naming(self, codec: Any, number: int, store: Any) -> NamingPartition:
        """Make a partition of the left table, which may be that of several joins."""
        joins = [
            join
            for join in self.registry
            if isinstance(join, ForeignKey) and join.left is self.left
        ]
        return NamingPartition(joins, codec, number, store)

    def _read(self) -> None:
        """Add the agents that take questions and answers."""
        state, askers = self.state, self.askers

        async def ask(stream: Any) -> None:
            async for batch in stream.batches():
                part = askers.part_for_write()
                for row_key, version in zip(batch.keys, batch.values, strict=True):
                    part.put(row_key, version)

        async def tell(stream: Any) -> None:
            async for batch in stream.batches():
                part = state.part_for_write()
                known = part.changes(batch.keys)
                for key, row, answer in zip(batch.keys, known, batch.values, strict=True):
                    if row.now is not None and is_same_question(row.now, answer):
                        part.put(key, answer)

        for topic, purpose, agent in (
            (self.questions, "questions", ask),
            (self.answers, "answers", tell),
        ):
            self.left.app.agent(topic, name=f"{self.name}-{purpose}")(agent)
            self.parts.append(f"agent:{self.name}-{purpose}")

    async def declare(self, sources: Mapping[str, Collection[str]]) -> None:
        """Make the topics; see `TableJoin.declare`."""
        if not self.right.followed:
            raise ConfigError(
                f"Join {self.name}: table {self.right.name} does not follow a topic. A foreign-key "
                "join needs that topic's partitioning to locate a key. No records were processed. "
                "Materialize the table from a topic: "
                f'app.Table("{self.right.name}").follow(changes). See app/docs/joins.md.'
            )
        naming = components_of(self.right.app)[TopicRegistry].naming
        named = {topic for topic in self.right.followed if topic in naming and naming[topic].keys}
        if named:
            raise ConfigError(
                f"Join {self.name}: the keys of {', '.join(sorted(named))} contain a Schema "
                "Registry id, which affects the partition that producers choose, so the join "
                f"cannot locate an entry of table {self.right.name}. No records were processed. "
                "Forward the changes to a topic with key_type=str, and have the table follow that "
                "topic."
            )
        if self.right.followed & {str(join.pairs) for join in self.registry}:
            raise ConfigError(
                f"Join {self.name}: table {self.right.name} follows another table-table join, "
                "whose results are not partitioned by their key. No records were processed. "
                "Forward the results to a topic with send() in an agent, and have the table follow "
                "that topic."
            )
        await super().declare(sources)

    def is_busy(self) -> bool:
        return super().is_busy() or self.askers.is_dirty()

    def question_of(self, value: Any) -> Question | None:
        """Return the question of a left row; None if it has no foreign key.

        Raises:
            SerializationError: the foreign key cannot be a key of the right table.
        """
        key = self._key_in(value)
        if key is None:
            return None
        record = current_record()
        version = 0 if record is None else record.offset
        place = self._places.get(key) if key.__class__ is str else None
        if place is None:
            place = self._place_of(key)
            if key.__class__ is str:
                if len(self._places) > _PLACES_KEPT:
                    self._places.clear()
                self._places[key] = place
        return Question(*place, version)

    def _place_of(self, key: Any) -> tuple[bytes, int]:
        """Return the stored form of a key of the right table, and its partition."""
        encoded, keys = self._of_topic.encode_key(key), self.right.followed_keys
        found = self._of_topic.decode_key(encoded) if isinstance(encoded, bytes) else None
        if found is None or (keys in PLAIN_KEYS and found.__class__ is not keys):
            raise SerializationError(
                f"Join {self.name}: the foreign key {key!r} is not a valid key for the topic that "
                f"table {self.right.name} follows. The entry was not stored. Make by= return the "
                "topic's key type, as in by=lambda row: str(row.number)."
            )
        # "7" and 7.0 may stand for the key 7, whose row is in the partition that 7 chooses.
        again = self._of_topic.encode_key(found)
        placed = again if isinstance(again, bytes) else encoded
        number = cast("int", partition_for(placed, self.right.partition_count))
        return self._of_right.store_key(found), number

    def _check_places(self, right: TablePartition) -> None:
        """Check some rows that the right table had before the join."""
        keys = self.right.followed_keys
        if keys not in PLAIN_KEYS:
            return
        for store_key, row in islice(right.store.scan(right.codec.name), _ROWS_CHECKED):
            key = self._of_right.key_of(store_key, row)
            # A topic of numbers takes them as text.
            if self._place_of(str(key) if keys is int else key)[1] != right.number:
                raise misplaced(self.right, key, right.number)

    def _stored_question(self, row: bytes, asked: Asked | None) -> Question | None:
        """Return the question of a left row that the epoch has not changed."""
        if asked is not None:
            return asked.question
        try:
            return self.question_of(self._of_left.decode_value(row))
        except Exception as error:
            raise ProcessingError(
                f"Join {self.name}: by= failed for {row!r:.200}, an entry that was in table "
                f"{self.left.name} before the join was added: {text_of(error).reason}. The current "
                "transaction was not committed. Make by= return None for such entries."
            ) from error

    @cached_property
    def _of_left(self) -> PlainCodec:
        return self.left.codec()

    @cached_property
    def _of_topic(self) -> Codecs:
        return self.right.codecs_of_changes()

    @cached_property
    def _of_right(self) -> PlainCodec:
        return self.right.codec()

    async def collect(self, out: Outgoing, clocks: TaskClocks) -> None:
        """Find what the epoch has changed on both sides, and send it."""
        for number in self.left.parts.keys() & self.state.parts.keys():
            task = TaskId(self.left.partition_count, number)
            await self._follow_left(out, number, self.reached_ms(clocks, task))
        for number in self.right.parts.keys() & self.askers.parts.keys():
            task = TaskId(self.right.partition_count, number)
            answers = self._answers(number)
            for to, records in answers.by_partition.items():
                await out.send(self.answers, to, records, self.reached_ms(clocks, task))

    async def _follow_left(self, out: Outgoing, number: int, at_ms: int | None) -> None:
        """Send the new questions of a partition's left rows, and their results."""
        left = cast("NamingPartition", self.left.parts[number])
        told = cast("JoinState", self.state.parts[number])
        changed = {cell.store_key for cell in (*left.dirty, *told.dirty)}
        touched, unsure = told.touched(changed, [left])
        keys, written = list(touched), left.questions[self]
        results: dict[bytes, Pair | None] = {}
        questions: dict[int, dict[bytes, bytes | None]] = defaultdict(dict)
        for key, row, of_told in zip(keys, left.changes(keys), told.changes(keys), strict=True):
            before, now = _both_asked(of_told)
            question = None
            if row.now is not None:
                known = None if key in unsure else now
                question = written[key] if key in written else self._stored_question(row.now, known)
            if key in unsure:
                stood = None if unsure[key] is None else STALE
            else:
                stood = last_sent(self.kind, row.before, before)
            after = step(self.kind, row.now, question, before, now, stood)
            if after.asked != now:
                told.put(key, after.asked and pack_asked(after.asked))
            if after.left is not None:
                asker = Asker(after.left.key, number, key)
                questions[after.left.number][pack_asker(asker)] = None
            if after.is_new and question is not None:
                asker = Asker(question.key, number, key)
                questions[question.number][pack_asker(asker)] = b"%d" % question.version
            if after.is_sent:
                told.give(results, after.pair, key, row, unsure)
        for to, records in questions.items():
            await out.send(self.questions, to, records, at_ms)
        if results:
            await self.send_pairs(out, number, results, at_ms)

    def _answers(self, number: int) -> _Answers:
        """Return the answers to new questions, and to old ones for rows that have changed."""
        right = self.right.parts[number]
        askers = cast("AskersPartition", self.askers.parts[number])
        is_first = not askers.is_checked
        if is_first:
            self._check_places(right)
            askers.is_checked = True
        answers = _Answers(number)
        asking = [(cell.store_key, cell.row) for cell in askers.dirty if cell.row]
        asking += askers.asked_before()
        new = [(unpack_asker(row_key), version) for row_key, version in asking]
        rows = right.changes([asker.wanted for asker, _ in new])
        for (asker, version), row in zip(new, rows, strict=True):
            answers.add(asker, version, row.now)
        untold = askers.untold()
        before, unfinished = dict(untold), 0
        for wanted in _changed(right, askers):
            before[wanted] = untold.pop(wanted, ()) or askers.still_untold(wanted)
            untold[wanted] = told_again(before[wanted], askers_of(wanted))
        for wanted, row in zip(untold, right.changes(list(untold)), strict=True):
            left = answers.tell(askers, untold[wanted], row.now)
            if left != before[wanted]:
                askers.put(untold_key(wanted), pack_stretches(left) if left else None)
            if left and not unfinished:
                askers.place = untold_key(wanted) + b"\x00"
            unfinished += bool(left)
        if is_first or askers.is_behind or unfinished:
            label = task_name(TaskId(self.right.partition_count, number))
            self.context.metrics.update(catalogue.ROWS_UNTOLD, unfinished, label, self.name)
        askers.is_behind = unfinished > 0 or any(before.values())
        return answers


class JoinWish(NamedTuple):
    """The arguments of ``table.join`` besides the tables, as the user gave them."""

    by: Any
    how: str
    name: str | None


def join_tables(left: StoredTable, right: Any, wish: JoinWish) -> Any:
    """Declare a join of two tables; returns the topic of its pairs."""
    if not isinstance(cast("object", right), CollectionT):
        raise ConfigError(
            f"table.join() takes a table, but got {right!r}. No records were processed. For a "
            "stream-stream join of two topics, use app.join(orders, payments, within=(0, 900)). "
            "See app/docs/joins.md."
        )
    name = wish.name or f"{left.name}-{right.name}"
    _check(left, right, name)
    kind = _kind(name, wish)
    if wish.by is not None:
        join = ForeignKey(left, right, kind, name, _key_in(left, name, wish.by))
        by = wish.by.field if isinstance(wish.by, FieldDescriptorT) else wish.by
        join.show(by if isinstance(by, str) else "a function of the left row")
        return join.pairs
    if left.partitions and right.partitions:  # else their topics decide, once they are known
        check_counts(name, left, right)
    join = EqualKeys(left, right, kind, name)
    join.show("key")
    return join.pairs


def _check(left: StoredTable, right: Any, name: str) -> None:
    check_plain(name, left, right)
    if left.app is not right.app:
        raise ConfigError(
            f"Join {name}: the two tables belong to different applications. No records were "
            "processed. Join tables of the same application."
        )
    if name in left.app.tables:
        raise ConfigError(
            f"A table or join named {name} already exists. No records were processed. Give this "
            "join a different name=."
        )


def _kind(name: str, wish: JoinWish) -> JoinKind:
    kinds = list(JoinKind) if wish.by is None else [JoinKind.INNER, JoinKind.LEFT]
    if wish.how not in kinds:
        why = "" if wish.by is None else " with by=, because the results have the left table's keys"
        raise ConfigError(
            f"Join {name}: how={wish.how!r} is not supported{why}. No records were processed. Use "
            f"one of {', '.join(kinds)}."
        )
    return JoinKind(wish.how)


def _key_in(left: StoredTable, name: str, by: Any) -> Callable[[Any], Any]:
    """Return the function that finds the foreign key in a value of the left table."""
    if isinstance(by, FieldDescriptorT):
        return by.getattr
    if not isinstance(by, str):
        if callable(by):
            return by
        raise ConfigError(
            f"Join {name}: by={by!r} is neither a field nor a function. No records were processed. "
            f"Specify the field of {left.name} that holds the foreign key."
        )
    model: Any = left.value_type
    if isinstance(model, type) and issubclass(model, Record):
        fields = model_fields(model)
        if by not in fields:
            raise ConfigError(
                f"Join {name}: {model.__name__} has no field {by!r}. No records were processed. "
                f"Use one of its fields: {', '.join(fields)}."
            )
    field = attrgetter(by)

    def key_in(value: Any) -> Any:
        return value.get(by) if isinstance(value, Mapping) else field(value)

    return key_in

"""The public class of the Kafka sink, and the records that it keeps in its progress topic.

progress/<scope>/<sink>/<partition>                      JSON: `_StoredProgress`
rejected/<scope>/<sink>/<partition>/<offset>/<topic id>  MessagePack: `RefusedMessage`
lost/<scope>/<sink>/                                     text: the loss that stops the delivery
resumed/<scope>/<sink>/<partition>                       JSON: `_StoredProgress` after a resume
ends/<scope>/<sink>/<partition>                          JSON: `_StoredEnds`
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from contextlib import contextmanager, suppress
from typing import Any, Final, Literal, cast

import msgspec

from onceflow.columns.lazy_pyarrow import is_columnar
from onceflow.decisions.outbox_progress import Progress
from onceflow.environment import env
from onceflow.errors import (
    ConfigError,
    DataAtRisk,
    LaterVersion,
    OnceflowError,
    ParticipantUnavailable,
    RowsRefused,
    SerializationError,
)
from onceflow.ids import is_same_topic
from onceflow.kafka.cli_transaction_writer import OutgoingRecord
from onceflow.kafka.configuration import ClientConfig
from onceflow.kafka.errors import CorruptedInTransit, describe_sink_error
from onceflow.kafka.record_size import RecordSizeLimit
from onceflow.limits import OUTBOX_UNTOLD_MAX, PREPARE_S_MAX
from onceflow.observe.logs import get_librdkafka_logger
from onceflow.observe.redaction import redact_text
from onceflow.output_name_suffix import add_name_suffix
from onceflow.settings import bootstrap_of, parse_kafka_numbers
from onceflow.sinks.gid import Scope, derive_sink_name, validate_sink_name
from onceflow.sinks.kafka.messages import (
    RecordEncoders,
    choose_partition,
    decode_message,
    serialize_record,
)
from onceflow.sinks.kafka.missing_records import (
    DeliveredMessage,
    build_ambiguity_error,
    find_missing_messages,
)
from onceflow.sinks.kafka.progress_log import ProgressLog
from onceflow.sinks.kafka.target import TargetCluster
from onceflow.sinks.kafka.topics import NotCompactedError, TopicReplacedError
from onceflow.sinks.lost_rows import LossDetectingSink, TargetLoss, build_loss_error
from onceflow.sinks.outbox import (
    BatchPolicy,
    OutboxRun,
    OutboxSink,
    ProgressChanges,
    ProgressMoved,
    RefusedMessage,
    parse_on_error_policy,
)
from onceflow.sinks.participant import EncodedRows
from onceflow.sinks.row_conversion import (
    build_sink_not_open_error,
    is_row_collection,
    to_rows_or_deletions,
)
from onceflow.sinks.write_steps import SteppedSink

_TOPIC_NAME: Final = re.compile(r"[A-Za-z0-9._-]{1,249}")
_PROGRESS_KEY: Final = re.compile(rb"progress/(\w+)/(\w+)/(-?\d+)")

_TOPICS_CHECK_S: Final = 1.0
"""How long a write relies on the topics' settings without reading them again."""

_REASON_CHARS: Final = 2_000

_REDELIVERY_BYTES: Final = 1024 * 1024
"""The size at which a transaction with lost records is committed."""

_DEAD_LETTER_BYTES: Final = 16_000
"""A message stays this far below the size limit, to leave room for a dead letter's headers."""


class _StoredProgress(msgspec.Struct):
    outbox_topic_id: str
    offset: int
    target_topic_id: str


class _StoredEnds(msgspec.Struct):
    target_topic_id: str
    offsets: dict[int, int]


class Kafka(OutboxSink, SteppedSink, LossDetectingSink):
    """Writes the values that an agent yields to a topic of another Kafka cluster, exactly once.

    An agent yields a value, a `KafkaRecord`, a `Delete` for a tombstone, or a list of these. The
    topic's consumers must use `isolation.level=read_committed`.

    Args:
        broker: The target's bootstrap servers, as `host:port,host:port`. A scheme is optional.
        topic: The name of the topic, which must exist.
        key_type: The type of the keys, as for `App.topic`.
        value_type: The type of the values, as for `App.topic`.
        key_serializer: The codec of the keys, as for `App.topic`.
        value_serializer: The codec of the values, as for `App.topic`.
        schema_registry: The URL of the target's Schema Registry. The default is the application's
            registry.
        client_config: librdkafka's options for the target, such as its credentials. None of the
            application's Kafka options apply to the target.
        progress_topic: The compacted topic of the target that stores the delivered offsets. The
            default is `onceflow-progress-<topic>`.
        name: 1 to 16 characters from `[a-z0-9_]`. The default is derived from `topic`.
        on_error: What happens to a record that the target rejects: `"dead_letter"` or `"stop"`.

    Raises:
        ConfigError: An argument is invalid.

    Internal:
        encoders: A worker replaces them with the codecs of ``schema_options``.
    """

    system = "Kafka"
    batch_policy = BatchPolicy(0, 4 * 1024 * 1024, PREPARE_S_MAX)
    can_start_during_outage = True
    loses_rows_with_progress = False

    def __init__(  # noqa: PLR0913 - as App.topic
        self,
        broker: str,
        *,
        topic: str,
        key_type: Any = None,
        value_type: Any = None,
        key_serializer: Any = None,
        value_serializer: Any = None,
        schema_registry: str | None = None,
        client_config: Mapping[str, Any] | None = None,
        progress_topic: str | None = None,
        name: str | None = None,
        on_error: Literal["dead_letter", "stop"] = "dead_letter",
    ) -> None:
        self.label = add_name_suffix(_check_topic_name("topic", topic))
        self._progress_topic = _check_topic_name(
            "progress_topic", progress_topic or f"onceflow-progress-{self.label}", self.label
        )
        self.name = derive_sink_name("kafka", topic) if name is None else validate_sink_name(name)
        self.on_error = parse_on_error_policy(on_error)
        self._config = ClientConfig(
            _parse_broker(broker),
            _parse_options(client_config or {}),
            group=self._progress_topic,
            logger=get_librdkafka_logger(),
        )
        self.where = f"the topic {self.label} at {self._config.bootstrap_servers}"
        self.schema_registry = schema_registry
        self.schema_options = {
            "key_type": key_type,
            "value_type": value_type,
            "key_serializer": key_serializer,
            "value_serializer": value_serializer,
        }
        self._row_options = self.schema_options
        self.encoders = RecordEncoders(str.encode, msgspec.json.encode)
        limits = RecordSizeLimit(self.label, self._config.options), RecordSizeLimit(self.label, {})
        self._message_bytes_max = max(each.producer_bytes for each in limits) - _DEAD_LETTER_BYTES
        self._target: TargetCluster | None = None
        self._scope = ""
        self._stored_loss: TargetLoss | None = None

    def encode(self, value: object) -> EncodedRows:
        items = cast("Sequence[object]", value) if is_row_collection(value) else [value]
        messages: list[bytes] = []
        try:
            for item in to_rows_or_deletions(value) if is_columnar(value) else items:
                record = serialize_record(item, self.encoders)
                messages.append(self._check_size(msgspec.msgpack.encode(record)))
        except ConfigError:
            raise
        except Exception as error:
            raise SerializationError(f"cannot encode a record for {self.where}: {error}") from error
        return EncodedRows(len(messages), sum(map(len, messages)), messages)

    def _check_size(self, message: bytes) -> bytes:
        if len(message) > self._message_bytes_max:
            raise SerializationError(
                f"it has {len(message)} bytes, but the limit is {self._message_bytes_max} "
                f"(message.max.bytes in the sink's client_config, less {_DEAD_LETTER_BYTES})"
            )
        return message

    def open(self, scope: Scope) -> str:
        self.close()
        self._scope = scope.scope
        self._stored_loss = None
        try:
            self._target = TargetCluster(
                self._config, self.label, self._progress_topic, self.write_steps
            )
            with self._use_target(permanent=ConfigError) as target:
                target.deadline_s += PREPARE_S_MAX  # A new cluster creates its transaction log.
                target.connect_producer()
        except ConfigError as error:
            self.close()
            reason = redact_text(describe_sink_error(error)).rstrip(".")
            raise ConfigError(
                f"Cannot open {self.where}: {reason}. See 'onceflow docs sinks-kafka'."
            ) from None
        # Without the topics' ids, so that waiting records can be delivered to a recreated topic.
        return hashlib.sha256(f"{target.topics.cluster_id}/{self.label}".encode()).hexdigest()[:16]

    def take_over_partitions(self, numbers: AbstractSet[int]) -> None:
        if numbers:
            with self._use_target() as target:
                target.fence_writers({*map(self._build_key, numbers)})
        elif self._target is not None:
            self._target.release_clients()

    def progress(self) -> Mapping[int, Progress]:
        found = self._read_progress(lambda log: log.list_keys(self._build_prefix("progress")))
        return found.get((self._scope, self.name), {})

    def read_partition_progress(self, numbers: AbstractSet[int]) -> Mapping[int, Progress]:
        found = self._read_progress(lambda _: [*map(self._build_key, numbers)])
        if self._target is not None:
            self._target.truncation.check_end_offsets_if_due()
        self._stop_after_loss()
        return found.get((self._scope, self.name), {})

    def read_all_progress(self) -> Mapping[tuple[str, str], Mapping[int, Progress]]:
        return self._read_progress(lambda log: log.list_keys(b"progress/"))

    def _read_progress(
        self, select: Callable[[ProgressLog], list[bytes]]
    ) -> dict[tuple[str, str], dict[int, Progress]]:
        found: dict[tuple[str, str], dict[int, Progress]] = {}
        with self._use_target() as target:
            loss_key = self._build_prefix("lost")
            values = target.read(lambda log: [*select(log), loss_key])
            self._adopt_ends(target)
            problem = values.get(loss_key, b"").decode(errors="replace")
            self._stored_loss = TargetLoss(problem) if problem else None
            for key, value in values.items():
                parts = _PROGRESS_KEY.fullmatch(key)
                if parts and (row := self._decode_progress(target, value)):
                    scope, name, number = map(bytes.decode, parts.groups())
                    found.setdefault((scope, name), {})[int(number)] = row
        return found

    def _adopt_ends(self, target: TargetCluster) -> None:
        for value in target.take_ends(self._build_prefix("ends")):
            stored = self._decode(msgspec.json.decode, value, _StoredEnds)
            if is_same_topic(stored.target_topic_id, target.topics.ids[self.label]):
                target.truncation.adopt_ends(stored.offsets)

    def _encode_ends(
        self, target: TargetCluster, number: int, ends: dict[int, int]
    ) -> tuple[bytes, bytes]:
        """Return a record for the progress topic. Only the owner of ``number`` writes its key."""
        value = msgspec.json.encode(_StoredEnds(target.topics.ids[self.label], ends))
        return b"%b%d" % (self._build_prefix("ends"), number), value

    def _decode_progress(self, target: TargetCluster, value: bytes | None) -> Progress | None:
        """Return None if the progress is missing, or belongs to another or an earlier topic."""
        if value is None:
            return None
        stored = self._decode(msgspec.json.decode, value, _StoredProgress)
        is_valid = is_same_topic(stored.target_topic_id, target.topics.ids[self.label])
        return Progress(stored.outbox_topic_id, stored.offset) if is_valid else None

    def _decode[T](self, decode: Callable[..., Any], value: bytes, kind: type[T]) -> T:
        try:
            return decode(value, type=kind)
        except (msgspec.DecodeError, UnicodeError) as error:
            raise LaterVersion(
                f"A later version of onceflow, or another program, wrote to {self._progress_topic} "
                f"({error}). No more records will be written to {self.where}. Upgrade this worker."
            ) from error

    def write(self, runs: Sequence[OutboxRun]) -> None:
        self.write_steps.begin_write()
        self.write_steps.run(lambda: self._write(runs))

    def _write(self, runs: Sequence[OutboxRun]) -> None:
        self._stop_after_loss()
        changes: dict[int, tuple[Progress | None, Progress]] = {}
        rejected: dict[bytes, bytes] = {}
        for run in runs:
            expected = None if run.expected is None else Progress(run.topic_id, run.expected)
            first, _ = changes.get(run.number, (expected, None))
            changes[run.number] = first, Progress(run.topic_id, run.next_offset)
            if run.refusal is not None:
                place = run.topic_id, run.number, run.offsets[0]
                message = RefusedMessage(*place, run.refusal[:_REASON_CHARS], run.messages[0])
                rejected[self._build_rejection_key(message)] = msgspec.msgpack.encode(message)
        with self._use_target(_TOPICS_CHECK_S) as target:
            accepted = [run for run in runs if run.refusal is None]
            records = [each for run in accepted for each in self._list_records(target, run)]
            if not self._begin(target, changes, rejected):
                raise ProgressMoved(f"Another worker has delivered records to {self.where}.")
            try:
                self._send(target, records, min(changes, default=0))
            except CorruptedInTransit:
                raise
            except SerializationError as error:
                raise self._build_rejection(error, None) from error
            target.topics.check_ids(target.deadline_s)  # Producers address topics by name.
        self._stop_after_loss()

    def _send(self, target: TargetCluster, records: Sequence[OutgoingRecord], number: int) -> None:
        """Add records of the outbox partition ``number`` or later ones, and their end offsets."""
        self._adopt_ends(target)
        target.send(records, target.truncation.build_callbacks(records))
        target.truncation.finish_sending()
        ends = self._encode_ends(target, number, target.truncation.ends)
        target.send([OutgoingRecord(self._progress_topic, 0, *ends)])

    def _stop_after_loss(self) -> None:
        """Raise the error for a known loss, once the progress topic has it for other workers."""
        if not self._stored_loss and self._target and (problem := self._target.truncation.problem):
            self._store_loss(TargetLoss(problem))
        if self._stored_loss:
            raise build_loss_error(self, self._stored_loss)

    def _store_loss(self, loss: TargetLoss, messages: Sequence[DeliveredMessage] = ()) -> None:
        with self._use_target() as target:
            runs = (OutboxRun(n, "", at, at + 1, [at], [each]) for n, at, _, each in messages)
            records = [each for run in runs for each in self._list_records(target, run)]
            # The new transaction aborts an open one.
            target.begin({self._build_prefix("lost"): loss.problem.encode()}, lambda _: True)
            target.send(records)
            target.commit()
        self._stored_loss = loss

    def find_loss(self) -> TargetLoss | None:
        self._read_progress(lambda _: [])
        if self._stored_loss:
            return self._stored_loss
        with self._use_target(_TOPICS_CHECK_S) as target:
            target.truncation.check_end_offsets(target.deadline_s)
        return TargetLoss(problem) if (problem := target.truncation.problem) else None

    def read_resume_points(self) -> dict[int, Progress]:
        """Return the offsets before which an operator has decided about missing records."""
        prefix = self._build_prefix("resumed")
        with self._use_target() as target:
            values = target.read(lambda log: log.list_keys(prefix))
            rows = {key: self._decode_progress(target, value) for key, value in values.items()}
        return {int(key.removeprefix(prefix)): row for key, row in rows.items() if row}

    def find_missing_messages(
        self, read_delivered: Callable[[], Iterable[DeliveredMessage]]
    ) -> list[DeliveredMessage]:
        """Return the messages that the topic lacks, or raise `ConfigError` if that is unknown."""
        with self._use_target() as target:
            bounds = target.topics.read_bounds(target.deadline_s)
        if target.topics.is_compacted:
            raise build_ambiguity_error(self.label, "compaction removes records too")
        return find_missing_messages(self._config, target.topics, bounds, read_delivered)

    def deliver_again(self, missing: Sequence[DeliveredMessage]) -> None:
        """Commit lost messages without changing the progress. The loss stays stored."""
        if (loss := self.find_loss()) is None:
            return
        self._store_loss(loss)  # Even aborted records would refill the offsets that show it.
        start = size_bytes = 0
        for end, each in enumerate(missing, 1):
            size_bytes += len(each.message)
            if size_bytes >= _REDELIVERY_BYTES or end == len(missing):
                self._store_loss(loss, missing[start:end])
                start, size_bytes = end, 0

    def clear_loss(self, changes: ProgressChanges) -> None:
        with self._use_target() as target:
            prefixes = self._build_prefix("ends"), self._build_prefix("lost")
            stale = dict.fromkeys(target.list_keys(prefixes))
            bounds = target.topics.read_bounds(target.deadline_s)
        key, ends = self._encode_ends(target, 0, {n: each.high for n, each in bounds.items()})
        if not self._move_progress(changes, {**stale, key: ends}):
            raise ProgressMoved(f"A worker has delivered records to {self.where}.")
        self._stored_loss = None

    def _list_records(self, target: TargetCluster, run: OutboxRun) -> list[OutgoingRecord]:
        records: list[OutgoingRecord] = []
        for index, message in enumerate(run.messages):
            try:
                each = decode_message(message)
                target.topics.check_record(each)
            except SerializationError as error:
                raise self._build_rejection(error, index) from error
            number = choose_partition(each, run.number, target.topics.partition_count)
            fields = each.key, each.value, each.timestamp_ms, each.headers
            records.append(OutgoingRecord(self.label, number, *fields))
        return records

    def _build_rejection(self, error: SerializationError, index: int | None) -> RowsRefused:
        return RowsRefused(f"{self.where} rejects a record: {error}", culprit=index)

    def _begin(
        self, target: TargetCluster, changes: ProgressChanges, others: Mapping[bytes, bytes | None]
    ) -> bool:
        def is_expected(log: ProgressLog) -> bool:
            return all(
                self._decode_progress(target, log.get(self._build_key(number))) == expected
                for number, (expected, _) in changes.items()
            )

        topic_id = target.topics.ids[self.label]
        rows = {
            self._build_key(number): msgspec.json.encode(_StoredProgress(*new, topic_id))
            for number, (_, new) in sorted(changes.items())
        }
        return target.begin({**rows, **others}, is_expected)

    def commit(self) -> None:
        with self._use_target(float("inf")) as target:
            target.commit()
            target.truncation.record_commit()

    def replace_progress(self, number: int, expected: Progress | None, new: Progress) -> bool:
        return self.replace_many_progress({number: (expected, new)})

    def replace_many_progress(self, changes: ProgressChanges) -> bool:
        self._move_progress(changes, {})
        return True

    def _move_progress(
        self, changes: ProgressChanges, others: Mapping[bytes, bytes | None]
    ) -> bool:
        """Set the progress without a delivery, so earlier messages no longer count as missing."""
        with self._use_target() as target:
            prefix, topic_id = self._build_prefix("resumed"), target.topics.ids[self.label]
            points = {
                b"%b%d" % (prefix, number): msgspec.json.encode(_StoredProgress(*new, topic_id))
                for number, (expected, new) in changes.items()
                if number >= 0 and (expected or new.offset)
            }
            if is_expected := self._begin(target, changes, {**points, **others}):
                target.commit()
        return is_expected

    def untold(self, numbers: AbstractSet[int]) -> list[RefusedMessage]:
        return self.list_rejected(numbers)[:OUTBOX_UNTOLD_MAX]

    def list_rejected(self, numbers: AbstractSet[int]) -> list[RefusedMessage]:
        """Return all rejected messages of these partitions that have no dead letter yet."""
        prefix = self._build_prefix("rejected")
        wanted = tuple(b"%b%d/" % (prefix, number) for number in numbers)
        with self._use_target(_TOPICS_CHECK_S) as target:
            values = target.read(lambda log: log.list_keys(wanted)).values()
        found = [self._decode(msgspec.msgpack.decode, each, RefusedMessage) for each in values]
        return sorted(found, key=lambda each: (each.number, each.offset))

    def told(self, messages: Sequence[RefusedMessage]) -> None:
        self._delete_keys([*map(self._build_rejection_key, messages)])

    def delete_bookkeeping(self) -> bool:
        with self._use_target() as target:
            prefixes = tuple(map(self._build_prefix, ("progress", "resumed", "lost", "ends")))
            found = target.read(lambda log: log.list_keys(prefixes))
        self._delete_keys([*found])
        return True

    def _delete_keys(self, keys: Sequence[bytes]) -> None:
        with self._use_target(_TOPICS_CHECK_S) as target:
            if keys and target.begin(dict.fromkeys(keys), lambda _: True):
                target.commit()

    def format_outbox_message(self, message: bytes) -> str:
        with suppress(OnceflowError):
            _, *fields = msgspec.structs.asdict(decode_message(message)).items()
            return " ".join(f"{name}={each!r}" for name, each in fields)
        return repr(message)

    def close(self) -> None:
        target, self._target = self._target, None
        if target is not None:
            target.release_clients()
            target.topics.close()

    def _build_prefix(self, kind: str) -> bytes:
        return f"{kind}/{self._scope}/{self.name}/".encode()

    def _build_key(self, number: int) -> bytes:
        return b"%b%d" % (self._build_prefix("progress"), number)

    def _build_rejection_key(self, message: RefusedMessage) -> bytes:
        place = f"{message.number}/{message.offset}/{message.topic_id}"
        return self._build_prefix("rejected") + place.encode()

    @contextmanager
    def _use_target(
        self, checked_within_s: float = 0.0, permanent: type[ConfigError] = NotCompactedError
    ) -> Generator[TargetCluster]:
        """Provide the clients for one call. After an error, abort the transaction.

        A missing ACL or topic counts as an outage, so that the worker's other output continues.
        """
        target = self._target
        if target is None:
            raise build_sink_not_open_error("Kafka sink")
        target.deadline_s = env.monotonic() + PREPARE_S_MAX
        try:
            if env.monotonic() - target.topics.refreshed_s >= checked_within_s:
                target.topics.refresh(target.deadline_s)
            yield target
        except ProgressMoved, RowsRefused, LaterVersion, TopicReplacedError, permanent:
            target.abort()
            raise
        except OnceflowError as error:
            target.abort()
            if isinstance(error, DataAtRisk):  # A reader has lost its position, so start over.
                target.release_clients()
            reason = redact_text(describe_sink_error(error))
            raise ParticipantUnavailable(f"{self.where}: {reason}") from None


def _check_topic_name(argument: str, name: object, taken: str = "") -> str:
    if not (isinstance(name, str) and _TOPIC_NAME.fullmatch(name)) or name == taken:
        raise ConfigError(
            f"The Kafka sink has {argument}={name!r}. No records were processed. Give topic and "
            "progress_topic as different strings of at most 249 letters, digits, '.', '_' and '-'."
        )
    return name


def _parse_options(options: Mapping[str, Any]) -> dict[str, Any]:
    try:
        return parse_kafka_numbers({k: v for k, v in options.items() if v is not None})
    except (AttributeError, TypeError, ValueError) as error:
        raise ConfigError(
            f"The client_config of a Kafka sink is invalid ({error}). No records were processed. "
            "Give a dict of librdkafka's options."
        ) from None


def _parse_broker(broker: object) -> str:
    if isinstance(broker, str):
        with suppress(ConfigError):  # Its message would quote a password.
            return bootstrap_of(broker)
    raise ConfigError(
        "The broker of a Kafka sink is not host:port or a comma-separated list of such addresses. "
        "No records were processed. Pass credentials and other options as client_config."
    )

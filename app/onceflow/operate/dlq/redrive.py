"""Replays (redrives) dead letters to their original topics, each exactly once.

Each batch of records is sent in one Kafka transaction, together with one receipt per record. A
receipt marks a dead letter as replayed. All replay commands of an application share a transactional
id. So a new command fences an earlier command and aborts its open transaction. A command can
therefore be killed, restarted or run twice, and nothing is sent twice.

A replayed record is appended to the partition that `key_placement` chooses. It keeps its key, value
and headers. It also keeps its timestamp, unless that is overridden. The replay adds these headers:

- The position of the dead letter.
- The application and the agents that failed, so that other readers of the topic do not process the
  record again.
- The event time, if it was overridden or is so old that retention would delete the record unread.
- The origin of its idempotency keys, if the dead letter lacks it; see `key_origins`.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import replace
from enum import StrEnum
from itertools import accumulate
from typing import Any, NamedTuple

import orjson

from onceflow.decisions.order.sort_state import SORT_HEADER
from onceflow.decisions.upgrade.cutover import UpgradeStage
from onceflow.engine.adapter.faust_settings import resolve_replication_factor
from onceflow.engine.clients.kafka_clients import transactional_id
from onceflow.engine.clients.topic_correction import COMPACT_ONLY
from onceflow.engine.clients.topic_creation import (
    can_retention_delete_live_keys,
    format_alter_command,
    max_safe_record_age_ms,
)
from onceflow.engine.execution.key_origins import KeyOrigin, read_key_origin
from onceflow.engine.execution.output_timestamp_policy import (
    EventTimeHeader,
    prepare_resend_time,
    strip_time_header,
)
from onceflow.engine.failures.dead_letters import NO_OFFSET, READERS, add_readers_header
from onceflow.engine.metadata.upgrade_records import find_role
from onceflow.errors import ConfigError, DataAtRisk, TopologyError
from onceflow.ids import Partition
from onceflow.kafka.admin import KafkaAdmin, set_topic_configs
from onceflow.kafka.changelog_reader import read_to_end
from onceflow.kafka.cli_transaction_writer import CliTransactionWriter, OutgoingRecord
from onceflow.kafka.configuration import ClientConfig
from onceflow.kafka.record_size import RecordSizeLimit, measure_record_room_bytes
from onceflow.kafka.records import Headers
from onceflow.kafka.replication import build_in_sync_config
from onceflow.limits import REPLAY_BYTES_MAX, REPLAY_DEAD_LETTERS_MAX
from onceflow.operate.dlq.dead_letters import (
    DeadLetter,
    DeadLetterId,
    DeadLetterQueue,
    RedriveReceipt,
    get_source_partition,
)
from onceflow.operate.dlq.key_placement import KeyPlacement, find_destination
from onceflow.operate.lag import read_offset_backup_topic
from onceflow.operate.upgrade_version_history import AppVersionFamily

REPLAY_HEADER = "onceflow-replay-of"
"""The header that links a replayed record to its dead letter.

The value is the dead letter's position: ``topic/partition/offset``.
"""


def build_replay_tag(queue: str, place: tuple[int, int]) -> bytes:
    """Return the `REPLAY_HEADER` value for the dead letter at ``place`` in the topic ``queue``."""
    return f"{queue}/{place[0]}/{place[1]}".encode()


class RedriveStatus(StrEnum):
    """The status of a dead letter: ready to be replayed, or the reason why it is not."""

    READY = "ready"
    REPLAYED = "replayed"
    """The record was already replayed, and is skipped."""
    NO_ORIGIN = "no_origin"
    """The dead letter holds an oversized result, or another program wrote it."""
    NO_PARTITION = "no_partition"
    """The topic or partition that the failed record came from no longer exists."""
    NO_READER = "no_reader"
    """The record came from an internal topic that no agent reads any more.

    The names of internal topics derive from names in the application, so a rename can cause this.
    """
    RECORD_GONE = "record_gone"
    """The record was too large to copy to the DLQ, and its original topic no longer has it."""
    REPROCESSED = "reprocessed"
    """The dead letter is obsolete: an application reset has reprocessed the original record."""
    SHADOW_MODE = "shadow_mode"
    """The record failed during a blue/green upgrade, and needs no replay.

    It failed in a version that was in shadow mode (output suppressed), and that has since
    become active. The other version was active at the time, and emitted the record's output.
    """
    SUPERSEDED = "superseded"
    """This status and the following ones are harms; see `HarmName` and `replay_harms`."""
    LATE = "late"
    REPEATED_INPUT = "repeated_input"
    MISROUTED = "misrouted"
    LOST_INPUT = "lost_input"


class PlannedRedrive(NamedTuple):
    """A selected dead letter, and whether it can be replayed."""

    letter: DeadLetter
    standing: RedriveStatus


def plan_redrive(
    dead_letters: Iterable[DeadLetter],
    receipts: Mapping[DeadLetterId, RedriveReceipt],
    partition_counts: Mapping[str, int],
    is_retained: Callable[[DeadLetter], bool],
    orphaned_topics: Collection[str] = (),
    dlq: DeadLetterQueue | None = None,
) -> list[PlannedRedrive]:
    """Decide which of the selected dead letters can be replayed.

    Args:
        dead_letters: The selected dead letters.
        receipts: The receipts of the dead letters that were already replayed.
        partition_counts: The partition count of each topic that the records came from.
        is_retained: Returns whether a dead letter's original record is still in its topic.
            This matters only if the dead letter does not contain the whole record.
        orphaned_topics: The topics that the application no longer reads.
        dlq: The queue that holds the dead letters. If it is given, resets and blue/green
            upgrades are considered too. For example, a record is not replayed if a reset
            has already caused it to be processed again.
    """

    def determine_redrive_status(dead_letter: DeadLetter) -> RedriveStatus:
        source = get_source_partition(dead_letter)
        if dead_letter.place in receipts:
            return RedriveStatus.REPLAYED
        if source is None:
            return RedriveStatus.NO_ORIGIN
        if source.number >= partition_counts.get(source.topic, 0):
            return RedriveStatus.NO_PARTITION
        if (
            obstacle := _find_redrive_obstacle(dlq, dead_letter, source.topic, orphaned_topics)
        ) is not None:
            return obstacle
        if not dead_letter.is_whole and not is_retained(dead_letter):
            return RedriveStatus.RECORD_GONE
        return RedriveStatus.READY

    return [PlannedRedrive(letter, determine_redrive_status(letter)) for letter in dead_letters]


def _find_redrive_obstacle(
    dlq: DeadLetterQueue | None,
    dead_letter: DeadLetter,
    topic: str,
    orphaned_topics: Collection[str],
) -> RedriveStatus | None:
    """Return the reason why a dead letter must not be replayed, or None.

    A replay is ruled out if the record would be processed twice, or if no agent would read it.
    """
    is_read = topic not in orphaned_topics
    if dlq is not None and dlq.is_reprocessed_by_reset(dead_letter):
        return RedriveStatus.REPROCESSED
    if dlq is not None and (routing := dlq.shared_routing) is not None:
        if routing.is_stale_shadow_failure(dead_letter):
            return RedriveStatus.SHADOW_MODE
        # ``orphaned_topics`` is known only for the version whose code is imported.
        is_imported = routing.get_recipient_version(dead_letter) == dlq.app_id
        if not is_imported or routing.owner != dlq.app_id:
            is_read = routing.is_topic_read_by_recipient(dead_letter, topic) and (
                is_read or not is_imported
            )
    return None if is_read else RedriveStatus.NO_READER


def _collect_source_topics(dead_letters: Iterable[DeadLetter]) -> set[str]:
    sources = map(get_source_partition, dead_letters)
    return {source.topic for source in sources if source is not None}


async def fetch_source_partition_counts(
    config: ClientConfig, dead_letters: Iterable[DeadLetter]
) -> dict[str, int]:
    """Return the partition count of each topic that the dead letters came from."""
    topics = _collect_source_topics(dead_letters)
    with closing(KafkaAdmin(config)) as admin:
        found = await admin.describe_topics(topics)
    return {name: topic.partition_count for name, topic in found.items()}


async def fetch_max_record_ages_ms(
    config: ClientConfig, dead_letters: Iterable[DeadLetter]
) -> dict[str, int | None]:
    """Return how old a replayed dead letter's timestamp may be, for each destination topic.

    With an older timestamp, the topic could reject the record, or delete it before it is
    read. None means that the topic has no limit. See `max_safe_record_age_ms`.
    """
    topics = _collect_source_topics(dead_letters)
    with closing(KafkaAdmin(config)) as admin:
        try:
            found = await admin.fetch_topic_configs(topics)
        except ConfigError:  # Without the DescribeConfigs ACL, only the present time is safe.
            return dict.fromkeys(topics, 0)
    return {name: max_safe_record_age_ms(settings) for name, settings in found.items()}


def recover_original_record(config: ClientConfig, dead_letter: DeadLetter) -> OutgoingRecord | None:
    """Return the original record of a dead letter, or None if it cannot be found.

    A record that was too large for the DLQ is read from its original topic, with blocking I/O.
    """
    origin = dead_letter.origin
    if origin is None:
        return None
    if dead_letter.is_whole:
        place, headers = (origin.topic, origin.partition), list(dead_letter.headers)
        return OutgoingRecord(
            *place, dead_letter.key, dead_letter.value, origin.timestamp_ms, headers
        )
    partition = Partition(origin.topic, origin.partition)
    offset = origin.offset if dead_letter.log_offset is None else dead_letter.log_offset
    try:
        readings = read_to_end(config, partition, offset)
        run = next((run for runs, _ in readings for run in runs), None)
    except DataAtRisk:
        # The offset is beyond the end of the topic, so the topic was deleted and created again.
        return None
    if run is None or run.offsets[0] != offset:
        return None
    if dead_letter.log_offset is None and origin.timestamp_ms not in (
        None,
        run.kafka_timestamps[0],
    ):
        return None  # A recreated topic has another record at this offset.
    stored = run.headers[0] if run.headers else None
    headers = [each for each in stored or () if each[0] != SORT_HEADER]
    return OutgoingRecord(*partition, run.keys[0], run.values[0], run.kafka_timestamps[0], headers)


async def ensure_receipt_topic(app: Any, dlq: DeadLetterQueue) -> DeadLetterQueue:
    """Create the topic that tracks replayed dead letters, if it does not exist.

    Return ``dlq``, or a copy of it that is updated to say that the topic exists.
    """
    if dlq.has_notes:
        with closing(KafkaAdmin(dlq.config)) as admin:
            await _keep_receipts(admin, dlq.config.bootstrap_servers, dlq.replayed_topic)
        return dlq
    if not app.conf.topic_allow_declare:
        raise TopologyError(
            f"The topic {dlq.replayed_topic}, which tracks replayed dead-letter records, does not "
            "exist, and topic_allow_declare is off. Nothing was sent. Create it with one "
            "partition and cleanup.policy=compact."
        )
    with closing(KafkaAdmin(dlq.config)) as admin:
        queues = (await admin.describe_topics([dlq.topic])).values()
        replicas = max([resolve_replication_factor(app), *(e.replication_factor for e in queues)])
        config = {**COMPACT_ONLY, **build_in_sync_config(replicas)}
        await admin.create_topic(dlq.replayed_topic, 1, replication_factor=replicas, config=config)
    return replace(dlq, has_notes=True)


async def _keep_receipts(admin: KafkaAdmin, brokers: str, topic: str) -> None:
    """Turn off the retention of the topic, after which a dead letter could be replayed twice."""
    config: dict[str, str] = {}
    with suppress(ConfigError):  # Commands also run without the DescribeConfigs ACL.
        config = (await admin.fetch_topic_configs([topic]))[topic]
    if can_retention_delete_live_keys(config):
        try:
            await set_topic_configs(admin, {topic: COMPACT_ONLY})
        except ConfigError as error:
            raise ConfigError(
                f"The topic {topic} deletes records by age or size, so dead-letter records could "
                f"be replayed twice, and this command may not change that ({error}). Nothing was "
                f"sent. Run: {format_alter_command(brokers, topic, COMPACT_ONLY)}"
            ) from error


def redrive_dead_letters(
    dlq: DeadLetterQueue,
    dead_letters: Sequence[DeadLetter],
    receipt: RedriveReceipt,
    on_progress: Callable[[int, int], None],
    time_ms: int | None = None,
    max_ages_ms: Mapping[str, int | None] | None = None,
    placements: Mapping[str, KeyPlacement] | None = None,
) -> int:
    """Send dead letters back to their original topics, and return how many were sent.

    A dead letter is skipped if another command has replayed it in the meantime. This call does
    blocking I/O.

    Args:
        dlq: the dead-letter queue.
        dead_letters: the dead letters to send.
        receipt: says who replays the records, and when. It is stored for each dead letter.
        on_progress: receives the numbers of sent and of remaining dead letters.
        time_ms: if given, replaces the event time of every record.
        max_ages_ms: how old a record's timestamp may be, by topic; see `fetch_max_record_ages_ms`.
        placements: the topics whose keys have moved; see `find_key_placements`.

    Raises:
        OutcomeUnknown, Unreachable: Kafka did not respond. A retry is safe, because it skips the
            records that were sent.
        SerializationError: a record is too large to send.
        DataAtRisk: the cutover of a blue/green upgrade has begun since the replay was planned.
    """
    remaining, sent = dead_letters, 0
    owner = dlq.app_id if dlq.routing is None else dlq.routing.owner
    sizes = [measure_record_room_bytes(e.key, e.value, e.headers) for e in dead_letters]
    limit_bytes = max([RecordSizeLimit("", dlq.config.options).producer_bytes, *sizes])
    options = {**dlq.config.options, "message.max.bytes": str(limit_bytes)}
    config = replace(dlq.config, options=options)
    with CliTransactionWriter(config, redrive_transactional_id(owner)) as writer:
        while remaining:
            if not writer.holds_transactional_id:
                writer.take_over()
                # The previous replay with this id may have committed more receipts.
                receipts = dlq.read_receipts()
                remaining = [each for each in remaining if each.place not in receipts]
                continue
            batch = take_next_transaction_batch(remaining)
            copies = dict(
                _build_replayed_records(dlq, batch, time_ms, max_ages_ms or {}, placements or {})
            )
            if dlq.shared_routing is None:
                writer.write(
                    [
                        *copies.values(),
                        *(_build_receipt_record(dlq, each, receipt) for each in copies),
                    ]
                )
            else:
                _commit_redrive_unless_cutting_over(
                    writer, dlq, dlq.shared_routing.family, copies, receipt
                )
            sent += len(copies)
            remaining = remaining[len(batch) :]
            on_progress(sent, len(remaining))
    return sent


def discard_dead_letters(
    dlq: DeadLetterQueue, places: Sequence[DeadLetterId], receipt: RedriveReceipt
) -> None:
    """Record that nobody intends to replay these dead letters. This call does blocking I/O."""
    owner = dlq.app_id if dlq.routing is None else dlq.routing.owner
    with CliTransactionWriter(dlq.config, redrive_transactional_id(owner)) as writer:
        for start in range(0, len(places), REPLAY_DEAD_LETTERS_MAX):
            if not writer.holds_transactional_id:
                writer.take_over()
            batch = places[start : start + REPLAY_DEAD_LETTERS_MAX]
            writer.write([_build_receipt_record(dlq, e, receipt, is_discard=True) for e in batch])


def redrive_transactional_id(owner: str) -> str:
    """Return the transactional id for replaying the dead letters of the application ``owner``."""
    return transactional_id(owner, "dead-letter-replay")


def _commit_redrive_unless_cutting_over(
    writer: CliTransactionWriter,
    dlq: DeadLetterQueue,
    family: AppVersionFamily,
    copies: Mapping[DeadLetterId, OutgoingRecord],
    receipt: RedriveReceipt,
) -> None:
    """Send dead-lettered records again, and mark them as replayed, in one transaction.

    ``copies`` maps the id of each dead letter to the record to send. If a blue/green cutover
    has begun, abort the transaction and raise an error.
    """

    def deliver_and_yield_receipts() -> Iterator[OutgoingRecord]:
        # Produce before checking. A cutover that begins after the check then sees the records, and
        # cannot leave them unprocessed in a repartition topic.
        offsets = writer.produce_and_get_offsets(copies.values())
        if (
            find_role(read_offset_backup_topic(dlq.config, family.active)).stage
            is not UpgradeStage.ACTIVE
        ):
            writer.take_over()  # This aborts the transaction, which would block consumers.
            raise build_cutover_in_progress_error(family.active)
        for (place, copy), offset in zip(copies.items(), offsets, strict=True):
            located = receipt._replace(offset=offset, partition=copy.number)
            yield _build_receipt_record(dlq, place, located)

    writer.write(deliver_and_yield_receipts())


def build_cutover_in_progress_error(active: str) -> DataAtRisk:
    return DataAtRisk(
        f"{active} is handing over to another version, so it is not known which version would "
        "process the records. No further records were replayed. Run the command again after the "
        "cutover. See 'onceflow docs blue-green'."
    )


def _build_receipt_record(
    dlq: DeadLetterQueue,
    dead_letter_id: DeadLetterId,
    receipt: RedriveReceipt,
    *,
    is_discard: bool = False,
) -> OutgoingRecord:
    fields = {name: value for name, value in receipt._asdict().items() if value is not None}
    key = dlq.build_receipt_key(dead_letter_id, is_discard=is_discard)
    return OutgoingRecord(dlq.replayed_topic, 0, key, orjson.dumps(fields))


def take_next_transaction_batch(dead_letters: Sequence[DeadLetter]) -> Sequence[DeadLetter]:
    """Return as many dead letters from the start of the list as fit into one transaction.

    The first dead letter is always included, whatever its size.
    """
    sizes_bytes = list(
        accumulate(_estimate_record_bytes(each) for each in dead_letters[:REPLAY_DEAD_LETTERS_MAX])
    )
    # The record that reaches the size limit is still included.
    return dead_letters[: bisect_left(sizes_bytes, REPLAY_BYTES_MAX) + 1][:REPLAY_DEAD_LETTERS_MAX]


def _estimate_record_bytes(dead_letter: DeadLetter) -> int:
    """Estimate the size of the record that a replay of this dead letter sends."""
    # The size of a record that was too large for the DLQ is unknown, so assume a full transaction.
    return dead_letter.size_bytes if dead_letter.is_whole else REPLAY_BYTES_MAX


def _ensure_key_origin(dlq: DeadLetterQueue, letter: DeadLetter, record: OutgoingRecord) -> Headers:
    """Return the record's headers. A dead letter without a key origin had a shared key."""
    headers, topic, failed = record.headers or [], record.topic, letter.origin
    if failed is None or not letter.agent or failed.offset >= NO_OFFSET:
        return headers
    # The position of a redirected record is that of another record in its new topic.
    routing = dlq.shared_routing
    is_redirected = routing is not None and topic in routing.repartition_topic_map.values()
    if is_redirected or read_key_origin(headers, topic, record.key, record.value):
        return headers
    offset = failed.offset if letter.log_offset is None else letter.log_offset
    position = f"-{failed.partition}-{offset}"
    origin = KeyOrigin(topic, topic, position, is_shared=True, is_assumed=True)
    return origin.add_to(headers, topic, record.key, record.value)


def _build_replayed_records(
    dlq: DeadLetterQueue,
    batch: Iterable[DeadLetter],
    time_ms: int | None,
    max_ages_ms: Mapping[str, int | None],
    placements: Mapping[str, KeyPlacement],
) -> Iterator[tuple[DeadLetterId, OutgoingRecord]]:
    for dead_letter in batch:
        original = recover_original_record(dlq.config, dead_letter)
        source = get_source_partition(dead_letter)
        if original is None or source is None:
            # The record was deleted since the plan was made. The next run reports that.
            continue
        headers = _ensure_key_origin(dlq, dead_letter, original)
        headers = [h for h in headers if h[0] not in {REPLAY_HEADER, READERS}]
        topic, at_ms = original.topic, original.timestamp_ms
        if time_ms is not None:
            override = EventTimeHeader(time_ms, is_override=True).to_header(topic)
            at_ms, headers = time_ms, [*strip_time_header(topic, headers), override]
        at_ms, headers = prepare_resend_time(topic, at_ms, headers, max_ages_ms.get(topic))
        headers.append((REPLAY_HEADER, build_replay_tag(dlq.topic, dead_letter.place)))
        if dead_letter.readers is not None:
            headers.append((READERS, dead_letter.readers.encode()))
        if (routing := dlq.shared_routing) is None:
            headers = add_readers_header(dlq.app_id, topic, headers)
        else:
            headers = add_readers_header(
                routing.get_recipient_header_id(dead_letter), topic, headers, routing.owner
            )
        _, number = find_destination(placements, source, original.key)
        yield (
            dead_letter.place,
            original._replace(number=number, headers=headers, timestamp_ms=at_ms),
        )

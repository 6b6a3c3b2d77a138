"""Draws the input of a program with windows."""

from __future__ import annotations

from datetime import datetime
from random import Random
from typing import NamedTuple
from zoneinfo import ZoneInfo

from onceflow.kafka.partitioner import partition_for
from simulation.plain.windows.kinds import DAY_MS
from simulation.plain.windows.program import DORMANT, EMPTY, JOINED, NEW

RECORDS = 30
_CUSTOMERS = "ann", "bob", "cyd", "dee"
_DEVICES = "d1", "d2", "d3", "d4", "d5", "d6"
_PAUSE_MS = 8000
_BEFORE_NEW_TOPIC = 12
_BACKGROUND_INTERVAL_MS = 2000


class Use(NamedTuple):
    """An input record, which is written ``at_s`` after the input begins.

    Attributes:
        serial: The record's place in the order of writing. A copy has its own.
        timestamp_s: Its Kafka timestamp, counted like ``at_s``.
        time_ms: Its event time.
    """

    serial: int
    at_s: float
    timestamp_s: float
    topic: str
    partition: int
    key: str
    time_ms: int
    value: dict

    @property
    def customer(self):
        return self.value["customer"]

    @property
    def cents(self):
        return self.value["cents"]


class _Draft(NamedTuple):
    at_ms: int
    time_ms: int
    topic: str
    id: int
    customer: str
    device: str


def draw_uses(seed, program):
    """Return the records in the order of writing. Each trait has its own random generator."""
    drafts = _draw_regular(Random(f"{seed} records"), program)
    for trait, change in _TRAITS.items():
        if trait in program.traits:
            change(drafts, Random(f"{seed} {trait}"), program)
    if program.deduplication:
        drafts += _draw_copies(drafts, Random(f"{seed} copies"))
    drafts.sort()
    if program.period:
        drafts += _follow_with_live_records(drafts, program)
    if DORMANT in program.inputs:
        time_ms = min(_find_origin_ms(program), program.start_ms) - DAY_MS
        drafts.insert(0, _Draft(-DAY_MS, time_ms, DORMANT, 0, "ann", "d1"))
    return [_complete(serial, each, program) for serial, each in enumerate(drafts, 1)]


def list_background(records, program, duration_s):
    """Return the live traffic that goes on after a history, as it does after a real backfill.

    These records have no cents and the serial number 0, so that they change no result.
    """
    live = [each for each in records if each.value["id"] > RECORDS]
    background = []
    for delay_ms in range(_BACKGROUND_INTERVAL_MS, duration_s * 1000, _BACKGROUND_INTERVAL_MS):
        for record in live:
            at_s = record.at_s + delay_ms / 1000
            value = record.value | {"serial": 0, "id": -1 - len(background), "cents": 0}
            value["at"] = _write_time(record.time_ms + delay_ms, program)
            background.append(record._replace(at_s=at_s, timestamp_s=at_s, value=value))
    return background


def _complete(serial, draft, program):
    value = {"serial": serial, "id": draft.id, "customer": draft.customer, "cents": 1 << draft.id}
    timestamp_ms = draft.time_ms - program.start_ms
    if program.time_form:
        value["at"] = _write_time(draft.time_ms, program)
        timestamp_ms = draft.at_ms
    key, partition = _place(draft, program)
    times_s = draft.at_ms / 1000, timestamp_ms / 1000
    return Use(serial, *times_s, draft.topic, partition, key, draft.time_ms, value)


def _place(draft, program):
    key = draft.customer if program.route == "direct" else draft.device
    return key, partition_for(key.encode(), program.count_partitions(draft.topic))


def _find_origin_ms(program):
    """Return the event time at which the input begins."""
    if not program.period:
        return program.start_ms
    change = datetime.fromisoformat(f"{program.clock_change}T00:00Z")
    before_change_ms = int(change.timestamp()) * 1000 - 3 * program.unit_ms // 2
    return min(before_change_ms, program.start_ms - 12 * program.unit_ms)


def _draw_regular(random, program):
    topics = [each for each in program.inputs if each not in {DORMANT, EMPTY}]
    origin_ms = _find_origin_ms(program)
    drafts = []
    at_ms = 3
    for number in range(1, RECORDS + 1):
        at_ms += random.choice((10, 50, 100, 150, 300))
        time_ms = origin_ms + at_ms * program.unit_ms // 1000
        existing = [each for each in topics if each != NEW or number > _BEFORE_NEW_TOPIC]
        topic = existing[int(random.random() * len(existing))]
        keys = random.choice(_CUSTOMERS), random.choice(_DEVICES)
        drafts.append(_Draft(at_ms, time_ms, topic, number, *keys))
    return drafts


def _pause(drafts, random, program):
    for index in range(-5, 0):
        draft = drafts[index]
        time_ms = draft.time_ms + _PAUSE_MS * (not program.period)
        drafts[index] = draft._replace(at_ms=draft.at_ms + _PAUSE_MS, time_ms=time_ms)


def _disorder(drafts, random, program):
    bounded = [each.windows for each in program.tables if each.has_fixed_bounds]
    for index in random.sample(range(RECORDS), 12):
        time_ms = drafts[index].time_ms - random.randrange(program.unit_ms * 2 // 5)
        if bounded and random.random() < 0.5:
            start_ms, _ = bounded[0].find(drafts[index].time_ms)[0]
            if drafts[index].time_ms - start_ms < program.unit_ms * 2 // 5:
                time_ms = start_ms - random.choice((0, 1, 50))
        drafts[index] = drafts[index]._replace(time_ms=time_ms)


def _straggle(drafts, random, program):
    delays = (1, 2, 3, 5, 15) if program.period else (1, 2, 3, 5, 15, 86_400)
    for index in {*random.sample(range(RECORDS), 4), RECORDS - random.randrange(1, 5)}:
        delay_ms = random.choice(delays) * program.unit_ms
        drafts[index] = drafts[index]._replace(time_ms=drafts[index].time_ms - delay_ms)


def _leap_ahead(drafts, random, program):
    index = random.randrange(RECORDS)
    ahead_ms = random.choice((DAY_MS // 12, 365 * DAY_MS))
    drafts[index] = drafts[index]._replace(time_ms=program.start_ms + ahead_ms)


_TRAITS = {
    "pause": _pause,
    "disorder": _disorder,
    "stragglers": _straggle,
    "far future": _leap_ahead,
}


def _draw_copies(drafts, random):
    originals = [each for each in drafts if each.topic not in JOINED]
    return [
        each._replace(at_ms=each.at_ms + random.choice((1, 301, 601, 1201, 2001)))
        for each in random.choices(originals, k=6 * bool(originals))
    ]


def _follow_with_live_records(drafts, program):
    """Return a record of the present for each partition that has historical ones."""
    last = {(each.topic, _place(each, program)[1]): each for each in drafts}
    live = []
    for number, draft in enumerate(last.values(), 1):
        at_ms = drafts[-1].at_ms + 10 * number
        time_ms = program.start_ms + at_ms
        live.append(draft._replace(at_ms=at_ms, time_ms=time_ms, id=RECORDS + number))
    return live


def _write_time(time_ms, program):
    if program.time_form in {"seconds", "milliseconds"}:
        return time_ms / 1000 if program.time_form == "seconds" else time_ms
    zone = program.zone
    if program.time_form == "offset":
        zone = (zone, "UTC", "Asia/Kolkata")[time_ms % 3]
    local = datetime.fromtimestamp(time_ms / 1000, ZoneInfo(zone))
    if program.time_form != "offset":
        local = local.replace(tzinfo=None)
    return local.isoformat(timespec="milliseconds")

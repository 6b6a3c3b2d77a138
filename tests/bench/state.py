"""What a record costs when its table is large: one row per customer.

The changelog gets its rows first. A contestant restores them at its first start, and has the time
to merge its files: a restore of 50 million rows leaves work for minutes. Windows and sessions, one
per customer, are made by the contestant itself, of an event of each, and stay open.

Each turn writes events into the input, reads the files of the state, so that they are in the page
cache, starts the contestant on them, and counts once a fifth of the events is committed, so that it
is warm. Every row that was changed is compared: it has the number of its customer's events, and the
text of the last one.
"""

from __future__ import annotations

import random
from functools import partial

import orjson
from confluent_kafka import Consumer, TopicPartition

from bench.latency import phases_of
from bench.load import SEED, fill
from bench.places import RunFailed
from bench.topics import ends_of, make_topics, partitions_of, read_columns
from bench.watch import CommittedOffsets, wait_idle, watch
from onceflow.engine.context.worker_context import wall_ms
from onceflow.state.timer_codec import ROWS_FROM, unpack_timer_or_session_row
from onceflow.state.window_key_codec import GRACE_KEY, from_changelog_key, split_window_key

WARM_SHARE = 0.2
RESTORED_PER_S = 50_000
"""Slower than any contestant restores: a bound."""

READ_BYTES = 1 << 20

SCATTERING, NAMES = 2_654_435_761, 10**12
"""A prime times a number, modulo the second one, puts names in no order."""

TEXT = "".join(random.Random(SEED).choices("abcdefghijklmnopqrstuvwxyz012345", k=1_000_000))


def customer(number):
    """The key of a customer, as JSON."""
    return b'"%012d"' % (number * SCATTERING % NAMES)


def text(number, row_bytes):
    """Some text, as JSON, which makes a row of ``row_bytes``."""
    start = number * SCATTERING % (len(TEXT) - row_bytes)
    return b'"%s"' % TEXT[start : start + row_bytes - len('[1,""]')].encode()


def window(key, value):
    """The customer and row of a changelog record of ours, of a table with windows."""
    return split_window_key(from_changelog_key(key)).inner, value


def session(key, value):
    """The same of a table with sessions; None for records of something else than a session."""
    store_key = from_changelog_key(key)
    if store_key < ROWS_FROM or store_key == GRACE_KEY:
        return None
    return split_window_key(store_key).inner, unpack_timer_or_session_row(value).spans[0].row


def streams_window(key, value):
    """The same of Kafka Streams, whose keys end with the window's start and a number."""
    return key[:-12], value


def streams_session(key, value):
    """The same, where keys end with the session's end and start."""
    return key[:-16], value


class State:
    """One application whose table is large, in as many turns as wanted.

    ``start`` makes its process, to be used in ``with``, for a job and more variables. ``read``
    returns the customer and row of a changelog record; None if they are its key and value, so that
    the changelog can be filled.
    """

    def __init__(self, job, start, size, read=None):
        self._job = job
        self._start = start
        self._size = size
        self._read = read
        self._at_ms = wall_ms()
        self._customers = size.rows
        self._chance = random.Random(SEED)
        self._changelog = f"{job.group}-rows-changelog"
        self._filled = {}
        self._expected = {}

    def prepare(self):
        """Give each of the first customers a row."""
        if self._read is None:
            self._fill_changelog()
            with self._start(self._job, {}) as process:
                wait_idle(process, self._bound_s)
        else:
            make_topics(self._job.bootstrap, [self._job.source])
            fill(self._job.bootstrap, self._job.source, self._size.rows, self._first_event)
            offsets = CommittedOffsets(self._job.bootstrap, self._job.group, self._job.source)
            with self._start(self._job, {}) as process:
                watch(offsets, process, self._bound_s)
                wait_idle(process, self._bound_s)
            self._filled = ends_of(offsets.client, partitions_of(offsets.client, self._changelog))
            offsets.close()

    @property
    def _bound_s(self):
        return self._size.bound_s + self._size.rows / RESTORED_PER_S

    def _fill_changelog(self):
        make_topics(self._job.bootstrap, [self._job.source, self._changelog])
        fill(self._job.bootstrap, self._changelog, self._size.rows, self._row)
        client = Consumer({"bootstrap.servers": self._job.bootstrap, "group.id": self._job.group})
        self._filled = ends_of(client, partitions_of(client, self._changelog))
        # A group with rows and without offsets would have lost them.
        inputs = partitions_of(client, self._job.source)
        client.commit(
            offsets=[TopicPartition(each.topic, each.partition, 0) for each in inputs],
            asynchronous=False,
        )
        client.close()

    def measure(self, choose):
        """Take in events of customers that ``choose`` draws; returns rates, memory and disk."""
        events = self._size.changes
        fill(self._job.bootstrap, self._job.source, events, partial(self._event, choose))
        offsets = CommittedOffsets(self._job.bootstrap, self._job.group, self._job.source)
        warm = offsets.events - round(events * (1 - WARM_SHARE))
        self._read_files()
        phases = self._job.directory / "phases"
        with self._start(self._job, {"BENCH_PHASES": str(phases)}) as process:
            usage = watch(offsets, process, self._bound_s, warm)
            log = process.log_tail()
        offsets.close()
        if not usage.complete:
            raise RunFailed(f"{usage.counted} of {events} events; its log: {log}")
        disk_mb = sum(each.stat().st_size for each in self._files()) >> 20
        wrong = self._wrong_rows()
        found = usage.figures() | {"disk_mb": disk_mb, "verified": wrong == 0, "wrong": wrong}
        if phases.exists():  # of ours; with under 100 epochs in a turn, p99 is the longest
            found["phases_ms"] = phases_of(phases, 0.0)
        return found

    def _files(self):
        return (self._job.directory / "state").rglob("*.sst")

    def _read_files(self):
        """Read the state twice: then Linux keeps it in its page cache, if there is memory."""
        for each in [*self._files()] * 2:
            with each.open("rb", buffering=0) as file:
                while file.read(READ_BYTES):
                    pass

    def new(self):
        """A customer without a row."""
        self._customers += 1
        return self._customers - 1

    def skewed(self):
        """One of those with a row: half of the events are of as many as the square root of all."""
        return int(self._size.rows ** self._chance.random()) - 1

    def even(self):
        """One of those with a row, all alike."""
        return self._chance.randrange(self._size.rows)

    def _row(self, number):
        row = b"[1,%s]" % text(number, self._size.row_bytes)
        return {"key": customer(number), "value": row}

    def _first_event(self, number):
        key, value = customer(number), text(number, self._size.row_bytes)
        return self._record(key, value)

    def _record(self, key, value):
        event = b'{"customer":%s,"text":%s}' % (key, value)
        return {"key": key, "value": event, "timestamp": self._at_ms}

    def _event(self, choose, number):
        chosen = choose(self)
        key, value = customer(chosen), text(chosen + number, self._size.row_bytes)
        count, _ = self._expected.get(key, (int(chosen < self._size.rows), b""))
        self._expected[key] = (count + 1, value)
        return self._record(key, value)

    def _wrong_rows(self):
        rows = {}
        for keys, values in read_columns(self._job.bootstrap, self._changelog, self._filled):
            rows.update(zip(keys, values, strict=True))
        expected = {key: [n, orjson.loads(last)] for key, (n, last) in self._expected.items()}
        if self._read is not None:
            rows = dict(filter(None, [self._read(*record) for record in rows.items()]))
        seen = {key: orjson.loads(row) for key, row in rows.items()}
        return sum(seen.get(key) != expected.get(key) for key in seen.keys() | expected.keys())


KINDS = {"new": State.new, "skewed": State.skewed, "even": State.even}
"""Whose events a turn has."""

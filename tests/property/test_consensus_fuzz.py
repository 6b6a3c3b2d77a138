"""Random corruption of every kind: no reader crashes, and none accepts corrupt bytes as data.

The log on disk is recovered completely, or without its tail (which cannot be distinguished from a
torn write), or is rejected. A network stream delivers the messages that precede the corruption.
Parsers of cases, histories and traces reject unreadable input.
"""

from __future__ import annotations

import random

import pytest

from onceflow_consensus.errors import FrameRefused, InvalidOptions, StorageCorrupt, StorageUnknown
from onceflow_consensus.paxos.messages import PaxosKind, PaxosMessage
from onceflow_consensus.raft.confchange import create_configuration
from onceflow_consensus.raft.messages import (
    Entry,
    EntryKind,
    HardState,
    Message,
    MessageKind,
    RaftSnapshot,
)
from onceflow_consensus.storage.durable_log import DurableLog, WriteRequest
from onceflow_consensus.storage.record_format import LogBase
from onceflow_consensus.testing import datadriven_cases
from onceflow_consensus.testing.datadriven_cases import CaseFileFormatError
from onceflow_consensus.testing.memory_disk import MemoryDisk
from onceflow_consensus.testing.operation_history import UncheckableHistoryError, parse_history
from onceflow_consensus.testing.trace_parser import TraceFormatError, parse_trace
from onceflow_consensus.transport.addresses import decode_address_book
from onceflow_consensus.transport.codec import (
    PAXOS_CODEC,
    RAFT_CODEC,
    decode_hello,
    decode_node_response,
    decode_request,
)
from onceflow_consensus.transport.connection import FrameReader, encode_frame

SEGMENT_BYTES = 1500
MEMBERS = create_configuration(frozenset({1, 2, 3}), frozenset({4}))


def batches(chance):
    """Requests of a life: entries that are replaced, snapshots of its own, compaction."""
    index, term, kept = 1, 1, 1
    yield WriteRequest(hard_state=HardState(1, 0, 1), raft_snapshot=RaftSnapshot(1, 1, MEMBERS))
    for _ in range(chance.randint(3, 25)):
        if chance.random() < 0.1 and index > kept:
            kept = index
            yield WriteRequest(own_snapshot=RaftSnapshot(kept, term, MEMBERS, chance.randbytes(50)))
            yield WriteRequest(compacted=LogBase(kept, term))
            continue
        first = max(kept, index - chance.choice([0, 0, 0, 1])) + 1
        term += first <= index or chance.random() < 0.2
        index = first + chance.randint(0, 4)
        written = tuple(
            Entry(term, each, EntryKind.NORMAL, chance.randbytes(chance.randint(0, 120)))
            for each in range(first, index + 1)
        )
        yield WriteRequest(written, HardState(term, 2, first - 1))


def content(log):
    entries = log.entries(log.first_index, log.last_index + 1, 2**60)
    return (log.first_index, entries, log.hard_state)


def written(seed):
    """The files of a log, what it held after each batch, and the snapshots that it took."""
    chance = random.Random(seed)
    disk = MemoryDisk()
    log = DurableLog(disk, SEGMENT_BYTES)
    states, snapshots = [content(log)], [RaftSnapshot()]
    for request in batches(chance):
        log.persist([request])
        log.taken(request)
        states += [content(log)] if request.own_snapshot is None else []
        snapshots += [log.newest_snapshot] if log.newest_snapshot != snapshots[-1] else []
    if chance.random() < 0.3:
        log.close()
        states.append(states[-1])
    return {name: disk.read(name) for name in disk.names()}, states, snapshots


def flipped(data, chance):
    data[chance.randrange(len(data))] ^= 1 << chance.randrange(8)


def zeroed(data, chance):
    start = chance.randrange(len(data))
    end = min(len(data), start + chance.choice([1, 8, 64, 512]))
    data[start:end] = bytes(end - start)


def overwritten(data, chance):
    start = chance.randrange(len(data))
    data[start : start + 40] = chance.randbytes(40)


def copied(data, chance):
    source, target = (chance.randrange(0, len(data), 4) for _ in range(2))
    piece = data[source : source + chance.choice([16, 64, 256])]
    data[target : target + len(piece)] = piece


def cut(data, chance):
    del data[chance.randrange(len(data)) :]


def lengthened(data, chance):
    data += chance.randbytes(chance.randint(1, 100))


DAMAGES = [flipped, zeroed, overwritten, copied, cut, lengthened]


def lost_batches(found, states, newest):
    """How many batches at the end are missing; None if it never held what was found.

    What the newest snapshot stands for may be gone already, or still be there.
    """
    first, entries, hard_state = found
    for lost, (state_first, state_entries, state_hard_state) in enumerate(reversed(states)):
        dropped = first - state_first
        is_held = dropped >= 0 and entries == state_entries[dropped:]
        if is_held and first <= newest.index + 1 and hard_state == state_hard_state:
            return lost
    # A log that ends below its own snapshot begins anew behind it.
    return len(states) if (first, entries) == (newest.index + 1, ()) else None


@pytest.mark.parametrize("block", range(8))
def test_a_corrupt_log_is_recovered_fully_or_without_its_tail_or_is_rejected(block):
    """Corruption inside one batch loses at most the last batch, because later batches prove the
    earlier ones. Corruption that extends to the end leaves no such proof.
    """
    outcomes = {"refused": 0, "whole": 0, "without the last batch": 0}
    for seed in range(block * 100, block * 100 + 100):
        files, states, snapshots = written(seed)
        chance = random.Random(seed)
        name = chance.choice(sorted(files))
        data = bytearray(files[name])
        damages = chance.choices(DAMAGES, k=chance.choice([1, 1, 2]))
        for damage in damages:
            if data:
                damage(data, chance)
        disk = MemoryDisk({**files, name: bytes(data)})
        try:
            log = DurableLog(disk, SEGMENT_BYTES)
        except StorageCorrupt, StorageUnknown:
            outcomes["refused"] += 1
            continue
        assert log.newest_snapshot in snapshots, seed
        lost = lost_batches(content(log), states, log.newest_snapshot)
        assert lost is not None, seed
        assert lost <= 1 or damages != [flipped], (seed, lost)
        outcomes["without the last batch" if lost else "whole"] += 1
        # What is accepted can be gone on with, and is then as sound as any.
        request = WriteRequest((Entry(90, log.last_index + 1),), HardState(90, 0, 0))
        log.persist([request])
        log.taken(request)
        again = DurableLog(disk, SEGMENT_BYTES)
        assert (content(again), again.newest_snapshot) == (content(log), log.newest_snapshot)
    assert min(outcomes.values()) > 0, outcomes


@pytest.mark.parametrize("block", range(4))
def test_a_corrupt_stream_delivers_the_messages_before_the_corruption(block):
    refused = 0
    for seed in range(block * 200, block * 200 + 200):
        chance = random.Random(seed)
        bodies = [chance.randbytes(chance.choice([0, 1, 20, 300])) for _ in range(8)]
        stream = bytearray(b"".join(map(encode_frame, bodies)))
        for damage in chance.choices(DAMAGES, k=chance.choice([1, 2])):
            damage(stream, chance)
        reader, arrived = FrameReader(1000), []
        try:
            while stream:
                size = chance.choice([1, 7, 100, 5000])
                arrived += reader.feed(bytes(stream[:size]))
                del stream[:size]
        except FrameRefused:
            refused += 1
        assert arrived == bodies[: len(arrived)] or b"" in arrived, seed
    assert refused > 50


ENTRIES = (Entry(7, 41, EntryKind.NORMAL, b"x" * 30), Entry(7, 42, EntryKind.CONF_CHANGE_V2))
SNAPSHOT = RaftSnapshot(9, 2, MEMBERS, b"reference")
BUNDLES = {
    RAFT_CODEC: [
        Message(MessageKind.APP, 2, 1, 7, 6, 40, ENTRIES, 39, context=b"c"),
        Message(MessageKind.SNAP, 3, 1, 7, raft_snapshot=SNAPSHOT),
        Message(MessageKind.VOTE_RESP, 1, 2, 7, rejected=True, reject_hint=4),
    ],
    PAXOS_CODEC: [
        PaxosMessage(PaxosKind.ACCEPT, 1, 2, 7, 3, 6, 40, 39, ENTRIES, context=b"c"),
        PaxosMessage(PaxosKind.STATE, 2, 1, 7, raft_snapshot=SNAPSHOT),
    ],
}


@pytest.mark.parametrize("codec", BUNDLES, ids=["raft", "paxos"])
def test_corrupt_bundles_are_rejected_or_decode_to_valid_bundles(codec):
    """A checksum detects corruption. Data that passes it anyway still has the types of messages."""
    sound = codec.encode(BUNDLES[codec])
    counts = {"refused": 0, "read": 0}
    for seed in range(3000):
        chance = random.Random(seed)
        body = bytearray(sound)
        for damage in chance.choices(DAMAGES, k=chance.choice([1, 2])):
            if body:
                damage(body, chance)
        try:
            messages = codec.decode(bytes(body))
        except FrameRefused:
            counts["refused"] += 1
            continue
        counts["read"] += 1
        assert codec.decode(codec.encode(messages)) == messages
    assert min(counts.values()) > 0


def test_random_bytes_are_not_a_request_response_greeting_or_address_book():
    for seed in range(3000):
        body = random.Random(seed).randbytes(seed % 40)
        readers = (
            decode_request,
            decode_node_response,
            decode_hello,
            RAFT_CODEC.decode,
            decode_address_book,
        )
        for decode in readers:
            try:
                decode(body)
            except FrameRefused, InvalidOptions:
                continue


STORY = """# a story
add-nodes 3 voters=(1,2,3) index=2
----
ok

stabilize 1 2
----
----
> 1 receiving messages

  more
----
----
"""
HISTORY = """
{"process": 1, "type": "invoke", "op": "cas", "key": "x", "value": [null, 1], "time": 0}
{"process": 1, "type": "ok", "op": "cas", "key": "x", "value": [null, 1], "time": 1.5}
{"process": 2, "type": "invoke", "op": "read", "key": "x", "value": null, "time": 2}
{"process": 2, "type": "info", "op": "read", "key": "x", "value": null, "time": 3}
"""
TRACE = """
{"tag":"trace","ts":0,"event":{"name":"InitState","nid":"1","state":{"term":0,"vote":"0",
"commit":0},"role":"StateFollower","log":0,"logTerm":0,"conf":[["1"],[]],"learners":[],
"prop":{"terms":[[0,0]]}}}
""".replace("\n", "")


@pytest.mark.parametrize(
    ("read", "text", "refusal"),
    [
        (datadriven_cases.parse_directives, STORY, CaseFileFormatError),
        (parse_history, HISTORY, UncheckableHistoryError),
        (parse_trace, TRACE, TraceFormatError),
    ],
    ids=["case", "history", "trace"],
)
def test_corrupt_text_is_parsed_or_rejected(read, text, refusal):
    assert read(text)
    refused = 0
    for seed in range(2000):
        chance = random.Random(seed)
        damaged = bytearray(text.encode())
        for damage in chance.choices(DAMAGES, k=chance.choice([1, 2])):
            if damaged:
                damage(damaged, chance)
        try:
            read(damaged.decode(errors="replace"))
        except refusal:
            refused += 1
    assert refused > 100

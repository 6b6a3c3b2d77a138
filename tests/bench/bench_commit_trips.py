"""How many round trips a commit takes: in a worker, and in a loop around confluent-kafka alone.

    python tests/bench/bench_commit_trips.py [--round-trip-ms 400] [PARTITIONS ...]

Each transaction writes to all partitions of an output and a changelog on one broker, and commits
offsets. The loop shows the least that librdkafka allows. The round trip is long, so that the speed
of the machine hardly matters.
"""

from __future__ import annotations

import argparse
import math
import statistics
import sys
import tempfile
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from itertools import product
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

import orjson
from confluent_kafka import Consumer, Producer, TopicPartition

from bench.contestants import LATENCY_OF, Job
from bench.places import RunFailed
from bench.process import ContestantProcess
from bench.topics import WARNINGS, drop_topics, make_topics
from harness.kafka.proxy import KafkaProxy
from onceflow.localkafka import LocalKafka

IN_FLIGHT = 5
"""The most requests per connection that librdkafka allows an idempotent producer."""

WARM_COMMITS = 4
"""Without a delay; they open the connections and fetch the metadata."""

COMMITS = 4
KEYS = 1_000
TIMEOUT_S = 300.0


def in_a_loop(job, proxy, partitions, round_trip_s):
    """Return the seconds of each commit of the client alone."""
    consumer = Consumer({"bootstrap.servers": job.bootstrap, "group.id": job.group})
    offsets, group = [TopicPartition(job.source, 0, 1)], consumer.consumer_group_metadata()
    consumer.close()
    settings = {"transactional.id": job.group, "max.in.flight": IN_FLIGHT, "log_level": WARNINGS}
    producer = Producer({"bootstrap.servers": proxy.bootstrap, **settings})
    producer.init_transactions(TIMEOUT_S)
    took_s = []
    with ThreadPoolExecutor(1) as thread:
        for number in range(WARM_COMMITS + COMMITS):
            if number == WARM_COMMITS:
                proxy.round_trip_s = round_trip_s
            time.sleep(round_trip_s)  # the broker completes the last transaction
            producer.begin_transaction()
            started_s = time.monotonic()
            for topic, partition in product((job.source, job.output), range(partitions)):
                producer.produce(topic, b"value", partition=partition)
            sent = thread.submit(producer.send_offsets_to_transaction, offsets, group, TIMEOUT_S)
            producer.flush(TIMEOUT_S)
            sent.result()
            producer.commit_transaction(TIMEOUT_S)
            took_s.append(time.monotonic() - started_s)
    return took_s[WARM_COMMITS:]


def in_a_worker(job, proxy, partitions, round_trip_s):
    """Return the seconds for which each commit pauses the batch agent."""
    ours, phases = LATENCY_OF["batch"], job.directory / "phases"
    ours = replace(ours, source=replace(ours.source, partitions=partitions))
    environ = {"ONCEFLOW_BROKER": proxy.bootstrap, "BENCH_PHASES": str(phases)}
    settings = {"partitioner": "murmur2_random", "log_level": WARNINGS}
    producer = Producer({"bootstrap.servers": job.bootstrap, **settings})
    phases.touch()

    def feed(process, commits):
        deadline_s, known = time.monotonic() + TIMEOUT_S, len(phases.read_bytes().splitlines())
        while len(lines := phases.read_bytes().splitlines()[known:]) < commits:
            if time.monotonic() > deadline_s or not process.alive():
                raise RunFailed(f"the worker does not commit; its log: {process.log_tail()}")
            for key in range(KEYS):
                producer.produce(job.source, b'{"v":1.5}', b"%d" % key)
            producer.flush(TIMEOUT_S)
            time.sleep(round_trip_s)
        return [orjson.loads(line)["closed"] for line in lines]

    command = ours.command(None, job)
    with ContestantProcess(command, ours.environ(job) | environ, job.directory) as process:
        feed(process, WARM_COMMITS)
        proxy.round_trip_s = round_trip_s
        took_s = feed(process, 1 + COMMITS)[1:]
        process.kill()
    return took_s


def measure(commit_many, bootstrap, partitions, round_trip_s):
    """Return the median number of round trips per commit."""
    name = f"bench-trips-{uuid.uuid4().hex[:8]}"
    with tempfile.TemporaryDirectory() as directory, KafkaProxy(bootstrap) as proxy:
        job = Job(bootstrap, f"{name}-in", f"{name}-out", name, Path(directory))
        make_topics(bootstrap, [job.source, job.output], partitions)
        took_s = commit_many(job, proxy, partitions, round_trip_s)
    drop_topics(bootstrap, name)
    return statistics.median(took_s) / round_trip_s


def main():
    """Print two lines for each number of partitions."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("partitions", type=int, nargs="*", default=[4, 32, 64])
    parser.add_argument("--round-trip-ms", type=float, default=400)
    options = parser.parse_args()
    with LocalKafka() as kafka:
        for partitions, where in product(options.partitions, (in_a_loop, in_a_worker)):
            round_trip_s = options.round_trip_ms / 1000
            trips = measure(where, kafka.bootstrap, partitions, round_trip_s)
            least = 2 + math.ceil((2 * partitions + 1) / IN_FLIGHT)
            what = f"{partitions} partitions, {where.__name__.replace('_', ' ')}"
            print(f"{what}: {trips:.1f} round trips; the formula gives {least}", flush=True)


if __name__ == "__main__":
    main()

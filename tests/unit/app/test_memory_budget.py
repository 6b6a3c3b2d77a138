"""One budget sizes all buffers, follows the container's limit, and yields to explicit settings."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from confluent_kafka import Consumer

import onceflow
from onceflow.cgroups import read_memory_limit
from onceflow.engine.adapter.worker import reinitialize_after_fork
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.engine.stores import changelog_flush
from onceflow.environment import env
from onceflow.errors import TransactionAborted
from onceflow.kafka.configuration import (
    ClientConfig,
    build_consumer_config,
    build_producer_config,
    build_reader_config,
)
from onceflow.settings import Settings

MIB = 1 << 20
V1 = (
    "40 36 0:36 {} /cg rw shared:9 - cgroup cgroup rw,memory\n41 36 0:37 / /v2 rw - cgroup2 none rw"
)
V2 = "30 24 0:26 / /cg rw - cgroup2 cgroup2 rw,nsdelegate"
UNLIMITED = 9223372036854771712


@pytest.mark.parametrize(
    ("group", "mounts", "files", "limit"),
    [
        ("0::/", V2, {"memory.max": 500, "memory.high": "max"}, 500),
        ("0::/", V2, {"memory.max": "max"}, None),
        ("0::/a/b", V2, {"a/b/memory.max": 900, "a/memory.max": 500, "c/memory.max": 1}, 500),
        ("0::/a", V2, {"a/memory.max": 900, "a/memory.high": 500}, 500),
        ("4:memory:/a\n0::/", V1.format("/"), {"a/memory.limit_in_bytes": UNLIMITED}, None),
        ("4:memory:/pod/a\n0::/", V1.format("/pod"), {"a/memory.limit_in_bytes": 500}, 500),
        ("4:memory:/a", V1.format("/a"), {"memory.stat": "hierarchical_memory_limit 500"}, 500),
        ("", "", {}, None),
    ],
)
def test_the_lowest_limit_of_nested_groups_counts(tmp_path, group, mounts, files, limit):
    tree = {f"cg/{name}": text for name, text in files.items()}
    for name, text in (tree | {"proc/self/cgroup": group, "proc/self/mountinfo": mounts}).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    assert read_memory_limit(tmp_path) == limit


def configure(budget, options=None):
    settings = Settings.load({"memory_budget_bytes": budget, "kafka": options or {}}, {})
    return settings, ClientConfig("kafka:9092", settings.kafka, buffers=settings.buffer_sizes)


@pytest.mark.parametrize(("budget_mib", "brokers"), [(400, 1), (512, 1), (1024, 3), (8192, 12)])
def test_the_sum_in_the_manual_fills_the_budget(budget_mib, brokers):
    settings, config = configure(budget_mib * MIB)
    consumer = build_consumer_config(config, "shop", brokers=brokers)
    total = 200 * MIB + 1.5 * (settings.state_memory_bytes + settings.in_flight_bytes)
    total += settings.commit_bytes + consumer["queued.max.messages.kbytes"] * 1024
    total += 24 * brokers * consumer["fetch.max.bytes"]
    assert 0.95 * budget_mib <= total / MIB <= budget_mib


def test_forked_workers_share_the_container(monkeypatch):
    monkeypatch.setattr(env, "memory_limit", lambda: 2000 * MIB)
    app = onceflow.App("shop")
    context = get_runtime(app).context
    assert context.settings.memory_budget_bytes == 1024 * MIB
    monkeypatch.setattr(env, "worker_processes", 4)
    reinitialize_after_fork(app)
    assert context.settings.memory_budget_bytes == 400 * MIB


def test_explicit_settings_win_in_a_tiny_container():
    given = {"state_memory_bytes": 256 * MIB, "run_records": 150_000}
    settings = Settings.load(given, {}, container_bytes=64 * MIB, processes=64)
    assert Settings(**settings.model_dump()).model_dump().items() >= given.items()
    assert settings.in_flight_bytes < 16 * MIB
    chosen = Settings.load({}, {"ONCEFLOW_MEMORY_BUDGET_BYTES": "2GiB"}, container_bytes=64 * MIB)
    assert chosen.memory_budget_bytes == 2048 * MIB


@pytest.mark.parametrize("budget", ["1MiB", "1TiB"])
@pytest.mark.parametrize(
    "options",
    [
        {"message.max.bytes": 200_000_000},
        {"queued.max.messages.kbytes": 1, "receive.message.max.bytes": 1_000_512},
        {"max.partition.fetch.bytes": 900_000_000, "receive.message.max.bytes": 53_000_000},
        {"fetch.max.bytes": 200_000_000},
    ],
)
def test_librdkafka_accepts_the_sizes_next_to_explicit_options(budget, options):
    _, config = configure(budget, options)
    for built in (build_consumer_config(config, "shop"), build_reader_config(config)):
        assert all(built.get(name, value) == value for name, value in options.items())
        del built["bootstrap.servers"]
        Consumer(built).close()


def test_a_small_budget_rejects_no_send():
    _, config = configure("1MiB", {"message.max.bytes": 100 * MIB})
    assert build_producer_config(config, "a")["queue.buffering.max.kbytes"] > 100 * 1024
    assert build_producer_config(config, None)["queue.buffering.max.kbytes"] == 1_000_000


async def test_a_changelog_larger_than_the_queue_aborts_only_without_progress(monkeypatch):
    monkeypatch.setattr(changelog_flush, "_QUEUE_RETRY_S", 0)
    keys, taken, room = [b"%d" % n for n in range(1_500)], [], 1

    def produce_many(_topic, _number, offered, *_):
        taken.extend(offered[:room])
        return room

    producer = SimpleNamespace(produce_many=produce_many, poll=lambda: 0)
    await changelog_flush.produce_records_with_retry(producer, "log", 0, keys, keys)
    assert taken == keys
    room = 0
    with pytest.raises(TransactionAborted):
        await changelog_flush.produce_records_with_retry(producer, "log", 0, keys, keys)

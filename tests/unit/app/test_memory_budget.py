"""One budget sizes all buffers, follows the container's limit, and yields to explicit settings."""

from __future__ import annotations

import json
from types import SimpleNamespace

import pytest
from confluent_kafka import Consumer

import onceflow
from onceflow.cgroups import read_memory_limit
from onceflow.cli.config import config as show_config
from onceflow.engine.adapter.worker import reinitialize_after_fork
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.engine.stores import changelog_flush, store_manager
from onceflow.environment import env
from onceflow.errors import ConfigError, TransactionAborted
from onceflow.kafka.configuration import (
    ClientConfig,
    build_consumer_config,
    build_producer_config,
    build_reader_config,
)
from onceflow.operate.check.memory_budget import check_memory_budget
from onceflow.settings import Settings
from onceflow.testing import TopologyDriver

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


async def test_a_container_shrinks_the_stores(monkeypatch, tmp_path):
    monkeypatch.setattr(env, "memory_limit", lambda: 640 * MIB)
    sizes, create = [], store_manager.StoreMemoryBudget
    monkeypatch.setattr(
        store_manager, "StoreMemoryBudget", lambda *each: sizes.append(each[0]) or create(*each)
    )
    app = onceflow.App("shop", topic_partitions=1)
    app.GlobalTable("latest").follow(app.topic("in", key_type=str))
    async with TopologyDriver(app, tmp_path):
        assert sizes == [96 * MIB]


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
        {"fetch.max.bytes": 1_000_000},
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


@pytest.mark.parametrize(
    ("text", "size"),
    [("512Mi", 512 * MIB), ("1.5Gi", 1536 * MIB), ("512M", 512 * 10**6), ("129e6", 129 * 10**6)],
)
def test_all_sizes_accept_the_units_of_kubernetes(text, size):
    names = [name for name in Settings.model_fields if name.endswith("_bytes")]
    settings = Settings.load(dict.fromkeys([*names, "kafka.fetch.max.bytes"], text), {})
    assert {getattr(settings, name) for name in names} == {size}
    assert settings.kafka == {"fetch.max.bytes": str(size)}


def test_a_percentage_is_rejected_as_such():
    with pytest.raises(ConfigError, match="not a percentage"):
        configure("80%")


def test_too_small_a_fetch_is_rejected_only_for_consumers():
    _, config = configure("1Gi", {"fetch.max.bytes": 999_999})
    assert build_producer_config(config, transactional_id=None)["enable.idempotence"]
    for build in (build_reader_config, lambda each: build_consumer_config(each, "shop")):
        with pytest.raises(ConfigError, match=r"fetch\.max\.bytes .* at least 1000000"):
            build(config)


@pytest.mark.parametrize(
    ("given", "container_bytes", "advice"),
    [
        ({"memory_budget_bytes": "300Mi", "state_memory_bytes": "2Gi"}, None, "lower state_memory"),
        ({"in_flight_bytes": "1Gi"}, 512 * MIB, "lower in_flight_bytes"),
        ({"memory_budget_bytes": "299Mi"}, None, "Raise memory_budget_bytes"),
        ({"memory_budget_bytes": "300Mi"}, None, None),
        ({"memory_budget_bytes": "7G"}, None, None),
        ({"state_memory_bytes": "2Gi"}, None, None),
    ],
)
def test_check_warns_of_buffers_that_exceed_the_budget(given, container_bytes, advice):
    found = check_memory_budget(Settings.load(given, {}, container_bytes=container_bytes), None, 1)
    assert [each.level.value for each in found] == (["warning"] if advice else [])
    assert all(advice in each.action for each in found)


@pytest.mark.parametrize(
    ("given", "expires", "warnings"),
    [
        ({"memory_budget_bytes": "1Gi"}, True, 1),
        ({"memory_budget_bytes": "1Gi"}, False, 0),
        ({"memory_budget_bytes": "64Gi"}, True, 0),
        ({"memory_budget_bytes": "1Gi", "kafka": {"fetch.max.bytes": 52428800}}, True, 0),
        ({}, True, 0),
    ],
)
def test_a_budget_that_can_change_results_causes_a_warning(caplog, given, expires, warnings):
    app = onceflow.App("shop", **given)
    if expires:
        app.Table("views", default=int).tumbling(60, expires=600)
    runtime = get_runtime(app)
    found = check_memory_budget(runtime.context.settings, runtime, 1)
    assert ["fetch.max.bytes to 52428800" in each.action for each in found] == [True] * warnings
    runtime.membership._warn_of_shrunk_fetches(brokers=1)
    assert caplog.text.count("memory_budget_shrinks_fetches") == warnings


def test_config_shows_the_sizes_that_follow_the_budget(monkeypatch, capsys):
    monkeypatch.setenv("ONCEFLOW_MEMORY_BUDGET_BYTES", "512Mi")
    monkeypatch.setenv("ONCEFLOW_COMMIT_BYTES", "2Mi")
    show_config(explain=True, output="json")
    rows = {e["name"]: (e["value"], e["source"]) for e in json.loads(capsys.readouterr().out)}
    assert rows["commit_bytes"][1] == "environment"
    assert rows["state_memory_bytes"][1] == "derived"
    assert rows["kafka.queued.max.messages.kbytes"] == (str(24 * 1024), "derived")
    assert rows["kafka.fetch.max.bytes"] == (f"{45 * MIB // 24} (with one broker)", "derived")

"""What ``onceflow check`` concludes from facts, without a broker."""

from __future__ import annotations

import dataclasses
import re
import socket
from pathlib import Path

import orjson
import pytest

from harness.commands.in_memory import CommandAdmin, RestartableApp
from harness.commands.in_memory import topic as memory_topic
from onceflow.cli.preflight_check import print_check_report
from onceflow.engine.clients.topic_creation import (
    DEAD_LETTER_PLAN,
    OUTBOX_CONFIG,
    REPARTITION_CONFIG,
)
from onceflow.engine.context.worker_context import wall_ms
from onceflow.engine.runtime.topology_description import (
    AgentNode,
    EdgeKind,
    SinkNode,
    TableNode,
    TopicNode,
    TopicRole,
    Topology,
    TopologyEdge,
    WindowDimensions,
)
from onceflow.errors import ConfigError, Unreachable
from onceflow.kafka import changelog_reader as changelog
from onceflow.kafka.admin import ConsumerGroupInfo, GroupMember
from onceflow.kafka.broker_features import BrokerFeature
from onceflow.kafka.cluster_inspection import (
    BrokerAddress,
    ClusterInspectionResult,
    TopicInspectionResult,
    TransactionProbeResult,
    TransactionProbeStep,
)
from onceflow.localkafka.cluster_config import is_port_free
from onceflow.operate.check import runner
from onceflow.operate.check.broker_features import check_optional_broker_features
from onceflow.operate.check.broker_settings import check_broker_settings, check_poll_interval
from onceflow.operate.check.rules import (
    AppKafkaState,
    CheckFindingFactory,
    CheckReport,
    FindingLevel,
    OverallCheckResult,
    check_api_versions,
    check_app_kafka_resources,
    check_group_protocol,
    check_replication,
    check_system_topic_replication,
    compute_overall_result,
    report_kafka_unreachable,
    report_reachable_brokers,
)
from onceflow.operate.check.runner import (
    check_data_directory_disk,
    check_http_port,
    check_open_file_limit,
    check_recent_dead_letters,
    find_existing_ancestor,
    merge_duplicate_findings,
    report_skipped_sinks,
)
from onceflow.operate.check.transaction_probe import check_clock_skew, report_test_transaction
from onceflow.operate.topology_export import list_required_resources
from onceflow.settings import Settings
from onceflow.testing.memory_clients import MemoryReader

BROKER = {
    "transaction.max.timeout.ms": "900000",
    "group.max.session.timeout.ms": "1800000",
    "offsets.retention.minutes": "10080",
}
CLUSTER = ClusterInspectionResult("c", (BrokerAddress(1, "a:1"),), BROKER)
ALL = frozenset({"READ", "WRITE", "DELETE", "DESCRIBE", "DESCRIBE_CONFIGS"})
DAYS_7 = {"cleanup.policy": "delete", "retention.ms": "604800000", "min.insync.replicas": "2"}
COMPACT = {"cleanup.policy": "compact", "min.insync.replicas": "2"}

SOURCE = TopicNode("in", (TopicRole.SOURCE,), 4, -1, {})
CHANGELOG = TopicNode("shop-t-changelog", (TopicRole.CHANGELOG,), 4, -1, {})
TABLE = TableNode("t", "Table", CHANGELOG.name, 4, is_log_of_operations=False, windows=None)
SHOP = Topology(
    "shop",
    (SOURCE, CHANGELOG),
    (AgentNode("add", 1, "retry"),),
    (TABLE,),
    (),
    (
        TopologyEdge("agent:add", "table:t", EdgeKind.USES),
        TopologyEdge("table:t", "topic:shop-t-changelog", EdgeKind.LOGS),
        TopologyEdge("topic:in", "agent:add", EdgeKind.READS),
    ),
    (),
)


def settings(**arguments):
    return Settings.load(arguments, {})


def topic(name, partitions=4, **others):
    return TopicInspectionResult(name, is_denied=False, partition_count=partitions, **others)


def facts_of(topology=SHOP, **changed):
    healthy = {
        each.name: topic(each.name, replicas_min=3, operations=ALL) for each in topology.topics
    }
    facts = AppKafkaState(
        topology,
        list_required_resources(topology, settings()),
        may_make_topics=True,
        topics=healthy,
        configs={"in": DAYS_7, CHANGELOG.name: COMPACT},
        group=ConsumerGroupInfo("empty", (), ALL),
        brokers="kafka:9092",
    )
    return dataclasses.replace(facts, **changed)


def found(facts, check, subject=None):
    """The one finding of a check that is no ok, or the last ok."""
    of_check = [
        e
        for e in check_app_kafka_resources(facts)
        if e.check == check and subject in {None, e.subject}
    ]
    return max(of_check, key=lambda each: list(FindingLevel).index(each.level))


def test_a_healthy_application_needs_nothing():
    findings = list(check_app_kafka_resources(facts_of()))
    assert {each.level for each in findings} == {FindingLevel.OK}
    assert {each.check for each in findings} == {
        "topics",
        "replication",
        "co-partitioning",
        "changelog",
        "retention",
        "rights",
        "group",
    }


@pytest.mark.parametrize(
    ("may_make_topics", "forbidden", "level"),
    [
        (True, frozenset(), FindingLevel.OK),
        (True, frozenset({"in"}), FindingLevel.WARNING),
        (False, frozenset(), FindingLevel.FAILURE),
    ],
)
def test_a_missing_topic_is_rated_by_who_may_create_it(may_make_topics, forbidden, level):
    facts = facts_of(topics={}, may_make_topics=may_make_topics, forbidden=forbidden)
    finding = found(facts, "topics", "in")
    assert finding.level is level
    assert level is FindingLevel.OK or "topology" in finding.action


def test_a_changelog_with_the_wrong_partition_count_stops_workers():
    topics = facts_of().topics | {CHANGELOG.name: topic(CHANGELOG.name, 3)}
    assert found(facts_of(topics=topics), "topics", CHANGELOG.name).level is FindingLevel.FAILURE


def test_a_table_needs_as_many_partitions_as_its_source():
    topics = facts_of().topics | {"in": topic("in", 6, replicas_min=3, operations=ALL)}
    finding = found(facts_of(topics=topics), "co-partitioning")
    assert finding.level is FindingLevel.FAILURE
    assert "in has 6" in finding.message


def with_table(name, partitions):
    """Return the shop with its table under a name of its own, and with so many partitions."""
    changelog = dataclasses.replace(CHANGELOG, name=f"shop-{name}-changelog", partitions=partitions)
    table = dataclasses.replace(TABLE, name=name, changelog=changelog.name, partitions=partitions)
    edges = (
        TopologyEdge("agent:add", f"table:{name}", EdgeKind.USES),
        TopologyEdge("topic:in", "agent:add", EdgeKind.READS),
    )
    return dataclasses.replace(SHOP, topics=(SOURCE, changelog), tables=(table,), edges=edges)


def test_following_the_partition_advice_is_sufficient():
    one = topic("in", 1, replicas_min=3, operations=ALL)

    def failures(topology, **topics):
        facts = facts_of(topology, topics={"in": one, **topics}, configs={"in": DAYS_7})
        return [
            each for each in check_app_kafka_resources(facts) if each.level is FindingLevel.FAILURE
        ]

    (before_the_first_start,) = failures(SHOP)
    assert "partitions= to the partition count of its input; or" in before_the_first_start.action
    assert failures(with_table("t", 1)) == []

    made = {CHANGELOG.name: topic(CHANGELOG.name, 4, replicas_min=3, operations=ALL)}
    (after_it,) = failures(SHOP, **made)
    assert "and rename it" in after_it.action
    (renamed_not,) = failures(with_table("t", 1), **made)
    assert "rename it" in renamed_not.action
    assert failures(with_table("t2", 1), **made) == []


@pytest.mark.parametrize(
    ("of_operations", "config", "level"),
    [
        (False, COMPACT, FindingLevel.OK),
        (False, DAYS_7, FindingLevel.FAILURE),
        (False, {"cleanup.policy": "compact,delete", "retention.bytes": "9"}, FindingLevel.FAILURE),
        (False, COMPACT | {"delete.retention.ms": "60000"}, FindingLevel.WARNING),
        (True, COMPACT, FindingLevel.FAILURE),
        (True, DAYS_7, FindingLevel.FAILURE),
        (True, {"cleanup.policy": "delete", "retention.ms": "-1"}, FindingLevel.OK),
        (False, None, FindingLevel.SKIPPED),
    ],
)
def test_a_changelog_must_retain_the_records_needed_to_restore_state(of_operations, config, level):
    table = dataclasses.replace(TABLE, is_log_of_operations=of_operations)
    topology = dataclasses.replace(SHOP, tables=(table,))
    facts = facts_of(topology, configs={"in": DAYS_7, CHANGELOG.name: config})
    finding = found(facts, "changelog")
    assert finding.level is level
    assert level not in {FindingLevel.WARNING, FindingLevel.FAILURE} or finding.action


def test_a_window_longer_than_the_source_retention_is_reported():
    windows = WindowDimensions(6 * 86_400.0, 86_400.0, 2 * 86_400.0)
    topology = dataclasses.replace(SHOP, tables=(dataclasses.replace(TABLE, windows=windows),))
    finding = found(facts_of(topology), "retention")
    assert (finding.level, finding.subject) == (FindingLevel.WARNING, "in")
    assert "window of t is kept for 691200000 ms" in finding.message
    assert finding.action.endswith("retention.ms above 691200000.")


@pytest.mark.parametrize(
    ("role", "plan"),
    [
        (TopicRole.REPARTITION, REPARTITION_CONFIG),
        (TopicRole.OUTBOX, OUTBOX_CONFIG),
        (TopicRole.DEAD_LETTER, DEAD_LETTER_PLAN.config),
    ],
)
def test_an_internal_topic_needs_the_settings_that_a_worker_gives_it(role, plan):
    shop = dataclasses.replace(SHOP, topics=(*SHOP.topics, TopicNode("own", (role,), 4, -1, plan)))

    def told(config):
        facts = facts_of(shop, configs={"in": DAYS_7, CHANGELOG.name: COMPACT, "own": config})
        return [each for each in check_app_kafka_resources(facts) if each.check == "topic-settings"]

    assert not told(plan)
    assert not told({}), "the brokers do not tell all of them"
    for name, wanted in plan.items():
        (finding,) = told({**plan, name: "other"})
        assert (finding.level, finding.subject) == (FindingLevel.FAILURE, "own")
        assert f"{name}=other: " in finding.message
        assert finding.action.endswith(f"--entity-name own --add-config {name}={wanted}")


def test_windows_over_a_log_append_time_topic_are_reported():
    windows = WindowDimensions(60.0, 60.0, None)
    shop = dataclasses.replace(SHOP, tables=(dataclasses.replace(TABLE, windows=windows),))
    for type_, level in (("CreateTime", None), ("LogAppendTime", FindingLevel.WARNING)):
        config = DAYS_7 | {"message.timestamp.type": type_}
        facts = facts_of(shop, configs={"in": config, CHANGELOG.name: COMPACT})
        told = [
            each.level for each in check_app_kafka_resources(facts) if each.check == "event-time"
        ]
        assert told == ([] if level is None else [level])
        timed = dataclasses.replace(facts, timed=frozenset({"in"}))
        assert "event-time" not in {each.check for each in check_app_kafka_resources(timed)}


@pytest.mark.parametrize(
    ("config", "level"),
    [
        (DAYS_7, FindingLevel.OK),
        (DAYS_7 | {"retention.ms": "-1"}, FindingLevel.OK),
        (DAYS_7 | {"retention.ms": "3600000"}, FindingLevel.WARNING),
        (COMPACT, FindingLevel.WARNING),
    ],
)
def test_a_source_has_to_keep_records_until_they_are_read(config, level):
    facts = facts_of(configs={"in": config, CHANGELOG.name: COMPACT})
    assert found(facts, "retention").level is level


@pytest.mark.parametrize(
    ("config", "history_s", "level"),
    [
        (COMPACT, None, FindingLevel.OK),
        (DAYS_7, None, FindingLevel.WARNING),
        (DAYS_7 | {"retention.ms": "-1"}, 60.0, FindingLevel.OK),
        (COMPACT, 60.0, FindingLevel.WARNING),
        (COMPACT | {"min.compaction.lag.ms": "60000"}, 60.0, FindingLevel.OK),
    ],
)
def test_a_materialized_topic_must_retain_its_latest_values(config, history_s, level):
    table = dataclasses.replace(TABLE, follows=("in",), history_s=history_s)
    edges = (TopologyEdge("topic:in", "agent:t-follow", EdgeKind.READS),)
    shop = dataclasses.replace(SHOP, tables=(table,), edges=edges)
    facts = facts_of(shop, configs={"in": config, CHANGELOG.name: COMPACT})
    assert found(facts, "retention").level is level


def test_missing_acls_are_listed():
    topics = {
        "in": topic("in", operations=frozenset({"DESCRIBE", "DESCRIBE_CONFIGS"})),
        CHANGELOG.name: TopicInspectionResult(CHANGELOG.name, is_denied=True),
    }
    facts = facts_of(topics=topics, group=ConsumerGroupInfo("empty", (), frozenset({"DESCRIBE"})))
    finding = found(facts, "rights")
    assert finding.level is FindingLevel.FAILURE
    assert "READ on topic in" in finding.message
    assert f"WRITE on topic {CHANGELOG.name}" in finding.message
    assert "READ on group shop" in finding.message


def test_an_acl_that_only_a_command_needs_is_no_failure():
    every = frozenset({"DESCRIBE", "DESCRIBE_CONFIGS", "READ"})
    facts = facts_of(topics={"in": topic("in", operations=every)})
    finding = found(facts, "rights")
    assert (finding.level, "WRITE on topic in" in finding.message) == (FindingLevel.WARNING, True)


VERSIONS = {each.request.api_key: each.request.version for each in BrokerFeature}


def missing_features(versions, facts, **arguments):
    findings = check_optional_broker_features(versions, settings(**arguments), facts)
    return {each.subject: each.level for each in findings if each.level is not FindingLevel.OK}


def test_brokers_without_topic_ids_fail_unless_the_risk_is_accepted():
    old, without = VERSIONS | {3: 8}, facts_of(topics={"in": topic("in", has_id=False)})
    assert missing_features(VERSIONS, facts_of()) == {}
    assert missing_features(old, None) == {"topic_ids": FindingLevel.FAILURE}
    assert missing_features(VERSIONS, without) == {"topic_ids": FindingLevel.FAILURE}
    assert missing_features(old, None, topic_ids="optional") == {"topic_ids": FindingLevel.WARNING}


def test_delete_records_is_missed_only_by_applications_that_trim_topics():
    outbox = TopicNode("shop-s-outbox", (TopicRole.OUTBOX,), 4, -1, {})
    shop = dataclasses.replace(SHOP, topics=(*SHOP.topics, outbox))
    lacking = {key: version for key, version in VERSIONS.items() if key != 21}
    assert missing_features(lacking, facts_of()) == {}
    assert missing_features(lacking, facts_of(shop)) == {"delete_records": FindingLevel.WARNING}
    denied = facts_of(shop, topics={outbox.name: topic(outbox.name, operations=ALL - {"DELETE"})})
    assert missing_features(VERSIONS, denied) == {"delete_records": FindingLevel.WARNING}
    assert found(denied, "rights").level is FindingLevel.OK


def test_members_of_the_consumer_group_are_listed():
    members = (GroupMember("m", "onceflow", "/10.0.0.7", None, ()),)
    assert (
        "/10.0.0.7"
        in found(facts_of(group=ConsumerGroupInfo("stable", members, None)), "group").message
    )


@pytest.mark.parametrize(
    ("changed", "config", "level"),
    [
        ({}, {"min.insync.replicas": "2"}, FindingLevel.OK),
        ({"replicas_min": 1}, {"min.insync.replicas": "1"}, FindingLevel.WARNING),
        ({}, None, FindingLevel.WARNING),
        ({}, {"min.insync.replicas": "4"}, FindingLevel.FAILURE),
        ({"leaderless": (0, 2)}, {"min.insync.replicas": "2"}, FindingLevel.FAILURE),
        ({"under_replicated": (1,)}, {"min.insync.replicas": "2"}, FindingLevel.WARNING),
        (
            {},
            {"min.insync.replicas": "2", "unclean.leader.election.enable": "true"},
            FindingLevel.WARNING,
        ),
    ],
)
def test_replication_is_rated_by_the_effect_of_losing_brokers(changed, config, level):
    assert (
        check_replication(topic("in", **({"replicas_min": 3} | changed)), config, "k").level
        is level
    )


def test_topics_of_kafka_itself_may_be_missing_or_hidden():
    hidden = {"__consumer_offsets": TopicInspectionResult("__consumer_offsets", is_denied=True)}
    assert {each.level for each in check_system_topic_replication(hidden, {}, "k")} == {
        FindingLevel.SKIPPED
    }


@pytest.mark.parametrize(
    ("arguments", "broker", "check"),
    [
        ({"record_timeout_s": 450}, {"transaction.max.timeout.ms": "60000"}, "transaction-timeout"),
        (
            {"session_timeout_ms": 10_000},
            {"group.min.session.timeout.ms": "20000"},
            "session-timeout",
        ),
        ({}, {"offsets.retention.minutes": "60"}, "offsets-retention"),
        (
            {"group_protocol": "consumer"},
            {"group.coordinator.rebalance.protocols": "classic"},
            "group-protocol",
        ),
    ],
)
def test_settings_that_conflict_with_the_brokers_are_reported(arguments, broker, check):
    assert {each.level for each in check_broker_settings(CLUSTER, settings())} == {FindingLevel.OK}
    cluster = dataclasses.replace(CLUSTER, settings=BROKER | broker)
    found_by = {each.check: each for each in check_broker_settings(cluster, settings(**arguments))}
    assert found_by[check].level in {FindingLevel.WARNING, FindingLevel.FAILURE}
    assert found_by[check].action


def test_settings_that_may_not_be_described_are_skipped():
    cluster = dataclasses.replace(CLUSTER, settings=None)
    assert [each.level for each in check_broker_settings(cluster, settings())] == [
        FindingLevel.SKIPPED
    ]


def test_settings_that_third_party_brokers_do_not_report_are_skipped():
    """Redpanda reports nine settings, none of which is compared."""
    told = {"num.partitions": "1", "log.retention.ms": "604800000"}
    findings = [*check_broker_settings(dataclasses.replace(CLUSTER, settings=told), settings())]
    assert [each.level for each in findings] == [FindingLevel.SKIPPED] * 3
    assert all("do not report" in each.message for each in findings)


@pytest.mark.parametrize(
    "arguments", [{}, {"session_timeout_ms": 900_000}, {"record_timeout_s": 450}]
)
def test_a_poll_interval_that_covers_the_other_timeouts_is_ok(arguments):
    assert check_poll_interval(settings(**arguments)).level is FindingLevel.OK


def test_the_poll_interval_must_not_be_shorter_than_the_session_timeout():
    short = settings(kafka={"max.poll.interval.ms": "300000"}, session_timeout_ms=300_001)
    assert "client will not start" in check_poll_interval(short).message


def test_the_processing_timeout_must_not_exceed_the_poll_interval():
    slow = settings(kafka={"max.poll.interval.ms": "9000"}, record_timeout_s=10)
    assert check_poll_interval(slow).level is FindingLevel.FAILURE


@pytest.mark.parametrize(
    ("versions", "level", "said"),
    [
        ({}, FindingLevel.SKIPPED, "did not report"),
        ({3: 12, 28: 2, 9: 7}, FindingLevel.FAILURE, "older than Kafka 2.5"),
        ({3: 9, 28: 3, 9: 7}, FindingLevel.OK, "before 2.8"),
        ({3: 10, 28: 3, 9: 8, 26: 3}, FindingLevel.OK, "before 4.0"),
        ({3: 13, 28: 5, 9: 10, 26: 5, 68: 1}, FindingLevel.OK, "4.0 or later"),
    ],
)
def test_brokers_are_rated_by_the_apis_that_they_support(versions, level, said):
    finding = check_api_versions(versions)
    assert finding.level is level
    assert said in finding.message


UNTIL_4_2, SINCE_4_3 = {68: 1, 35: 4}, {68: 1, 35: 5}


def test_the_protocol_of_kip_848_is_rejected_before_kafka_4_3():
    classic, consumer = settings(), settings(group_protocol="consumer")
    [found] = check_group_protocol(UNTIL_4_2, consumer)
    assert found.level is FindingLevel.FAILURE
    assert "older than Kafka 4.3" in found.message
    assert not [
        *check_group_protocol(UNTIL_4_2, classic),
        *check_group_protocol(SINCE_4_3, consumer),
        *check_group_protocol({}, consumer),
    ]


@pytest.mark.parametrize(
    ("skew_s", "level"),
    [
        (None, FindingLevel.SKIPPED),
        (0.5, FindingLevel.OK),
        (-2.1, FindingLevel.OK),
        (5.0, FindingLevel.WARNING),
        (-3_600.0, FindingLevel.FAILURE),
    ],
)
def test_clock_skew_is_rated_allowing_for_measurement_error(skew_s, level):
    outcome = TransactionProbeResult(
        None, None, {TransactionProbeStep.INIT: 0.1}, skew_s, skew_error_s=0.2
    )
    assert check_clock_skew(outcome).level is level


def test_a_transaction_that_fails_says_at_which_step():
    outcome = TransactionProbeResult(
        TransactionProbeStep.COMMIT, Unreachable("nobody answers"), {TransactionProbeStep.INIT: 0.1}
    )
    (finding,) = report_test_transaction(outcome, "shop.")
    assert finding.level is FindingLevel.FAILURE
    assert "at the commit step: nobody answers" in finding.message
    (fine,) = report_test_transaction(
        TransactionProbeResult(None, None, {TransactionProbeStep.INIT: 0.1}), "shop."
    )
    assert "init 100 ms" in fine.message


@pytest.mark.parametrize(
    ("free_bytes", "is_writable", "level"),
    [
        (10**12, True, FindingLevel.OK),
        (10**9, True, FindingLevel.WARNING),
        (10**8, True, FindingLevel.FAILURE),
        (10**12, False, FindingLevel.FAILURE),
    ],
)
def test_the_disk_is_rated_by_free_space_and_permissions(free_bytes, is_writable, level):
    assert check_data_directory_disk(Path("/d"), free_bytes, is_writable=is_writable).level is level


def test_a_data_directory_that_does_not_exist_yet_is_rated_by_its_parent(tmp_path):
    assert find_existing_ancestor(tmp_path / "not" / "yet") == tmp_path


def test_the_open_file_limit_is_rated_by_the_stores_that_a_worker_may_own():
    assert check_open_file_limit(1_024, 4).level is FindingLevel.OK
    assert check_open_file_limit(1_024, 64).level is FindingLevel.WARNING


def test_a_port_in_use_matters_only_if_it_was_requested():
    assert check_http_port(settings(), is_free=True).level is FindingLevel.OK
    assert check_http_port(settings(), is_free=False).level is FindingLevel.OK
    assert (
        check_http_port(settings(http="127.0.0.1:9464"), is_free=False).level
        is FindingLevel.WARNING
    )
    assert check_http_port(settings(http="off"), is_free=False).level is FindingLevel.WARNING


def test_a_port_is_free_until_somebody_listens():
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        address = settings(http=f"127.0.0.1:{port}").http_address
        assert not is_port_free(address.port, address.host)
    assert is_port_free(address.port, address.host)


def report(*findings):
    outcome = compute_overall_result(findings)
    return CheckReport("shop", "a:1", "c", outcome, findings, ("topic x: created and deleted",))


@pytest.mark.parametrize(
    ("findings", "outcome", "exit_code"),
    [
        (
            (CheckFindingFactory("disk").ok("fine"), CheckFindingFactory("clock").skipped("no")),
            OverallCheckResult.OK,
            0,
        ),
        ((CheckFindingFactory("disk").warning("low", "free some"),), OverallCheckResult.WARNING, 0),
        (
            (
                CheckFindingFactory("disk").failure("full", "free some"),
                CheckFindingFactory("x").warning("y", "z"),
            ),
            OverallCheckResult.FAILURE,
            1,
        ),
        ((report_kafka_unreachable(Unreachable("no")),), OverallCheckResult.UNREACHABLE, 3),
    ],
)
def test_the_outcome_is_the_worst_and_gives_the_exit_code(findings, outcome, exit_code):
    assert (report(*findings).outcome, report(*findings).exit_code) == (outcome, exit_code)


@pytest.mark.parametrize("config", [DAYS_7, COMPACT])
def test_the_advice_for_a_versioned_table_keeps_its_history(config):
    table = dataclasses.replace(TABLE, follows=("in",), history_s=60.0)
    edges = (TopologyEdge("topic:in", "agent:t-follow", EdgeKind.READS),)
    shop = dataclasses.replace(SHOP, tables=(table,), edges=edges)
    facts = facts_of(topology=shop, configs={"in": config, CHANGELOG.name: COMPACT})
    assert "cleanup.policy=compact,min.compaction.lag.ms=60000" in found(facts, "retention").action


def test_the_document_has_its_fields():
    assert orjson.loads(orjson.dumps(report(CheckFindingFactory("disk").ok("fine")))) == {
        "app": "shop",
        "broker": "a:1",
        "cluster_id": "c",
        "outcome": "ok",
        "findings": [
            {"check": "disk", "subject": "", "level": "ok", "message": "fine", "action": ""}
        ],
        "traces": ["topic x: created and deleted"],
        "plan": None,
    }


def test_advice_is_printed_below_the_finding(capsys):
    findings = (
        CheckFindingFactory("disk", "/d").failure("full", "free some"),
        *report_skipped_sinks(
            [SinkNode("rows", "Files", "two_phase", "rows", "Files")], "not opened"
        ),
    )
    print_check_report(report(*findings))
    shown = capsys.readouterr().out.splitlines()
    assert shown[0] == "failure  disk (/d): full"
    assert shown[1].strip() == "-> free some"
    assert shown[-1] == "failure: 0 ok, 1 skipped, 0 warning, 1 failure"


def test_identical_findings_are_merged():
    same = [
        CheckFindingFactory("topics", "a").ok("4 partitions"),
        CheckFindingFactory("disk").ok("fine"),
        CheckFindingFactory("topics", "b").ok("4 partitions"),
    ]
    assert [(each.check, each.subject) for each in merge_duplicate_findings(same)] == [
        ("topics", "a, b"),
        ("disk", ""),
    ]


def test_an_error_is_a_failure_that_says_what_to_do():
    assert CheckFindingFactory("sinks", "rows").from_error(ConfigError("no such table")).action
    assert (
        "hunter2"
        not in CheckFindingFactory("sinks", "rows")
        .from_error(ConfigError("password=hunter2"))
        .message
    )
    assert report_reachable_brokers(CLUSTER).message == "cluster c, brokers 1 at a:1"


async def test_agents_that_recently_dead_lettered_records_are_listed(tmp_path, monkeypatch):
    def declare(app):
        @app.agent(memory_topic(app, "orders"), name="shop.ship", on_error="dead_letter")
        async def ship(stream):
            async for order in stream:
                raise ValueError(order)

        @app.agent(memory_topic(app, "sales"), name="shop.sell")
        async def sell(stream):
            async for _ in stream:
                pass

    world = RestartableApp(tmp_path, monkeypatch, declare)
    await world.live(("sales", 1, 1000))
    monkeypatch.setattr(
        changelog, "ChangelogReader", lambda _, at, **_how: MemoryReader(world.log, at)
    )
    dead_letters = topic("shop-dead-letter", 1)

    async def findings():
        return await check_recent_dead_letters(CommandAdmin(world.log), None, dead_letters)

    assert [each.level for each in await findings()] == [FindingLevel.OK]
    driver = await world.live(("orders", 1, 1000), ("orders", 2, 1001))
    [on_page] = driver._runtime.context.status_board.build_document().failing_agents.rows
    assert (on_page.agent, on_page.records, on_page.last_error) == (
        "shop.ship",
        2,
        "ValueError: 2",
    )
    [found] = await findings()
    assert (found.check, found.subject, found.level) == (
        "agents",
        "shop.ship",
        FindingLevel.WARNING,
    )
    assert re.fullmatch(
        r"2 records dead-lettered since .* UTC; last error: ValueError: 2", found.message
    )
    assert found.action.endswith("onceflow dlq replay MODULE:APP --agent shop.ship")
    monkeypatch.setattr(runner, "wall_ms", lambda: wall_ms() + 3_600_001)
    assert [each.level for each in await findings()] == [FindingLevel.OK]


async def test_dead_letters_that_may_not_be_read_are_skipped(monkeypatch):
    class Refusing(CommandAdmin):
        async def offsets_for_times(self, *_):
            raise ConfigError("not authorised")

    for denied in (TopicInspectionResult("d", is_denied=True), topic("d", 1)):
        [found] = await check_recent_dead_letters(Refusing(None), None, denied)
        assert found.level is FindingLevel.SKIPPED
    assert [each.level for each in await check_recent_dead_letters(Refusing(None), None, None)] == [
        FindingLevel.OK
    ]

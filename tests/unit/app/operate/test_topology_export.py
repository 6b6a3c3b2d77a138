"""The topology of an application, derived by importing it."""

from __future__ import annotations

import importlib
import json
import sys

import pytest

import onceflow
from onceflow.cli import main
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.engine.runtime.status_collector import build_topology_diagram
from onceflow.engine.runtime.topology_description import EdgeKind, TopicRole, describe_topology
from onceflow.errors import ConfigError
from onceflow.operate.target_app import (
    bootstrap_of,
    build_app_target,
    build_broker_target,
    prepare_runtime,
)
from onceflow.operate.topology_export import (
    AclNeededBy,
    AclPatternType,
    AclResourceType,
    format_setup_commands,
    list_required_resources,
    render_mermaid,
    use_prefixed_acls,
)
from onceflow.settings import Settings


@pytest.fixture
def shop(monkeypatch, tmp_path):
    monkeypatch.setenv("SHOP_APP", "shop")
    monkeypatch.setenv("SHOP_BROKER", "onceflow://localhost:9")
    monkeypatch.setenv("SHOP_DATA", str(tmp_path))
    sys.modules.pop("harness.driver.shop_app", None)
    yield importlib.import_module("harness.driver.shop_app").app
    sys.modules.pop("harness.driver.shop_app", None)


@pytest.fixture
def topology(shop):
    return describe_topology(prepare_runtime(shop))


def ends(topology, start, kind):
    return [edge.end for edge in topology.edges if edge.start == start and edge.kind is kind]


def test_each_topic_has_its_roles_and_creation_settings(topology):
    topics = {each.name: each for each in topology.topics}
    regrouped = "shop-regroup-shop-orders-Order.customer-repartition"
    assert {name: each.roles[0] for name, each in topics.items()} == {
        "shop-orders": TopicRole.SOURCE,
        "shop-results": TopicRole.OUTPUT,
        "shop-totals-changelog": TopicRole.CHANGELOG,
        "shop-hourly-changelog": TopicRole.CHANGELOG,
        "shop-tags-changelog": TopicRole.CHANGELOG,
        "shop-sums-changelog": TopicRole.CHANGELOG,
        "shop-rows-outbox": TopicRole.OUTBOX,
        "shop-dead-letter": TopicRole.DEAD_LETTER,
        "shop-late": TopicRole.LATE,
        "shop-onceflow-positions": TopicRole.POSITIONS,
        "shop-__assignor-__leader": TopicRole.LEADER,
        regrouped: TopicRole.REPARTITION,
    }
    assert topics["shop-totals-changelog"].config["cleanup.policy"] == "compact"
    assert (topics["shop-dead-letter"].partitions, topics["shop-orders"].partitions) == (1, 4)
    assert topics[regrouped].is_own
    assert not topics["shop-orders"].is_own
    assert topics["shop-orders"].replication_factor == -1


def test_a_next_version_has_its_id_in_the_names_of_topics_between_its_agents():
    app = onceflow.App("shop-v2", after="shop")

    @app.agent(app.topic("orders", value_type=str), name="regroup")
    async def regroup(stream):
        async for _ in stream.group_by(len, name="size"):
            pass

    names = {each.name for each in describe_topology(get_runtime(app)).topics}
    assert "shop-v2-regroup-orders-size-repartition" in names


def test_agent_code_reveals_its_tables_and_output_topics(topology):
    assert ends(topology, "agent:add", EdgeKind.USES) == ["table:hourly", "table:totals"]
    # The send stands in a function that the agent calls.
    assert "topic:shop-results" in ends(topology, "agent:add", EdgeKind.SENDS)
    assert ends(topology, "agent:add", EdgeKind.YIELDS) == ["sink:rows"]
    assert ends(topology, "agent:columns", EdgeKind.USES) == ["table:sums"]
    assert ends(topology, "table:sums", EdgeKind.SENDS) == ["topic:shop-results"]


def test_tables_know_their_windows_and_the_topics_that_feed_them(topology):
    tables = {each.name: each for each in topology.tables}
    assert (tables["hourly"].windows.size_s, tables["hourly"].windows.expires_s) == (3600.0, 7200.0)
    assert tables["totals"].windows is None
    assert tables["tags"].is_log_of_operations
    assert topology.get_table_source_topics(tables["hourly"]) == {"shop-orders"}
    regrouped = "shop-regroup-shop-orders-Order.customer-repartition"
    assert topology.read_topics == {"shop-orders", regrouped}


def test_window_retention_includes_the_grace_period():
    app = onceflow.App("shop")
    app.Table("minutes", default=int).tumbling(60, grace=10)
    app.Table("recent", default=int).sliding(600, merge=max, grace=5)
    app.windowed_aggregate("columns", onceflow.Windows(60, grace=0))
    app.finalize()
    tables = {each.name: each.windows for each in describe_topology(get_runtime(app)).tables}
    kept = {name: (each.size_s, each.expires_s) for name, each in tables.items()}
    assert kept == {"minutes": (60, 10), "recent": (600, 5), "columns": (60, 0)}


def test_agents_show_their_own_policy_or_that_of_the_settings(topology):
    policies = {each.name: each.on_error for each in topology.agents}
    assert policies == {"add": "retry", "columns": "retry", "regroup": "dead_letter"}
    [rows] = topology.sinks
    assert (rows.name, rows.kind, rows.delivery) == ("rows", "SQLite", "outbox")
    assert rows.called == "rows (SQLite rows.db)"


def test_the_diagram_shows_every_component_once_and_connects_them(topology):
    drawn = render_mermaid(topology)
    assert drawn.startswith("flowchart LR\n")
    for each in (*topology.topics, *topology.agents, *topology.tables):
        assert f'"{each.name}"' in drawn
    assert '"rows (SQLite rows.db)"' in drawn
    assert len(drawn.splitlines()) == 1 + 12 + 3 + 4 + 1 + len(topology.edges)


def test_acls_are_the_minimum_that_a_worker_needs(shop, topology):
    resources = list_required_resources(topology, get_runtime(shop).context.settings)
    rights = {
        (each.resource, each.name): each
        for each in resources.rights
        if each.needed_by is AclNeededBy.WORKERS
    }
    assert "WRITE" not in rights[AclResourceType.TOPIC, "shop-orders"].operations
    assert "READ" not in rights[AclResourceType.TOPIC, "shop-results"].operations
    assert "DELETE" in rights[AclResourceType.TOPIC, "shop-rows-outbox"].operations
    assert rights[AclResourceType.TRANSACTIONAL_ID, "shop."].pattern is AclPatternType.PREFIXED
    assert rights[AclResourceType.GROUP, "shop"].operations == ("DESCRIBE", "READ")


def test_a_new_version_needs_acls_on_the_old_one(shop, topology):
    settings = get_runtime(shop).context.settings.model_copy(update={"after": "former"})
    alone = list_required_resources(topology, get_runtime(shop).context.settings).rights
    more = [
        each for each in list_required_resources(topology, settings).rights if each not in alone
    ]
    of_workers = [each for each in more if each.needed_by == "workers"]
    assert {(each.resource.value, each.name): each.operations for each in of_workers} == {
        ("topic", "former-"): ("DESCRIBE", "DESCRIBE_CONFIGS", "READ"),
        ("transactional-id", "shop.succession"): ("DESCRIBE", "WRITE"),
        ("topic", "former-onceflow-positions"): ("DESCRIBE", "READ", "WRITE"),
        ("topic", "former-dead-letter"): ("DESCRIBE", "READ"),
        ("group", "former"): ("DESCRIBE",),
        ("transactional-id", "former.succession"): ("DESCRIBE", "WRITE"),
    }


def test_state_history_needs_a_topic_and_an_acl_and_its_cost_may_be_unknown(
    shop, capsys, monkeypatch
):
    settings = get_runtime(shop).context.settings.model_copy(update={"state_history": "1d"})
    monkeypatch.setattr(get_runtime(shop).context, "settings", settings)
    with pytest.raises(SystemExit):
        main(["topology", "harness.driver.shop_app:app", "--resources", "-o", "json"])
    found, said = capsys.readouterr()
    document = json.loads(found)
    [notes] = [each for each in document["topics"] if each["roles"] == ["moments"]]
    assert (notes["name"], notes["config"]["retention.ms"]) == ("shop-onceflow-moments", "90000000")
    altered = {e["name"] for e in document["rights"] if "ALTER_CONFIGS" in e["operations"]}
    changelogs = {f"shop-{name}-changelog" for name in ("totals", "hourly", "tags", "sums")}
    assert altered == {notes["name"], *changelogs}
    assert document["past"] is None
    assert "Cannot estimate the cost of state_history" in said


def test_dlq_replay_needs_acls_that_workers_do_not(shop, topology):
    resources = list_required_resources(topology, get_runtime(shop).context.settings)
    beyond = {e.name: e.operations for e in resources.rights if e.needed_by is AclNeededBy.COMMANDS}
    assert beyond == {
        "shop-dead-letter-replayed": ("DESCRIBE", "DESCRIBE_CONFIGS", "READ", "WRITE"),
        "shop-orders": ("WRITE",),
    }


def test_one_rule_covers_all_topics_that_begin_with_the_applications_name(shop, topology):
    resources = use_prefixed_acls(
        list_required_resources(topology, get_runtime(shop).context.settings)
    )
    topics = [each for each in resources.rights if each.resource is AclResourceType.TOPIC]
    assert [(each.name, each.pattern.value) for each in topics] == [
        ("shop-", "prefixed"),
        ("shop-orders", "literal"),
        ("shop-orders", "literal"),
        ("shop-results", "literal"),
    ]
    assert {"READ", "WRITE", "DELETE", "DESCRIBE_CONFIGS"} < set(topics[0].operations)


def test_generated_commands_create_every_topic_and_grant_every_acl(shop, topology):
    resources = list_required_resources(topology, get_runtime(shop).context.settings)
    commands = list(format_setup_commands(resources, "User:the shop"))
    assert len(commands) == len(resources.topics) + len(resources.rights)
    assert (
        'kafka-topics.sh --bootstrap-server "$BOOTSTRAP" --create --if-not-exists --topic '
        "shop-totals-changelog --partitions 4 --config cleanup.policy=compact --config "
        "message.timestamp.type=LogAppendTime" in commands
    )
    assert commands[-1] == (
        "kafka-acls.sh --bootstrap-server \"$BOOTSTRAP\" --add --allow-principal 'User:the shop' "
        "--operation Describe --operation Write --transactional-id shop. --resource-pattern-type "
        "prefixed"
    )


@pytest.mark.parametrize(
    ("broker", "bootstrap"),
    [
        ("kafka", "kafka:9092"),
        ("onceflow://a:1,b:2", "a:1,b:2"),
        ("onceflow://a:1;b:2", "a:1,b:2"),
        ("kafka://a:1, b", "a:1,b:9092"),
        ("[::1]:9093", "[::1]:9093"),
    ],
)
def test_brokers_are_read_with_and_without_scheme_and_port(broker, bootstrap):
    assert bootstrap_of(broker) == bootstrap


@pytest.mark.parametrize("broker", ["", "a:1?x=y", "user@host", "a b"])
def test_an_invalid_broker_address_is_rejected(broker):
    with pytest.raises(ConfigError, match=r"host:port|No Kafka cluster was specified"):
        build_broker_target(broker, Settings.load({}, {}))


def test_an_explicit_broker_overrides_the_applications_broker(shop):
    assert build_app_target(shop, None).config.bootstrap_servers == "localhost:9"
    assert build_app_target(shop, "other:7").config.bootstrap_servers == "other:7"
    assert build_app_target(shop, None).app is shop


@pytest.mark.parametrize(
    ("arguments", "fields"),
    [
        ([], ["app", "topics", "agents", "tables", "sinks", "edges", "notes", "joins", "patterns"]),
        (
            ["--resources"],
            ["topics", "group", "transactional_ids", "transaction_timeout_ms", "rights", "past"],
        ),
    ],
)
def test_documents_have_their_fields(shop, capsys, arguments, fields):
    with pytest.raises(SystemExit) as left:
        main(["topology", "harness.driver.shop_app:app", *arguments, "-o", "json"])
    document = json.loads(capsys.readouterr().out)
    assert left.value.code == 0
    assert list(document) == fields
    assert list(document["topics"][0]) == [
        "name",
        "roles",
        "partitions",
        "replication_factor",
        "config",
    ]


@pytest.mark.parametrize(
    ("arguments", "shown"),
    [
        ([], "shop-totals-changelog"),
        (["--resources"], "transactional ids begin with shop."),
        (["-o", "mermaid"], "flowchart LR"),
        (["-o", "commands"], "kafka-acls.sh"),
    ],
)
def test_every_output_format_is_printed(shop, capsys, arguments, shown):
    with pytest.raises(SystemExit) as left:
        main(["topology", "harness.driver.shop_app:app", *arguments])
    assert left.value.code == 0
    assert shown in capsys.readouterr().out


def test_an_application_of_another_kind_is_rejected():
    class Foreign:
        transport = None

        class conf:  # noqa: N801
            id = "x"
            broker = "kafka://y"

    with pytest.raises(ConfigError, match="does not use onceflow"):
        prepare_runtime(Foreign())


def test_a_join_is_shown_as_one_node_between_its_inputs_and_its_reader(
    capsys, monkeypatch, tmp_path
):
    (tmp_path / "joinedshop.py").write_text(
        """
import onceflow

app = onceflow.App("shop", broker="onceflow://localhost:9")
orders = app.Table("orders").follow(app.topic("changes", key_type=str))
customers = app.Table("customers").follow(app.topic("people", key_type=str))
pairs = {
    "named": orders.join(customers, by="customer", name="named"),
    "equal": orders.join(customers, how="outer", name="equal"),
    "near": app.join("clicks", "views", within=(-5, 900), how="left", name="near", late="late"),
}


def read(name):
    @app.agent(pairs[name], name=f"see-{name}")
    async def see(stream):
        async for _ in stream:
            pass


for name in pairs:
    read(name)
"""
    )
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(SystemExit):
        main(["topology", "joinedshop:app", "-o", "json"])
    joins = {each.pop("name"): each for each in json.loads(capsys.readouterr().out)["joins"]}
    assert {name: (each["how"], each["by"]) for name, each in joins.items()} == {
        "named": ("inner", "customer"),
        "equal": ("outer", "key"),
        "near": ("left", "key, -5 to 900 s later"),
    }
    app = sys.modules.pop("joinedshop").app
    topology = describe_topology(prepare_runtime(app)).with_joins_collapsed()
    for name, sides in {
        "named": ("table:customers", "table:orders"),
        "near": ("topic:clicks", "topic:views"),
    }.items():
        into = [edge.start for edge in topology.edges if edge.end == f"join:{name}"]
        assert sorted(into) == list(sides)
        assert ends(topology, f"join:{name}", EdgeKind.READS) == [f"agent:see-{name}"]
    assert ends(topology, "join:near", EdgeKind.SENDS) == ["topic:late"]
    [late] = [each for each in topology.topics if each.name == "late"]
    assert late.roles == (TopicRole.OUTPUT,)
    assert {each.name: each.follows for each in topology.tables} == {
        "orders": ("changes",),
        "customers": ("people",),
    }
    assert '{{"near"}}' in render_mermaid(topology)
    drawn = build_topology_diagram(get_runtime(app))
    assert {node.id: node.detail for node in drawn.nodes if node.kind == "join"} == {
        "join:named": "inner join by customer",
        "join:equal": "outer join by key",
        "join:near": "left join by key, -5 to 900 s later",
    }

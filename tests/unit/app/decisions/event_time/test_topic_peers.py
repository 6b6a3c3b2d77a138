"""Which topics are evidence for each other that time has passed."""

from __future__ import annotations

from onceflow.decisions.dataflow import AGENT, CALLBACK, Access, Dataflow, Edge, TableFacts
from onceflow.decisions.event_time.topic_peers import (
    find_topics_meeting,
    map_peers,
    map_result_sources,
)


def build_flow(*agents, origins=None):
    """An agent is its input topic, its access and its target."""
    edges = []
    for topic, access, target in agents:
        edges += [Edge(AGENT + topic, Access.READS, topic), Edge(AGENT + topic, access, target)]
    tables = {e.target: TableFacts(has_event_time=True) for e in edges if e.access is Access.USES}
    return Dataflow(edges, tables, frozenset(each[0] for each in agents), origins or {})


def test_topics_of_unrelated_tables_do_not_meet():
    flow = build_flow(("a", Access.USES, "x"), ("b", Access.USES, "x"), ("c", Access.USES, "y"))
    assert map_peers(flow) == {"a": {"a", "b"}, "b": {"a", "b"}, "c": {"c"}}
    assert find_topics_meeting(flow, ["a"]) == {"a", "b"}


def test_sources_stand_in_for_a_repartition():
    agents = ("grouped", Access.USES, "x"), ("c", Access.USES, "x")
    flow = build_flow(*agents, origins={"grouped": frozenset("ab")})
    assert map_peers(flow) == {each: {"a", "b", "c"} for each in "abc"}


def test_a_sender_is_no_evidence_for_the_topics_behind_it():
    flow = build_flow(
        ("raw", Access.SENDS, "parsed"), ("parsed", Access.USES, "x"), ("b", Access.USES, "x")
    )
    peers = map_peers(flow)
    assert peers["parsed"] == peers["b"] == {"parsed", "b"}
    assert peers["raw"] == {"raw", "parsed", "b"}


def test_only_results_with_the_time_of_their_callback_follow_the_inputs_before_them():
    def find_sources(*more, timed_by_value=()):
        readers = {"usage": "days", "daily": "weeks", "weekly": "months"}
        edges = [
            Edge(CALLBACK + "days", Access.SENDS, "daily"),
            Edge(CALLBACK + "weeks", Access.SENDS, "weekly"),
            *more,
        ]
        for topic, table in readers.items():
            edges.append(Edge(AGENT + topic, Access.READS, topic))
            edges.append(Edge(AGENT + topic, Access.USES, table))
        tables = dict.fromkeys(readers.values(), TableFacts(has_event_time=True))
        return map_result_sources(Dataflow(edges, tables, frozenset(readers), {}), timed_by_value)

    assert find_sources() == {"daily": {"usage"}, "weekly": {"usage"}}
    assert find_sources(timed_by_value=["daily"]) == {"weekly": {"daily"}}
    assert find_sources(Edge(AGENT + "usage", Access.SENDS, "daily")) == {"weekly": {"daily"}}

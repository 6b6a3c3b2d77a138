"""Rendering of the status page from a status document, without a browser."""

from __future__ import annotations

import base64
import hashlib
import random
import re
from html import escape
from html.parser import HTMLParser

import orjson
import pytest

from harness.monitoring.page_documents import (
    MARKUP_NAME,
    healthy_worker,
    leading_member,
    topology,
    troubled_worker,
)
from onceflow.http.chart_layout import FlowDirection, layout_topology
from onceflow.http.status_page import (
    TERM_DEFINITIONS,
    ProblemSeverity,
    build_content_security_policy,
    build_status_page_summary,
    format_count,
    format_percent,
    format_seconds,
    format_time_of_day,
    format_unix_time,
    render_status_page,
)
from onceflow.observe.coordinator_monitoring import NodeIdentity, NodeMonitor
from onceflow.observe.health import WorkerHealth
from onceflow.observe.status_page_data import (
    ConsumerGroupRow,
    DiagramEdge,
    DiagramNode,
    DiagramNodeKind,
    TopologyDiagram,
    WorkerStatusTracker,
    WorkerStatusValues,
)

SECTIONS = [
    "trend",
    "partitions",
    "workers",
    "in-doubt",
    "restores",
    "epochs",
    "dead-letters",
    "group",
    "topology",
]


class Checker(HTMLParser):
    """Collects what is referenced, and the ids."""

    def __init__(self) -> None:
        super().__init__()
        self.ids: list[str] = []
        self.sections: list[str] = []
        self.references: list[str] = []
        self.inline: list[str] = []

    def handle_starttag(self, tag, attrs):
        found = dict(attrs)
        if "id" in found:
            self.ids.append(found["id"])
        if tag == "section":
            self.sections.append(found["id"])
        self.references += [found[name] for name in ("href", "src") if name in found]
        self.inline += [name for name in found if name == "style" or name.startswith("on")]


def read(page: str) -> Checker:
    checker = Checker()
    checker.feed(page)
    return checker


def test_a_worker_page_has_all_sections_and_no_external_references():
    found = read(render_status_page(healthy_worker().build_document()))
    assert found.sections == SECTIONS
    ids = [each for each in found.ids if not each.startswith("tip-")]
    assert len(ids) == len(set(ids))
    assert found.inline == []
    assert all(each.startswith("/") or each == "data:," for each in found.references)


def test_a_worker_that_has_just_started_is_rendered():
    page = render_status_page(WorkerStatusTracker(WorkerHealth()).build_document())
    assert "no partitions assigned yet" in page
    assert "<strong>Starting</strong>" in page
    assert read(page).sections == SECTIONS


def test_user_defined_names_are_escaped_everywhere():
    page = render_status_page(troubled_worker(MARKUP_NAME).build_document())
    assert "alert(" in page
    assert "<script>alert" not in page
    assert page.count("<script>") == 1


def test_style_and_script_are_those_that_the_policy_admits():
    page = render_status_page(healthy_worker().build_document())
    for tag, directive in (("style", "style-src"), ("script", "script-src")):
        [text] = re.findall(rf"<{tag}>(.*?)</{tag}>", page, re.DOTALL)
        digest = base64.b64encode(hashlib.sha256(text.encode()).digest()).decode()
        assert f"{directive} 'sha256-{digest}'" in build_content_security_policy()
    assert "default-src 'none'" in build_content_security_policy()


def test_a_page_of_very_many_partitions_stays_small():
    board = healthy_worker()
    document = board.build_document()
    assert len(render_status_page(document)) < 120_000
    assert len(orjson.dumps(document)) < 40_000


def test_a_healthy_worker_is_rated_good_and_problems_are_sorted_worst_first():
    assert (
        build_status_page_summary(healthy_worker().build_document()).level is ProblemSeverity.GOOD
    )
    verdict = build_status_page_summary(troubled_worker().build_document())
    assert verdict.level is ProblemSeverity.BAD
    levels = [each.level for each in verdict.problems]
    assert levels == sorted(levels, key=lambda level: level is not ProblemSeverity.BAD)
    said = " ".join(each.what for each in verdict.problems)
    for part in (
        "2 partitions paused",
        "1 transaction in doubt",
        "airline.airports: 1 record dead-lettered since 20",
        "coordinator node",
        "no worker is assigned to 1 partition, such as weather[4]",
    ):
        assert part in said
    advice = " ".join(each.do for each in verdict.problems)
    assert "onceflow txn show 18199@" in advice
    assert "onceflow dlq replay MODULE:APP --agent airline.airports" in advice


def test_all_failing_agents_are_listed_and_the_worst_is_named_at_the_top():
    board = healthy_worker()
    for number in range(15):
        at_s = 1e9 + number
        board.record_dead_letter(
            "flights", 0, number, f"agent-{number % 5}", f"error {number}", at_s
        )
    board.record_dead_letter("flights", 0, 99, "agent-4", "KeyError: 'gate'", 1e9 + 60)
    document = board.build_document()
    problems = build_status_page_summary(document).problems
    assert len(problems) == 3
    assert problems[0].what == (
        "agent-4: 4 records dead-lettered since 2001-09-09 01:46:44 UTC; "
        "last error: KeyError: 'gate'"
    )
    page = render_status_page(document)
    assert all(f'<td class="title">agent-{number}</td>' in page for number in range(5))


def test_a_worker_is_not_rated_good_while_kafka_is_down():
    board = healthy_worker()
    board.publish(
        WorkerStatusValues(commit_for_s=9.2, crew=ConsumerGroupRow(why="no broker answered"))
    )
    bad, note = build_status_page_summary(board.build_document()).problems
    assert (bad.level, note.level) == (ProblemSeverity.BAD, ProblemSeverity.NOTE)
    assert "for 9 s" in bad.what
    assert note.do == "no broker answered"
    assert "could not be queried: no broker answered" in render_status_page(board.build_document())


def test_a_node_shows_its_term_its_leader_and_past_leaders():
    page = render_status_page(leading_member().build_document())
    assert read(page).sections == ["members", "leader-changes", "in-doubt"]
    assert (
        build_status_page_summary(leading_member().build_document()).level is ProblemSeverity.GOOD
    )
    for part in ('id="term">14<', 'id="leader">node 2<', 'id="commit_index">182,344<', ">none<"):
        assert part in page


def test_a_member_that_starts_says_so():
    view = NodeMonitor(NodeIdentity("payments", "2", "raft", "0.1.0"), max_lag_entries=10)
    document = view.build_document()
    assert document.member is None
    assert "This node is starting" in render_status_page(document)
    assert [each.what for each in build_status_page_summary(document).problems] == ["starting"]


@pytest.mark.parametrize(
    ("seconds", "text"),
    [
        (None, "not yet"),
        (0.0, "0 ms"),
        (0.0042, "4.2 ms"),
        (0.0996, "100 ms"),
        (0.9999, "1.0 s"),
        (59.97, "1 min 0 s"),
        (3_725, "1 h 2 min"),
        (200_000, "2 d 7 h"),
    ],
)
def test_durations_are_formatted_readably(seconds, text):
    assert format_seconds(seconds) == text


def test_numbers_and_timestamps_are_formatted_readably():
    assert (format_count(1_234_567), format_count(None)) == ("1,234,567", "not yet")
    assert (format_percent(1, 3), format_percent(0, 0)) == ("33", "100")
    assert (format_unix_time(0.0), format_unix_time(None)) == ("1970-01-01 00:00:00", "not yet")
    assert format_time_of_day(3_661.25) == "01:01:01.250"


@pytest.mark.parametrize("direction", list(FlowDirection))
def test_boxes_do_not_overlap_and_lie_within_the_drawing(direction):
    drawing = layout_topology(topology(), direction)
    assert len(drawing.boxes) == 10
    assert len(drawing.lines) == 9
    for number, box in enumerate(drawing.boxes):
        assert 0 <= box.x <= drawing.width - box.width
        assert 0 <= box.y <= drawing.height - box.height
        for other in drawing.boxes[number + 1 :]:
            apart = abs(box.x - other.x) >= box.width or abs(box.y - other.y) >= box.height
            assert apart, (box.node.id, other.node.id)
    if direction is FlowDirection.DOWN:
        assert drawing.width <= 360
        return
    at = {box.node.id: box.x for box in drawing.boxes}
    assert all(at[edge.source] < at[edge.target] for edge in topology().edges)


def points_of(line):
    """Yield points along the curves of a path."""
    numbers = [float(each) for each in re.findall(r"-?[\d.]+", line)]
    at = list(zip(numbers[::2], numbers[1::2], strict=True))
    for start in range(0, len(at) - 1, 3):
        four = at[start : start + 4]
        for step in range(21):
            t = step / 20
            shares = ((1 - t) ** 3, 3 * t * (1 - t) ** 2, 3 * t * t * (1 - t), t**3)
            yield tuple(
                sum(w * p[axis] for w, p in zip(shares, four, strict=True)) for axis in (0, 1)
            )


@pytest.mark.parametrize("direction", list(FlowDirection))
def test_no_line_runs_behind_a_box_or_out_of_the_drawing(direction):
    for seed in range(40):
        chance = random.Random(seed)
        names = [f"topic:{number}" for number in range(chance.randint(2, 12))]
        nodes = tuple(DiagramNode(name, DiagramNodeKind.TOPIC, name) for name in names)
        ways = {(chance.choice(names), chance.choice(names)) for _ in range(len(names) * 2)}
        edges = tuple(DiagramEdge(*way) for way in sorted(ways))
        drawing = layout_topology(TopologyDiagram(len(nodes), nodes, edges), direction)
        for edge, line in zip(edges, drawing.lines, strict=True):
            others = [box for box in drawing.boxes if box.node.id not in (edge.source, edge.target)]
            for x, y in points_of(line):
                assert 0 <= x <= drawing.width, (seed, edge)
                assert 0 <= y <= drawing.height, (seed, edge)
                assert not any(
                    box.x < x < box.x + box.width and box.y < y < box.y + box.height
                    for box in others
                ), (seed, edge)


def test_every_explained_word_is_used():
    pages = render_status_page(troubled_worker().build_document()) + render_status_page(
        leading_member().build_document()
    )
    for word, meaning in TERM_DEFINITIONS.items():
        assert f'title="{escape(meaning)}"' in pages, word


def test_an_empty_section_takes_one_line():
    page = render_status_page(WorkerStatusTracker(WorkerHealth()).build_document())
    for name in SECTIONS:
        assert f'<section id="{name}" class="quiet"' in page
    assert "<table" not in page


def test_a_cycle_of_agents_and_topics_is_drawn():
    nodes = tuple(DiagramNode(f"topic:{name}", DiagramNodeKind.TOPIC, name) for name in "abc")
    ways = (("a", "b"), ("b", "c"), ("c", "a"), ("a", "a"))
    edges = tuple(DiagramEdge(f"topic:{one}", f"topic:{two}") for one, two in ways)
    for direction in FlowDirection:
        drawing = layout_topology(TopologyDiagram(3, nodes, edges), direction)
        assert (len(drawing.boxes), len(drawing.lines)) == (3, 4)
    assert layout_topology(TopologyDiagram(), FlowDirection.ACROSS).boxes == ()


def test_long_names_are_cut_in_the_middle_to_fit():
    node = DiagramNode("topic:x", DiagramNodeKind.TOPIC, "orders-of-all-customers-in-europe-by-day")
    [box] = layout_topology(TopologyDiagram(1, (node,), ()), FlowDirection.DOWN).boxes
    assert len(box.label) <= box.width // 8
    assert box.label.startswith("orders-of")
    assert box.label.endswith("by-day")

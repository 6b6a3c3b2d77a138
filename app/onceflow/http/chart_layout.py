"""Computes the layout of trend plots and topology diagrams; the templates render the SVG.

The nodes of a topology are arranged in layers, so that records flow in one direction: left to right
on a wide screen, top to bottom on a narrow one. This module is pure arithmetic.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import NamedTuple

from onceflow.observe.status_page_data import TREND_S, DiagramNode, DiagramNodeKind, TopologyDiagram

WIDTH, HEIGHT = 600, 60


@dataclass(frozen=True, slots=True)
class TrendPlot:
    """A time series chart for the status page, with its line and area as SVG path data.

    The chart is ``WIDTH`` by ``HEIGHT`` in size. Its right edge is the current time.
    """

    line: str
    area: str
    top: int
    last: float
    highest: float


def layout_trend_plot(values: Sequence[tuple[float, float]]) -> TrendPlot | None:
    """Compute a time series chart from (age in seconds, value) pairs, oldest first.

    Return None if ``values`` is empty.
    """
    if not values:
        return None
    highest = max(value for _, value in values)
    top = _round_up_axis(highest)
    points = [
        (WIDTH * (1 - age_s / TREND_S), HEIGHT * (1 - value / top)) for age_s, value in values
    ]
    if len(points) == 1:
        [(x, y)] = points
        points = [(x - 2, y), (x, y)]
    line = "L".join(f"{x:.1f} {y:.1f}" for x, y in points)
    area = f"M{points[0][0]:.1f} {HEIGHT}L{line}L{points[-1][0]:.1f} {HEIGHT}z"
    return TrendPlot(f"M{line}", area, top, values[-1][1], highest)


def _round_up_axis(value: float) -> int:
    """Round up to the next number in the series 1, 2, 5, 10, 20, 50 and so on."""
    power = 10 ** max(0, math.ceil(math.log10(max(value, 1))) - 1)
    return next(top for step in (1, 2, 5, 10) if (top := step * power) >= value)


_MARGIN = 10
"""The margin around the diagram in pixels, for edges that are routed around boxes."""

_CLEARANCE = 6
"""The clearance between an edge and the boxes that it passes, in pixels."""

_TIP = 2
_NARROW_COLUMNS = 2
_SWEEPS = 4
"""The number of sorting passes over a topology diagram's nodes, to reduce edge crossings."""


class FlowDirection(Enum):
    """Whether a topology diagram runs from left to right or from top to bottom.

    Each value holds four sizes in pixels: box width, box height, gap between layers, and gap
    between the boxes of a layer.
    """

    ACROSS = (178, 46, 62, 16)
    DOWN = (164, 46, 34, 12)


@dataclass(frozen=True, slots=True)
class NodeBox:
    """The rectangle that represents a node in a topology diagram.

    ``x`` and ``y`` locate its upper left corner. ``label`` and ``detail`` are truncated to fit.
    """

    node: DiagramNode
    label: str
    detail: str
    x: int
    y: int
    width: int
    height: int


@dataclass(frozen=True, slots=True)
class TopologyDrawing:
    """A laid-out topology: its size, its boxes, and its edges as SVG path data."""

    width: int
    height: int
    boxes: tuple[NodeBox, ...]
    lines: tuple[str, ...]


def layout_topology(topology: TopologyDiagram, direction: FlowDirection) -> TopologyDrawing:
    width, height, between, within = direction.value
    layers = _assign_layers(topology)
    rows = layers if direction is FlowDirection.ACROSS else _wrap_layers_for_narrow_screen(layers)
    longest = max(map(len, rows), default=0)
    boxes: dict[str, NodeBox] = {}
    for layer, row in enumerate(rows):
        for place, node in enumerate(row):
            shift = (longest - len(row)) / 2 + place
            if direction is FlowDirection.ACROSS:
                x, y = layer * (width + between), round(shift * (height + within))
            else:
                x, y = round(shift * (width + within)), layer * (height + between)
            characters = width // 8
            label, detail = (
                _truncate_middle(_get_node_label(node), characters),
                _truncate_middle(node.detail, characters),
            )
            boxes[node.id] = NodeBox(node, label, detail, x + _MARGIN, y + _MARGIN, width, height)
    places = {node_id: _get_box_extent(box, direction) for node_id, box in boxes.items()}
    lines = [
        _format_svg_path(
            _route_edge(places[edge.source], places[edge.target], places.values()), direction
        )
        for edge in topology.edges
    ]
    return TopologyDrawing(
        max((box.x + width for box in boxes.values()), default=0) + _MARGIN,
        max((box.y + height for box in boxes.values()), default=0) + _MARGIN,
        tuple(boxes.values()),
        tuple(lines),
    )


def _get_node_label(node: DiagramNode) -> str:
    """Return a node's display name. An agent's name is shown without its module."""
    return (
        node.name.rpartition(".")[2]
        if node.kind is DiagramNodeKind.AGENT
        else node.label or node.name
    )


def _truncate_middle(text: str, characters: int) -> str:
    """Shorten a text to ``characters`` by replacing its middle with an ellipsis.

    The end is kept, because the names in an application often differ only there.
    """
    if len(text) <= characters:
        return text
    tail = (characters - 1) // 2
    return f"{text[: characters - 1 - tail]}…{text[-tail:]}"


def _assign_layers(topology: TopologyDiagram) -> list[list[DiagramNode]]:
    """Group the nodes of a diagram into layers, so that edges lead to later layers.

    A node's layer number is the length of the longest path that leads to the node.
    """
    forward = _drop_cycle_edges(topology)
    depths: dict[str, int] = {}

    def get_node_depth(node_id: str) -> int:
        if node_id not in depths:
            depths[node_id] = max(
                (get_node_depth(each) + 1 for each in sources[node_id]), default=0
            )
        return depths[node_id]

    sources: dict[str, list[str]] = {node.id: [] for node in topology.nodes}
    for source, target in forward:
        sources[target].append(source)
    layers: dict[int, list[DiagramNode]] = {}
    for node in topology.nodes:
        layers.setdefault(get_node_depth(node.id), []).append(node)
    ordered = [layers[number] for number in sorted(layers)]
    _reduce_crossings(ordered, forward)
    return ordered


def _drop_cycle_edges(topology: TopologyDiagram) -> list[tuple[str, str]]:
    """Return the topology's edges, leaving out back edges so that no cycle remains."""
    targets: dict[str, list[str]] = {node.id: [] for node in topology.nodes}
    for edge in topology.edges:
        targets[edge.source].append(edge.target)
    kept: list[tuple[str, str]] = []
    done: set[str] = set()
    for root, first in targets.items():
        if root in done:
            continue
        way, waiting = {root}, [(root, iter(first))]
        while waiting:
            node_id, rest = waiting[-1]
            target = next(rest, None)
            if target is None:
                way.discard(node_id)
                done.add(node_id)
                waiting.pop()
            elif target not in way:
                kept.append((node_id, target))
                if target not in done:
                    way.add(target)
                    waiting.append((target, iter(targets[target])))
    return kept


def _reduce_crossings(layers: list[list[DiagramNode]], edges: Iterable[tuple[str, str]]) -> None:
    """Reorder the nodes within each layer of a diagram, so that fewer edges cross.

    Each node is sorted by the mean position of its neighbours.
    """
    near: dict[str, list[str]] = {}
    for source, target in edges:
        near.setdefault(source, []).append(target)
        near.setdefault(target, []).append(source)
    places = {node.id: index for layer in layers for index, node in enumerate(layer)}
    for _ in range(_SWEEPS):
        for layer in layers:
            layer.sort(key=_build_barycenter_key(near, places))
            places |= {node.id: index for index, node in enumerate(layer)}


def _build_barycenter_key(
    near: dict[str, list[str]], places: dict[str, int]
) -> Callable[[DiagramNode], float]:
    def mean_neighbour_position(node: DiagramNode) -> float:
        neighbours = near.get(node.id)
        if not neighbours:
            return float(places[node.id])
        return sum(places[each] for each in neighbours) / len(neighbours)

    return mean_neighbour_position


def _wrap_layers_for_narrow_screen(layers: list[list[DiagramNode]]) -> list[list[DiagramNode]]:
    return [
        layer[start : start + _NARROW_COLUMNS]
        for layer in layers
        for start in range(0, len(layer), _NARROW_COLUMNS)
    ]


class _BoxExtent(NamedTuple):
    """The coordinates of a diagram box, independent of the diagram's direction.

    In a left-to-right diagram, ``start`` and ``end`` are x coordinates, and ``low`` and ``high``
    are y coordinates. In a top-to-bottom diagram, the axes are swapped.
    """

    start: int
    end: int
    low: int
    high: int

    @property
    def middle(self) -> int:
        return (self.low + self.high) // 2


def _get_box_extent(box: NodeBox, direction: FlowDirection) -> _BoxExtent:
    across = (box.x, box.x + box.width, box.y, box.y + box.height)
    return (
        _BoxExtent(*across)
        if direction is FlowDirection.ACROSS
        else _BoxExtent(*across[2:], *across[:2])
    )


def _route_edge(
    source: _BoxExtent, target: _BoxExtent, boxes: Iterable[_BoxExtent]
) -> list[tuple[float, float]]:
    """Return the points of a curved line from ``source`` to ``target`` that avoids ``boxes``.

    The list holds the start point, followed by three points for each cubic Bézier curve. Points are
    (x, y) in a left-to-right diagram, and (y, x) in a top-to-bottom diagram.
    """
    if source.end <= target.start:
        passed = [box for box in boxes if source.end <= box.start and box.end <= target.start]
        if not passed:
            return _build_curve((source.end, source.middle), (target.start - _TIP, target.middle))
        lane = _find_edge_path_around_boxes(passed, source.middle, target.middle)
        first, last = min(box.start for box in passed), max(box.end for box in passed)
        into = _build_curve((last, lane), (target.start - _TIP, target.middle))
        return [
            *_build_curve((source.end, source.middle), (first, lane)),
            *[(last, lane)] * 3,
            *into[1:],
        ]
    # Back to the beginning of a cycle: out of the box, beside all boxes, and in from the front.
    passed = [box for box in boxes if target.start <= box.start <= source.start]
    lane = _find_edge_path_around_boxes(passed, source.middle, target.middle)
    out, front = source.end + 2 * _CLEARANCE, target.start - 2 * _CLEARANCE
    return [
        (source.end, source.middle),
        *[(out, source.middle), (out, lane), (source.end, lane)],
        *[(target.start, lane)] * 3,
        *[(front, lane), (front, target.middle), (target.start - _TIP, target.middle)],
    ]


def _build_curve(start: tuple[float, float], end: tuple[float, float]) -> list[tuple[float, float]]:
    half = (start[0] + end[0]) / 2
    return [start, (half, start[1]), (half, end[1]), end]


def _find_edge_path_around_boxes(passed: list[_BoxExtent], start: int, end: int) -> int:
    """Choose the lane in which a diagram edge avoids the ``passed`` boxes.

    In a left-to-right diagram, the result is the y coordinate of the lane. ``start`` and
    ``end`` are the y coordinates of the edge's two ends. Of all lanes that stay clear of the
    boxes, the one with the shortest detour is chosen.
    """
    beside = [at for box in passed for at in (box.low - _CLEARANCE, box.high + _CLEARANCE)]
    free = [
        at
        for at in (start, end, *beside)
        if all(at <= box.low - _CLEARANCE or at >= box.high + _CLEARANCE for box in passed)
    ]
    return min(free, key=lambda at: abs(at - start) + abs(at - end))


def _format_svg_path(points: list[tuple[float, float]], direction: FlowDirection) -> str:
    is_across = direction is FlowDirection.ACROSS
    written = [f"{a:g} {b:g}" if is_across else f"{b:g} {a:g}" for a, b in points]
    return f"M{written[0]} C{' '.join(written[1:])}"

"""Places the lines and boxes of plots and of a drawn topology; the templates make SVG of them.

Nodes of a topology stand in layers, so that records go one way: from left to right on a wide
screen, from top to bottom on a narrow one. Pure arithmetic.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import NamedTuple

from onceflow.observe.status_snapshot import TREND_S, Diagram, Node, NodeKind

WIDTH, HEIGHT = 600, 60


@dataclass(frozen=True, slots=True)
class Plot:
    """Path data within ``WIDTH`` and ``HEIGHT``; now is at the right edge."""

    line: str
    area: str
    top: int
    last: float
    highest: float


def plot(values: Sequence[tuple[float, float]]) -> Plot | None:
    """Place values by their age in seconds, the oldest first; None if there are no values."""
    if not values:
        return None
    highest = max(value for _, value in values)
    top = _round_above(highest)
    points = [
        (WIDTH * (1 - age_s / TREND_S), HEIGHT * (1 - value / top)) for age_s, value in values
    ]
    if len(points) == 1:
        [(x, y)] = points
        points = [(x - 2, y), (x, y)]
    line = "L".join(f"{x:.1f} {y:.1f}" for x, y in points)
    area = f"M{points[0][0]:.1f} {HEIGHT}L{line}L{points[-1][0]:.1f} {HEIGHT}z"
    return Plot(f"M{line}", area, top, values[-1][1], highest)


def _round_above(value: float) -> int:
    """Return the next of 1, 2, 5, 10, 20, 50 and so on."""
    power = 10 ** max(0, math.ceil(math.log10(max(value, 1))) - 1)
    return next(top for step in (1, 2, 5, 10) if (top := step * power) >= value)


_MARGIN = 10
"""Space around the boxes; lines that go around them need it."""

_PASSING = 6
"""Distance of a line from the boxes that it passes, in pixels."""

_TIP = 2
_NARROW_COLUMNS = 2
_SWEEPS = 4
"""Passes that bring neighbours of neighbouring layers near to one another."""


class Direction(Enum):
    """The records' direction; (width, height, gap between layers, gap within a layer) in pixels."""

    ACROSS = (178, 46, 62, 16)
    DOWN = (164, 46, 34, 12)


@dataclass(frozen=True, slots=True)
class Box:
    """A node and its upper left corner; ``label`` and ``detail`` fit into it."""

    node: Node
    label: str
    detail: str
    x: int
    y: int
    width: int
    height: int


@dataclass(frozen=True, slots=True)
class Drawing:
    """Boxes, and lines as path data of SVG, within a width and height."""

    width: int
    height: int
    boxes: tuple[Box, ...]
    lines: tuple[str, ...]


def draw(topology: Diagram, direction: Direction) -> Drawing:
    width, height, between, within = direction.value
    layers = _layers(topology)
    rows = layers if direction is Direction.ACROSS else _wrapped(layers)
    longest = max(map(len, rows), default=0)
    boxes: dict[str, Box] = {}
    for layer, row in enumerate(rows):
        for place, node in enumerate(row):
            shift = (longest - len(row)) / 2 + place
            if direction is Direction.ACROSS:
                x, y = layer * (width + between), round(shift * (height + within))
            else:
                x, y = round(shift * (width + within)), layer * (height + between)
            characters = width // 8
            label, detail = _fitting(_short(node), characters), _fitting(node.detail, characters)
            boxes[node.id] = Box(node, label, detail, x + _MARGIN, y + _MARGIN, width, height)
    places = {node_id: _place(box, direction) for node_id, box in boxes.items()}
    lines = [
        _path(_way(places[edge.source], places[edge.target], places.values()), direction)
        for edge in topology.edges
    ]
    return Drawing(
        max((box.x + width for box in boxes.values()), default=0) + _MARGIN,
        max((box.y + height for box in boxes.values()), default=0) + _MARGIN,
        tuple(boxes.values()),
        tuple(lines),
    )


def _short(node: Node) -> str:
    """Return what people call a node; an agent's name begins with its module."""
    return node.name.rpartition(".")[2] if node.kind is NodeKind.AGENT else node.label or node.name


def _fitting(text: str, characters: int) -> str:
    """Cut in the middle: names of one application differ at their ends."""
    if len(text) <= characters:
        return text
    tail = (characters - 1) // 2
    return f"{text[: characters - 1 - tail]}…{text[-tail:]}"


def _layers(topology: Diagram) -> list[list[Node]]:
    """Return the nodes by their distance from the beginning, along the longest path."""
    forward = _without_cycles(topology)
    depths: dict[str, int] = {}

    def depth(node_id: str) -> int:
        if node_id not in depths:
            depths[node_id] = max((depth(each) + 1 for each in sources[node_id]), default=0)
        return depths[node_id]

    sources: dict[str, list[str]] = {node.id: [] for node in topology.nodes}
    for source, target in forward:
        sources[target].append(source)
    layers: dict[int, list[Node]] = {}
    for node in topology.nodes:
        layers.setdefault(depth(node.id), []).append(node)
    ordered = [layers[number] for number in sorted(layers)]
    _untangle(ordered, forward)
    return ordered


def _without_cycles(topology: Diagram) -> list[tuple[str, str]]:
    """Return the edges without those that close a cycle."""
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


def _untangle(layers: list[list[Node]], edges: Iterable[tuple[str, str]]) -> None:
    """Sort each layer by the places of its neighbours, so that fewer lines cross."""
    near: dict[str, list[str]] = {}
    for source, target in edges:
        near.setdefault(source, []).append(target)
        near.setdefault(target, []).append(source)
    places = {node.id: index for layer in layers for index, node in enumerate(layer)}
    for _ in range(_SWEEPS):
        for layer in layers:
            layer.sort(key=_mean_of(near, places))
            places |= {node.id: index for index, node in enumerate(layer)}


def _mean_of(near: dict[str, list[str]], places: dict[str, int]) -> Callable[[Node], float]:
    def mean(node: Node) -> float:
        neighbours = near.get(node.id)
        if not neighbours:
            return float(places[node.id])
        return sum(places[each] for each in neighbours) / len(neighbours)

    return mean


def _wrapped(layers: list[list[Node]]) -> list[list[Node]]:
    return [
        layer[start : start + _NARROW_COLUMNS]
        for layer in layers
        for start in range(0, len(layer), _NARROW_COLUMNS)
    ]


class _Place(NamedTuple):
    """Start and end of a box in the direction of the records, and across it."""

    start: int
    end: int
    low: int
    high: int

    @property
    def middle(self) -> int:
        return (self.low + self.high) // 2


def _place(box: Box, direction: Direction) -> _Place:
    across = (box.x, box.x + box.width, box.y, box.y + box.height)
    return _Place(*across) if direction is Direction.ACROSS else _Place(*across[2:], *across[:2])


def _way(source: _Place, target: _Place, boxes: Iterable[_Place]) -> list[tuple[float, float]]:
    """Return the points of a line that passes behind no box: the first one, then three per curve.

    A point is its distance in the direction of the records, and across it.
    """
    if source.end <= target.start:
        passed = [box for box in boxes if source.end <= box.start and box.end <= target.start]
        if not passed:
            return _bend((source.end, source.middle), (target.start - _TIP, target.middle))
        lane = _lane(passed, source.middle, target.middle)
        first, last = min(box.start for box in passed), max(box.end for box in passed)
        into = _bend((last, lane), (target.start - _TIP, target.middle))
        return [*_bend((source.end, source.middle), (first, lane)), *[(last, lane)] * 3, *into[1:]]
    # Back to the beginning of a cycle: out of the box, beside all boxes, and in from the front.
    passed = [box for box in boxes if target.start <= box.start <= source.start]
    lane = _lane(passed, source.middle, target.middle)
    out, front = source.end + 2 * _PASSING, target.start - 2 * _PASSING
    return [
        (source.end, source.middle),
        *[(out, source.middle), (out, lane), (source.end, lane)],
        *[(target.start, lane)] * 3,
        *[(front, lane), (front, target.middle), (target.start - _TIP, target.middle)],
    ]


def _bend(start: tuple[float, float], end: tuple[float, float]) -> list[tuple[float, float]]:
    half = (start[0] + end[0]) / 2
    return [start, (half, start[1]), (half, end[1]), end]


def _lane(passed: list[_Place], start: int, end: int) -> int:
    """Return the place across at which a line passes all these boxes, with the shortest detour."""
    beside = [at for box in passed for at in (box.low - _PASSING, box.high + _PASSING)]
    free = [
        at
        for at in (start, end, *beside)
        if all(at <= box.low - _PASSING or at >= box.high + _PASSING for box in passed)
    ]
    return min(free, key=lambda at: abs(at - start) + abs(at - end))


def _path(points: list[tuple[float, float]], direction: Direction) -> str:
    is_across = direction is Direction.ACROSS
    written = [f"{a:g} {b:g}" if is_across else f"{b:g} {a:g}" for a, b in points]
    return f"M{written[0]} C{' '.join(written[1:])}"

"""Writes the metrics of CLI commands to files for node_exporter's textfile collector."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from prometheus_client import CollectorRegistry, Gauge, write_to_textfile

from onceflow.observe.metric_definitions import MetricSpec


def write_textfile(path: Path, values: Mapping[MetricSpec, float], label: str) -> None:
    """Write gauges whose only label has the value ``label`` to a file, replacing its contents."""
    registry = CollectorRegistry()
    for spec, value in values.items():
        Gauge(spec.name, spec.meaning, spec.labels, registry=registry).labels(label).set(value)
    write_to_textfile(str(path), registry)

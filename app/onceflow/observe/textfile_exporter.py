"""Writes what commands measure into files, which Prometheus's node_exporter collects."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from prometheus_client import CollectorRegistry, Gauge, write_to_textfile

from onceflow.observe.catalogue import MetricSpec


def write_textfile(path: Path, values: Mapping[MetricSpec, float], app_id: str) -> None:
    """Replace a file by one with these gauges of an application."""
    registry = CollectorRegistry()
    for spec, value in values.items():
        Gauge(spec.name, spec.meaning, spec.labels, registry=registry).labels(app_id).set(value)
    write_to_textfile(str(path), registry)

"""All cases that run in `TopologyDriver`, by name."""

from bench.features import (
    join_cases,
    sink_cases,
    stream_cases,
    table_cases,
    time_cases,
    topology_cases,
)
from bench.features.case import Case

_MODULES = (table_cases, time_cases, join_cases, stream_cases, sink_cases, topology_cases)

CASES: dict[str, Case] = {case.name: case for module in _MODULES for case in module.CASES}

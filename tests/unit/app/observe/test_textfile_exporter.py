"""A command's metrics are written in node_exporter's textfile format."""

from __future__ import annotations

from onceflow.observe.metric_definitions import AUDIT_DIFFERENCES, AUDIT_TIMESTAMP
from onceflow.observe.textfile_exporter import write_textfile


def test_a_file_has_the_last_values_of_an_application(tmp_path):
    path = tmp_path / "shop.prom"
    for count in (3, 0):
        write_textfile(path, {AUDIT_DIFFERENCES: count, AUDIT_TIMESTAMP: 1.5e9}, 'the "shop"')
    lines = [line for line in path.read_text().splitlines() if not line.startswith("#")]
    assert lines == [
        'onceflow_audit_differences{app="the \\"shop\\""} 0.0',
        'onceflow_audit_timestamp_seconds{app="the \\"shop\\""} 1.5e+09',
    ]
    assert [each.name for each in tmp_path.iterdir()] == ["shop.prom"]

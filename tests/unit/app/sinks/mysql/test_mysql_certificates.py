"""Connections to MySQL load the certificates once, and again after they were replaced."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from onceflow.sinks.mysql.session import _SharedTlsConnection

CERTIFICATES = Path(__file__).parents[4] / "harness" / "certificates" / "ours"


@pytest.fixture(autouse=True)
def nothing_loaded(monkeypatch):
    monkeypatch.setattr(_SharedTlsConnection, "_contexts", {})


def test_connections_share_the_certificates_of_the_system():
    first, second = (_SharedTlsConnection(defer_connect=True) for _ in range(2))
    assert first.ctx is second.ctx


def test_a_replaced_certificate_is_read_again(tmp_path):
    authority = tmp_path / "ca.crt"
    authority.write_bytes((CERTIFICATES / "ca.crt").read_bytes())

    def context():
        return _SharedTlsConnection(defer_connect=True, ssl_ca=str(authority)).ctx

    first = context()
    assert context() is first
    os.utime(authority, ns=(1, 1))
    assert context() is not first

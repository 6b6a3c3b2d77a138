"""A proxy that is closed while clients connect leaves no socket behind."""

from __future__ import annotations

import gc
import socket
import sys

from harness.kafka.proxy import KafkaProxy

NO_BROKER = "127.0.0.1:1"


def test_connections_that_come_last_are_closed(monkeypatch):
    left = []
    monkeypatch.setattr(sys, "unraisablehook", left.append)
    for _ in range(20):
        with KafkaProxy(NO_BROKER) as proxy:
            host, _, port = proxy.bootstrap.partition(":")
            clients = [socket.create_connection((host, int(port))) for _ in range(3)]
        for each in clients:
            each.close()
    gc.collect()
    assert not left

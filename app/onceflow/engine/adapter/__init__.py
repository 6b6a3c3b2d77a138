"""Adapts Faust to the engine by replacing its app, agents, streams, topics and services."""

from __future__ import annotations

import os

# If a service is named "web", Kubernetes sets WEB_PORT=tcp://10.0.0.1:80 in every container, and
# Faust parses it as a number. Deleted here, before any module of this package imports Faust.
for _name in ("WEB_PORT", "FAUST_WEB_PORT", "F_WEB_PORT"):
    if "://" in os.environ.get(_name, ""):
        del os.environ[_name]

"""The exceptions to the rules, each with its reason. A rule without an entry has no exception.

Most tests also fail for an entry that is no longer needed, so that the lists stay current.
"""

from __future__ import annotations

TOP_LEVEL = {
    "pyproject.toml",
    "app",
    "consensus",
    "tests",
    "docker",
    "examples",
    "Makefile",
    "README.md",
    "LICENSE",
    "CHANGELOG.md",
    "CONTRIBUTING.md",
    "mkdocs.yml",
    "requirements.lock",
}
"""The only names at the root of the repository, apart from dotfiles."""

BANNED_CALLS: dict[str, str] = {
    "onceflow.engine.execution.async_io_results: pickle.loads": "it reads what the same process has written",
    "onceflow.serialization.topics.record_shapes: exec": "it generates codecs from class declarations, as dataclasses does",
}
"""Calls that are banned elsewhere, as ``module: call``."""

MANY_PARAMETERS = {"simulate": "it is public, and has one for each option of its command"}
"""Functions that may exceed the limit on parameters."""

CHANGED_SURFACE: dict[str, str] = {
    "onceflow.App.agent(call_bound_s=60)": "the default is now None, which means 60",
    "onceflow.App.windowed_aggregate(**options)": "every argument that it accepted now has a name",
    "variable ONCEFLOW_SESSION_TIMEOUT_MS": "the setting is there; only the demo names it no more",
}
"""Entries of a ``surface*.json`` that the current version has removed or changed."""

"""Programs of earlier versions import modules that have moved since."""

from __future__ import annotations

import importlib

import pytest

from onceflow.cli import record_output
from onceflow.legacy_imports import present_names


def test_a_former_module_has_what_it_had():
    former = importlib.import_module("onceflow.cli.dlq_shown")
    assert former.print_letters is record_output.print_letters
    with pytest.raises(AttributeError, match=r"dlq_shown.* no longer has an attribute 'sing'"):
        former.sing  # noqa: B018


def test_every_former_module_is_gone_and_led_to_modules_of_today():
    for former, present in present_names().items():
        assert former not in present
        for each in present:
            assert importlib.util.find_spec(each).origin.endswith(".py"), each

"""The GIL switch interval is lowered only while a caller waits for a response."""

import sys
from threading import Thread
from types import SimpleNamespace

import pytest

from onceflow import gil_switch_interval
from onceflow.gil_switch_interval import ShortGilSwitchInterval
from onceflow.limits import GIL_SWITCH_INTERVAL_S


def test_the_switch_interval_is_restored_when_the_last_context_exits():
    usual_s, prompt = sys.getswitchinterval(), ShortGilSwitchInterval()
    assert usual_s > GIL_SWITCH_INTERVAL_S
    reading, answering = prompt, prompt
    reading.__enter__()
    with pytest.raises(RuntimeError, match="not sent"), answering:
        raise RuntimeError("not sent")
    assert sys.getswitchinterval() == pytest.approx(GIL_SWITCH_INTERVAL_S)
    reading.__exit__()
    assert sys.getswitchinterval() == pytest.approx(usual_s)


def test_a_later_thread_does_not_mistake_the_lowered_interval_for_the_default(monkeypatch):
    prompt, intervals, others = ShortGilSwitchInterval(), [0.005], []

    def change(interval_s):
        intervals.append(interval_s)
        if not others:
            others.append(Thread(target=prompt.__enter__))
            others[0].start()
            others[0].join(0.1)

    fake = SimpleNamespace(getswitchinterval=lambda: intervals[-1], setswitchinterval=change)
    monkeypatch.setattr(gil_switch_interval, "sys", fake)
    prompt.__enter__()
    others[0].join()
    prompt.__exit__()
    prompt.__exit__()
    assert intervals == [0.005, GIL_SWITCH_INTERVAL_S, 0.005]

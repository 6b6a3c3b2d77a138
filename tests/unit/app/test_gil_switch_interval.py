"""Threads take short turns while somebody waits for an answer, and only then."""

import sys
from threading import Thread
from types import SimpleNamespace

import pytest

from onceflow import gil_switch_interval
from onceflow.gil_switch_interval import PromptThreads
from onceflow.limits import THREAD_TURN_S


def test_short_turns_end_with_the_last_context():
    usual_s, prompt = sys.getswitchinterval(), PromptThreads()
    assert usual_s > THREAD_TURN_S
    reading, answering = prompt, prompt
    reading.__enter__()
    with pytest.raises(RuntimeError, match="not sent"), answering:
        raise RuntimeError("not sent")
    assert sys.getswitchinterval() == pytest.approx(THREAD_TURN_S)
    reading.__exit__()
    assert sys.getswitchinterval() == pytest.approx(usual_s)


def test_a_thread_that_begins_meanwhile_does_not_take_short_turns_for_the_usual_ones(monkeypatch):
    prompt, intervals, others = PromptThreads(), [0.005], []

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
    assert intervals == [0.005, THREAD_TURN_S, 0.005]

"""Which errors are attributed to a record, and how unattributed errors are treated."""

from __future__ import annotations

import pytest

from harness.driver.table_driver import TableDriver, make_app
from onceflow import errors
from onceflow.engine.execution.stream_reader import StreamReader
from onceflow.engine.failures.failure_handler import FailureHandler
from onceflow.engine.runtime.runtime import get_runtime


def test_errors_of_one_record_are_record_errors_and_no_others():
    blaming = {
        kind.__name__
        for kind in vars(errors).values()
        if isinstance(kind, type)
        and issubclass(kind, errors.RecordError)
        and kind is not errors.RecordError
    }
    assert blaming == {
        "ChangeEventError",
        "ClosedWindowError",
        "ColumnDecodeError",
        "DeserializationError",
        "HistoryGone",
        "ProcessingError",
        "RowsRefused",
        "SerializationError",
    }


def test_a_write_of_an_aborted_attempt_is_rejected_and_attributed_to_no_record(tmp_path):
    app = make_app()
    counts = app.Table("counts", default=int)
    driver = TableDriver(app, tmp_path).open()
    with driver.record(key=b"a"):
        driver.abort()
        with pytest.raises(errors.StaleAttempt) as refused:
            counts["a"] = 1
    assert driver.commit_now() == {}
    # Neither a policy nor the epoch is asked: nothing of the worker exists here, and the agent has
    # no record in hand any more.
    FailureHandler.on_agent_error(
        get_runtime(app).failures, StreamReader(lambda: None), refused.value
    )

"""Formatting of error messages, and strings that are not valid UTF-8."""

import ast
import re
import traceback

import pytest

from onceflow.observe.redaction import redact_text
from onceflow.text_sanitizing import (
    REASON_BYTES_MAX,
    encode_utf8,
    format_error,
    format_error_message,
)


def test_lone_surrogates_are_escaped_as_python_does():
    assert encode_utf8("cake \ud83c ü") == rb"cake \ud83c " + "ü".encode()


def test_secrets_are_redacted_before_a_reason_is_truncated():
    long = ValueError(f"to kafka://me:{'hunter2' * REASON_BYTES_MAX}@host")
    assert format_error(long, redact_text).reason == "ValueError: to kafka://me:***@host"


@pytest.mark.parametrize(
    ("part", "expected"), [(slice(4), "aü"), (slice(-4, None), "üb"), (slice(9), "aüüb")]
)
def test_a_part_of_a_text_is_cut_between_characters(part, expected):
    assert encode_utf8("aüüb", part) == expected.encode()


class SilentError(Exception):
    __module__ = "shop"

    def __str__(self):
        raise KeyError(self)

    __repr__ = __str__


def nested(depth):
    error = ValueError("no")
    for _ in range(depth):
        error = ExceptionGroup("some", [error])
    return error


def raised_by(program):
    with pytest.raises(SyntaxError) as caught:
        ast.literal_eval(program)
    return caught.value


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (ValueError("no"), "ValueError: no"),
        (
            ValueError("1 error\ncents\n  for more, see"),
            "ValueError: 1 error\ncents\n  for more, see",
        ),
        (ValueError(), "ValueError"),
        (ValueError("a \ud83c"), r"ValueError: a \ud83c"),
        (SilentError(), "shop.SilentError: <exception str() failed>"),
        (nested(1), "ExceptionGroup: some (1 sub-exception)\n  ValueError: no"),
        (nested(3000), "ExceptionGroup: <unprintable exception>"),
        (SyntaxError("odd", (1, 2, 3, 4)), "SyntaxError: "),  # newer Pythons can show it
        (raised_by("a b"), 'SyntaxError: invalid syntax\n  File "<unknown>", line 1\n    a b'),
    ],
    ids=range(9),
)
def test_an_error_says_its_class_first_and_then_its_whole_message(error, expected):
    reason, stack = format_error(error)
    assert reason.startswith(expected)
    assert stack.encode()


def chained(number):
    """An error with a context, which has a cause."""
    try:
        try:
            {}[number]
        except KeyError as error:
            raise ValueError(f"no {number}") from error
    except ValueError:
        with pytest.raises(TypeError) as caught:
            int([number])
        return caught.value


def test_a_stack_reads_as_python_writes_it_also_when_an_equal_one_was_written_before():
    for number in range(3):
        error = chained(number)
        assert format_error(error).stack == "".join(traceback.format_exception(error))


def test_the_reason_of_an_error_is_bounded():
    reason = format_error(ValueError("ü" * 10_000)).reason
    assert len(reason.encode()) in {REASON_BYTES_MAX, REASON_BYTES_MAX - 1}


def calls_itself(times):
    if not times:
        raise ValueError("at last")
    calls_itself(times - 1)


@pytest.mark.parametrize(("times", "left_out"), [(5, []), (25, []), (38, []), (600, ["562"])])
def test_a_long_stack_has_its_first_and_its_last_calls(times, left_out):
    with pytest.raises(ValueError, match="at last") as caught:
        calls_itself(times)
    behind = ValueError("behind")
    behind.__cause__ = caught.value
    for error in (caught.value, behind, ExceptionGroup("some", [caught.value])):
        stack = format_error(error).stack
        assert "in test_a_long_stack_has_its_first_and_its_last_calls" in stack
        assert re.search(r"in calls_itself\n[ |]*raise ValueError", stack)
        assert re.findall(r"in (\d+) more calls", stack) == left_out


@pytest.mark.parametrize(
    ("error", "expected"),
    [(ValueError("a \ud83c"), r"a \ud83c"), (SilentError(), "<exception str() failed>")],
    ids=range(2),
)
def test_the_message_of_an_error_can_be_encoded(error, expected):
    assert format_error_message(error) == expected

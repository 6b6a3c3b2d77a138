"""Every line, whoever wrote it, has the promised keys and no secret."""

from __future__ import annotations

import io
import json
import logging
import logging.config
import re
import threading
from contextvars import copy_context
from typing import TYPE_CHECKING

import pytest

from onceflow.observe import logs
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import LIBRARY_PATHS, STACK_BEGINS, strip_library_frames
from onceflow.observe.redaction import is_secret_name, redact, redact_text

if TYPE_CHECKING:
    from collections.abc import Iterator


@pytest.fixture
def stream(monkeypatch: pytest.MonkeyPatch) -> Iterator[io.StringIO]:
    monkeypatch.setattr(logs, "_process_keys", {})
    root = logging.getLogger()
    before = (root.handlers[:], root.level)
    out = io.StringIO()
    logs.configure_logging(log_format=logs.LogFormat.JSON, stream=out)
    yield out
    root.handlers[:], level = before
    root.setLevel(level)


def lines(stream: io.StringIO) -> list[dict]:
    return [json.loads(line) for line in stream.getvalue().splitlines()]


def test_a_line_has_the_promised_keys(stream: io.StringIO) -> None:
    logs.bind_process_log_keys(app="shop", worker_id="worker-1", incarnation="f00d")
    with logs.bind_log_keys(task="4_0", commit_epoch=7):
        logs.EventLogger("onceflow.engine.adapter.app").info(LogEvent.TASK_RUNNING, duration_s=0.5)
    logs.EventLogger("onceflow.engine.adapter.app").warning(LogEvent.EPOCH_ABORTED)
    first, second = lines(stream)
    assert list(first)[:4] == ["ts", "level", "event", "logger"]
    assert re.fullmatch(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d+Z", first["ts"])
    assert first["event"] == "task_running"
    assert first["logger"] == "onceflow.engine.adapter.app"
    assert (first["task"], first["commit_epoch"], first["duration_s"]) == ("4_0", 7, 0.5)
    assert "task" not in second
    assert second["app"] == "shop"
    assert second["worker_id"] == "worker-1"
    assert second["incarnation"] == "f00d"


def test_other_threads_carry_the_process_keys_but_not_the_tasks(stream: io.StringIO) -> None:
    logs.bind_process_log_keys(app="shop", worker_id="worker-1", incarnation="f00d")
    log = logs.EventLogger("onceflow.kafka.poll_thread")
    with logs.bind_log_keys(task="4_0"):
        thread = threading.Thread(target=log.info, args=(LogEvent.WORKER_STARTED,))
        thread.start()
        thread.join()
    (line,) = lines(stream)
    assert line["worker_id"] == "worker-1"
    assert "task" not in line


def test_with_several_applications_a_line_names_its_application(
    stream: io.StringIO,
) -> None:
    log = logs.EventLogger("onceflow.kafka.poll_thread")

    def start(app: str) -> threading.Thread:
        logs.bind_process_log_keys(app=app, worker_id="-", incarnation=f"of-{app}")
        main = logs.with_current_log_keys(lambda: log.info(LogEvent.WORKER_STARTED))
        return threading.Thread(target=main)

    threads = [copy_context().run(start, app) for app in ("orders", "visits")]
    threads.append(threading.Thread(target=log.info, args=(LogEvent.WORKER_STOPPED,)))
    for thread in threads:
        thread.start()
        thread.join()
    found = [(line["app"], line["incarnation"]) for line in lines(stream)]
    assert found == [("orders", "of-orders"), ("visits", "of-visits"), ("-", "-")]


def test_a_librarys_sentence_is_a_message_under_a_constant_event(stream: io.StringIO) -> None:
    logging.getLogger("faust.app").warning("Joined %s with kafka://u:hunter2@h:9092", "group")
    logs.get_librdkafka_logger().error("FAIL [thrd:app]: sasl.password=hunter2 refused")
    faust, librdkafka = lines(stream)
    assert faust["event"] == librdkafka["event"] == "library_log"
    assert faust["message"] == "Joined group with kafka://u:***@h:9092"
    assert librdkafka["logger"] == "onceflow.kafka.librdkafka"
    assert "hunter2" not in stream.getvalue()


def test_an_exceptions_text_is_redacted(stream: io.StringIO) -> None:
    error = ValueError("token: hunter2")
    logs.EventLogger("x").error(LogEvent.WORKER_FAILED, exc_info=error)
    (line,) = lines(stream)
    assert "token: ***" in line["exception"]
    assert "hunter2" not in line["exception"]
    assert line["level"] == "error"


def test_below_the_level_nothing_is_written(stream: io.StringIO) -> None:
    logs.EventLogger("x").debug(LogEvent.WORKER_STARTED)
    logging.getLogger("aiohttp.access").info("GET /metrics")
    assert stream.getvalue() == ""


def test_values_that_json_cannot_encode_are_logged_as_strings(stream: io.StringIO) -> None:
    log = logs.EventLogger("x")
    log.info(LogEvent.WORKER_STARTED, odd=object(), raw=b"\xff", keys={1: 2})
    log.info(LogEvent.WORKER_STARTED, large=2**70, half="\ud800")
    first, second = lines(stream)
    assert first["odd"].startswith("<object object")
    assert first["keys"] == {"1": 2}
    assert (second["large"], second["half"]) == (2**70, r"\ud800")


def for_people(level: str = "INFO") -> io.StringIO:
    out = io.StringIO()
    logs.configure_logging(level=level, log_format=logs.LogFormat.CONSOLE, stream=out)
    return out


def test_a_console_line_has_time_event_and_context(stream: io.StringIO) -> None:
    out = for_people()
    logs.bind_process_log_keys(app="shop", worker_id="worker-1", incarnation="f00d")
    log = logs.EventLogger("onceflow.engine.adapter.app")
    log.info(LogEvent.TOPIC_CREATED, topic="orders", partitions=8, password="hunter2")
    log.warning(LogEvent.PARTITIONS_LOST, partitions=["a-0", "a-1", "a-2", "a-3", "a-4"])
    log.error(LogEvent.WORKER_FAILED, exc_info=ValueError("not 'x'"))
    first, second, *third = out.getvalue().splitlines()
    assert re.fullmatch(
        r"\d\d:\d\d:\d\d  topic created  topic=orders partitions=8 password=\*\*\*", first
    )
    assert second.endswith("warning: partitions lost  partitions=a-0,a-1,a-2,a-3,… (5)")
    assert third[0].endswith("error: worker failed")
    assert third[-1] == "    ValueError: not 'x'"


def test_a_library_error_is_logged_in_full() -> None:
    error = f'{STACK_BEGINS}\n  File "{LIBRARY_PATHS[0]}/x.py", line 1, in f\n    f()\nE: a\n  b'
    assert strip_library_frames(error) == "E: a\n  b"
    assert strip_library_frames(f"{error}\n\nDuring handling of it\n\n{error}") == "E: a\n  b"


def test_console_logs_omit_routine_startup_events(stream: io.StringIO) -> None:
    def log_all() -> None:
        logs.EventLogger("onceflow.x").info(LogEvent.TASK_RUNNING, task="4_0")
        logging.getLogger("faust.worker").info("Starting...")
        logging.getLogger("shop").info("mine")
        logs.print_to_console("shop runs.")

    out = for_people()
    log_all()
    assert [line[10:] for line in out.getvalue().splitlines()] == ["mine", "shop runs."]
    out = for_people("DEBUG")
    log_all()
    assert len(out.getvalue().splitlines()) == 4
    out = for_people("WARNING")
    log_all()
    assert [line[10:] for line in out.getvalue().splitlines()] == ["shop runs."]
    logs.configure_logging(log_format=logs.LogFormat.JSON, stream=stream)
    log_all()
    assert len(lines(stream)) == 3


def test_a_configuration_for_faust_keeps_the_pipeline(stream: io.StringIO) -> None:
    out = io.StringIO()
    config = logs.build_logging_config(log_format=logs.LogFormat.JSON, stream=out)
    logging.getLogger().handlers.clear()
    logging.config.dictConfig(config)
    logging.getLogger("faust").error("late")
    assert lines(out)[0]["message"] == "late"


def test_event_names_are_snake_case_constants() -> None:
    assert all(re.fullmatch(r"[a-z]+(_[a-z0-9]+)*", event.value) for event in LogEvent)
    assert all(event.value == event.name.lower() for event in LogEvent)


@pytest.mark.parametrize(
    "name",
    [
        *("sasl.password", "SASL_PASSWORD", "ONCEFLOW_KAFKA__ssl.key.password", "client_secret"),
        *("ssl.key.pem", "ssl_key_location", "oauth_token", "sasl.mechanism", "api-key"),
        *("http_token", "ONCEFLOW_HTTP_TOKEN", "sslpassword", "Authorization", "key_passphrase"),
    ],
)
def test_names_of_secrets_are_known(name: str) -> None:
    assert is_secret_name(name)


@pytest.mark.parametrize("name", ["topic", "key", "partition", "bootstrap.servers", "task"])
def test_ordinary_names_are_not_secret(name: str) -> None:
    assert not is_secret_name(name)


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("kafka://user:hunter2@host:9092/x", "kafka://user:***@host:9092/x"),
        ("postgresql://:hunter2@h", "postgresql://:***@h"),
        ("kafka://host:9092", "kafka://host:9092"),
        ("sasl.password=hunter2, x=1", "sasl.password=***, x=1"),
        ("{'ssl.key.password': 'hunter 2', 'x': 1}", "{'ssl.key.password': ***, 'x': 1}"),
        ('{"client_secret":"hunter2"}', '{"client_secret":***}'),
        ("mail to a@b.c", "mail to a@b.c"),
        ("host=h dbname=d password=hunter2 user=u", "host=h dbname=d password=*** user=u"),
        ("host=h password='hunter 2' sslpassword=hunter2", "host=h password=*** sslpassword=***"),
        (
            "postgresql://u:hunt@er2@h/d?sslpassword=hunter2",
            "postgresql://u:***@h/d?sslpassword=***",
        ),
        ("mysql://u:hunter2@h:3306/d", "mysql://u:***@h:3306/d"),
        ("GET /metrics?token=hunter2&x=1", "GET /metrics?token=***&x=1"),
        ("sent Bearer hunter2, refused", "sent Bearer ***, refused"),
        ("Authorization: Bearer hunter2", "Authorization: *** ***"),
        ("http_token='hunter2'", "http_token=***"),
        ("passphrase: hunter2", "passphrase: ***"),
        ("Authorization: Basic c2hvcDpodW50ZXIy", "Authorization: *** ***"),
        ("got Basic c2hvcDpodW50ZXIy, no", "got Basic ***, no"),
        ("to postgresql://shop:hunter2/x@h/d", "to postgresql://shop:***@h/d"),
        ("'mysql://u:h un@te/r#2?@h/d', x@y", "'mysql://u:***@h/d', x@y"),
        ("kafka://u:hunter2@a:1,kafka://u:hunter2@b:1", "kafka://u:***@a:1,kafka://u:***@b:1"),
        ("postgresql://shop@srv:hunter2@h/d", "postgresql://shop@srv:***@h/d"),
        ("?to=mysql%3A%2F%2Fu%3Ahunter2%2Fx%40h%2Fd&x=1", "?to=mysql%3A%2F%2Fu%3A***%40h%2Fd&x=1"),
        ("host=h password=correct hunter2 dbname=x", "host=h password=*** dbname=x"),
        (r"{\"password\":\"hunter 2\",\"x\":1}", r"{\"password\":***,\"x\":1}"),
        ("basic.auth.user.info=u:hunter2", "basic.auth.user.info=***"),
        ("-----BEGIN PRIVATE KEY-----\nMIIhunter2\n-----END PRIVATE KEY-----\nrest", "***\nrest"),
    ],
)
def test_secrets_within_texts_are_hidden(text: str, shown: str) -> None:
    assert redact_text(text) == shown


def test_secrets_in_nested_values_are_hidden() -> None:
    value = {"client": [{"sasl.password": "hunter2"}, ("kafka://u:hunter2@h", b"token=hunter2")]}
    assert redact(value) == {"client": [{"sasl.password": "***"}, ["kafka://u:***@h", "token=***"]]}
    deep: object = "hunter2"
    for _ in range(20):
        deep = [deep]
    assert "hunter2" not in str(redact(deep))


@pytest.mark.parametrize(
    "part",
    ["a", " ", "://a:", "://a:b", "%3A%2F%2Fa%3A", "password= ", "'", "authorization ", "basic "],
)
def test_a_large_text_is_searched_in_linear_time(part: str) -> None:
    # It takes a part of a second, and longer than a test may take if it grows with the square.
    text = "@ host=h token" + part * (500_000 // len(part))
    assert redact_text(text).startswith("@ host=h token")


@pytest.mark.parametrize("level", ["info", "error"])
def test_the_formatter_of_an_application_gets_a_text(level: str) -> None:
    out = io.StringIO()
    handler = logging.StreamHandler(out)
    handler.setFormatter(logging.Formatter("%(levelname)s %(name)s %(message)s"))
    logger = logging.getLogger("onceflow.of.an.app")
    logger.addHandler(handler)
    logger.setLevel("INFO")
    try:
        error = ValueError("why")
        options = {"exc_info": error} if level == "error" else {}
        getattr(logs.EventLogger(logger.name), level)(
            LogEvent.WORKER_FAILED, app="shop", error="no disk", sasl_password="hunter2", **options
        )
    finally:
        logger.removeHandler(handler)
    first, *trace = out.getvalue().splitlines()
    begin = f"{level.upper()} onceflow.of.an.app worker_failed "
    assert first.startswith(begin)
    assert set(re.findall(r"(\w+)=", first)) >= {"app", "error", "sasl_password"}
    assert "app=shop" in first
    assert "error='no disk'" in first
    assert "hunter2" not in first
    assert ("exception='ValueError: why'" in first) == (level == "error")
    assert trace == (["(the message has the traceback)"] if level == "error" else [])

"""A worker keeps the program's log handlers and fields, and prints every line once."""

from __future__ import annotations

import io
import json
import logging
import logging.config
import sys
from contextlib import redirect_stderr
from contextvars import ContextVar
from logging.handlers import MemoryHandler, QueueHandler, QueueListener
from queue import Queue

import pytest
import structlog

from onceflow.engine.adapter.worker import PrintLogger
from onceflow.ids import LogFormat
from onceflow.observe import logs
from onceflow.observe.log_events import LogEvent
from onceflow.observe.program_logging import flush_program_handlers, install_worker_handler


class Pager(logging.Handler):
    def __init__(self, level=logging.NOTSET):
        super().__init__(level)
        self.pages = []

    def emit(self, record):
        self.pages.append(record.getMessage().split()[0])


@pytest.fixture
def shop(monkeypatch):
    """A logger of the program, in a process that has not set up logging."""
    monkeypatch.setattr(logs, "_process_keys", {})
    monkeypatch.setattr(logs, "_context_keys", ContextVar("log_keys"))
    monkeypatch.setattr(logging, "_handlerList", [])
    logger = logging.getLogger("program_logging_shop")
    logging.root.setLevel(logging.WARNING)
    yield logger
    logger.handlers, logger.propagate = [], True
    logger.setLevel(logging.NOTSET)
    structlog.reset_defaults()


def start_worker(level="INFO", stream=None):
    # The handlers of pytest are not the program's.
    logging.root.handlers[:] = [h for h in logging.root.handlers if "pytest" not in h.__module__]
    handler = logs.create_log_handler(level=level, log_format=LogFormat.JSON, stream=stream)
    install_worker_handler(handler, logging.getLevelNamesMapping()[level])


def read_lines(capsys):
    out, err = capsys.readouterr()
    assert err == ""
    return [json.loads(line) for line in out.splitlines()]


def test_basic_config_keeps_its_file_open_and_its_level(shop, tmp_path, capsys):
    logging.root.handlers.clear()
    file = logging.FileHandler(tmp_path / "log", mode="w")
    logging.basicConfig(
        level="DEBUG", format="%(message)s", handlers=[file, logging.StreamHandler()]
    )
    start_worker()
    shop.debug("detail")
    shop.info("accepted")
    file.close()
    assert (tmp_path / "log").read_text() == "detail\naccepted\n"
    assert [line["message"] for line in read_lines(capsys)] == ["accepted"]


def test_dict_config_pages_for_errors_only_and_disables_no_event(shop, capsys):
    pager, log = Pager(), logs.EventLogger("onceflow.program_logging")
    handlers = {"pager": {"()": lambda: pager}}
    root = {"level": "ERROR", "handlers": ["pager"]}
    logging.config.dictConfig({"version": 1, "handlers": handlers, "root": root})
    start_worker()
    log.info(LogEvent.WORKER_STARTED)
    logging.getLogger("asyncio").warning("slow")
    log.error(LogEvent.RECORD_FAILED)
    shop.error("declined")
    assert pager.pages == ["record_failed", "declined"]
    assert len(read_lines(capsys)) == 4


def test_a_level_of_a_logger_or_a_later_one_applies_to_all_handlers(shop, capsys):
    logging.root.addHandler(pager := Pager())
    start_worker()
    shop.setLevel("DEBUG")
    shop.debug("own")
    shop.setLevel("NOTSET")
    logging.root.setLevel("DEBUG")
    shop.debug("later")
    assert pager.pages == [line["message"] for line in read_lines(capsys)] == ["own", "later"]


def test_a_console_handler_prints_only_what_the_worker_does_not(shop, capsys):
    shop.addHandler(logging.StreamHandler())
    start_worker()
    logging.root.addHandler(logging.StreamHandler())
    shop.info("once")
    assert len(read_lines(capsys)) == 1
    shop.propagate = False
    shop.info("own format")
    assert capsys.readouterr() == ("", "own format\n")


def test_a_console_handler_from_before_a_dict_config_prints_nothing_twice(shop, capsys):
    logging.root.addHandler(logging.StreamHandler())
    logging.config.dictConfig({"version": 1, "disable_existing_loggers": False})  # as Django does
    start_worker()
    shop.error("once")
    assert len(read_lines(capsys)) == 1


def test_a_console_handler_prints_if_the_worker_logs_to_a_file(shop, capsys):
    logging.root.addHandler(logging.StreamHandler())
    start_worker(stream=(file := io.StringIO()))
    shop.error("declined")
    assert capsys.readouterr().err == "declined\n"
    assert "declined" in file.getvalue()


def test_a_handler_of_the_redirected_stream_neither_repeats_nor_loses_lines(shop, capsys):
    start_worker()
    with redirect_stderr(PrintLogger(logging.getLogger("printed"), original=sys.stderr)):
        shop.addHandler(logging.StreamHandler())
        shop.info("once")
        assert [line["message"] for line in read_lines(capsys)] == ["once"]
        shop.handlers.clear()
        logging.basicConfig(force=True, format="%(message)s")
        shop.error("replaced")
    assert capsys.readouterr() == ("", "replaced\n")


def test_queues_and_buffers_are_flushed_and_print_nothing_twice(shop, capsys):
    queue, pager = Queue(), Pager()
    listener = QueueListener(queue, logging.StreamHandler(), MemoryHandler(9, target=pager))
    logging.root.addHandler(QueueHandler(queue))
    start_worker()
    listener.start()
    shop.warning("late")
    flush_program_handlers()
    listener.stop()
    assert pager.pages == ["late"]
    assert len(read_lines(capsys)) == 1


def test_a_handler_that_raises_does_not_fail_the_caller(shop, capsys):
    class Unreachable(logging.Handler):
        def emit(self, record):
            raise ConnectionError("no pager")

    logging.root.addHandler(Unreachable())
    logging.root.addHandler(pager := Pager())
    start_worker()
    shop.error("declined")
    assert pager.pages == ["declined"]
    assert "ConnectionError: no pager" in capsys.readouterr().err


def test_extra_fields_are_masked_and_replace_no_promised_key(shop, capsys):
    class Unprintable:
        def __str__(self):
            raise ValueError

    start_worker()
    extra = {"order_id": 7, "event": "paid", "app": 1, "password": "x", 3: Unprintable()}
    shop.info("accepted %s", "it", extra=extra)
    [line] = read_lines(capsys)
    assert "Unprintable" in line.pop("3")
    assert line == {
        "ts": line["ts"],
        "level": "info",
        "event": "library_log",
        "logger": shop.name,
        "message": "accepted it",
        "order_id": 7,
        "password": "***",
        "extra_event": "paid",
        "extra_app": 1,
    }


@pytest.mark.parametrize(
    "last_processors",
    [
        None,
        [structlog.stdlib.render_to_log_kwargs],
        [structlog.stdlib.ProcessorFormatter.wrap_for_formatter],
        [structlog.processors.format_exc_info, structlog.processors.JSONRenderer()],
    ],
)
def test_structlog_keeps_its_level_fields_and_exception(shop, capsys, last_processors):
    if last_processors:
        structlog.configure(
            processors=[structlog.stdlib.add_log_level, *last_processors],
            logger_factory=structlog.stdlib.LoggerFactory(),
        )
    start_worker()
    structlog.get_logger(shop.name).bind(order_id=7).error("declined", exc_info=KeyError("card"))
    [line] = read_lines(capsys)
    assert (line["level"], line["event"], line["order_id"]) == ("error", "library_log", 7)
    assert "declined" in line["message"]
    assert "KeyError: 'card'" in line["exception"]
    assert "extra_level" not in line


def test_a_structlog_field_may_have_the_name_of_a_record_attribute(shop, capsys):
    start_worker()
    structlog.get_logger(shop.name).info("greeted", name="Ada", message="hello")
    [line] = read_lines(capsys)
    assert (line["extra_name"], line["extra_message"]) == ("Ada", "hello")


@pytest.mark.parametrize(
    "text", ['{"', '{"a": 1}', '{"event": "\ud800"}', '{"event":' + "[" * 100_000], ids=range(4)
)
def test_text_that_only_resembles_an_event_is_a_plain_message(shop, capsys, text):
    start_worker()
    shop.info(text)
    [line] = read_lines(capsys)
    assert list(line) == ["ts", "level", "event", "logger", "message"]


CARD = "4111111111111111"


def mask_in_place(record):
    record.msg, record.args = record.msg.replace(CARD, "[card]"), ()
    return True


def mask_a_copy(record):
    masked = record.getMessage().replace(CARD, "[card]")
    return logging.makeLogRecord(vars(record) | {"msg": masked})


def mask_the_message(record):
    record.msg, record.args = record.getMessage().replace(CARD, "[card]"), ()
    return True


class MaskingFormatter(logging.Formatter):
    def format(self, record):
        return super().format(record).replace(CARD, "[card]")


@pytest.mark.parametrize(
    ("place", "rule"),
    [
        *(("console", each) for each in (mask_in_place, mask_a_copy, MaskingFormatter())),
        *(("queue", each) for each in (mask_in_place, MaskingFormatter())),
        *(("file", each) for each in (mask_the_message, mask_a_copy, MaskingFormatter())),
        *(("before queue", each) for each in (mask_the_message, mask_a_copy, MaskingFormatter())),
        *(("file of fatal errors", each) for each in (mask_in_place, mask_a_copy)),
    ],
)
def test_what_a_handler_masks_is_masked_in_lines_and_events(shop, capsys, place, rule):
    handler = logging.StreamHandler(io.StringIO() if "file" in place else None)
    handler.setLevel("CRITICAL" if "fatal" in place else "NOTSET")
    first = QueueHandler(Queue()) if "queue" in place else handler
    masking = first if place == "before queue" else handler
    (masking.addFilter if callable(rule) else masking.setFormatter)(rule)
    logging.root.addHandler(first)
    start_worker()
    log = logs.EventLogger("onceflow.program_logging")
    shop.warning(f"declined {CARD}")
    log.error(LogEvent.RECORD_FAILED, error=f"bad {CARD}")
    log.error(LogEvent.RECORD_FAILED, offset=7)
    own, masked, unchanged = read_lines(capsys)
    assert own["message"] == "declined [card]"
    assert (masked["event"], masked["message"]) == (
        "record_failed",
        "record_failed error='bad [card]'",
    )
    assert "error" not in masked
    assert (unchanged["event"], unchanged["offset"]) == ("record_failed", 7)


@pytest.mark.parametrize("rule", [mask_the_message, mask_a_copy])
@pytest.mark.parametrize("is_file", [False, True])
def test_a_filter_masks_the_traceback_of_an_event(shop, capsys, rule, is_file):
    file, errors = io.StringIO(), []
    logging.root.addHandler(handler := logging.StreamHandler(file if is_file else None))
    handler.addFilter(lambda record: errors.append(record.exc_info[1]) or True)
    handler.addFilter(rule)
    start_worker()
    log, error = logs.EventLogger("onceflow.program_logging"), RuntimeError("stopped")
    error.__cause__ = ValueError(CARD)
    log.critical(LogEvent.WORKER_FAILED, exc_info=error)
    log.critical(LogEvent.WORKER_FAILED, exc_info=KeyError("page"))
    masked, unchanged = read_lines(capsys)
    assert CARD not in str(masked) + file.getvalue()
    assert "ValueError: [card]" in masked["message"]
    assert unchanged["exception"] == "KeyError: 'page'"
    assert errors[0] is error  # Error trackers need the exception itself.


def test_a_formatter_decides_about_tracebacks_and_fields(shop, capsys):
    logging.root.addHandler(handler := logging.StreamHandler())
    start_worker()
    handler.setFormatter(MaskingFormatter())
    shop.error("declined", exc_info=ValueError(CARD), extra={"card": CARD})
    handler.setFormatter(logging.Formatter("%(order)s %(message)s"))
    shop.error("declined", extra={"card": CARD, "order": 7})
    structlog.get_logger(shop.name).error("declined", user="ann")
    masked, chosen, structured = read_lines(capsys)
    assert CARD not in str([masked, chosen])
    assert masked["message"] == "declined\nValueError: [card]"
    assert (chosen["message"], chosen["order"], structured["user"]) == ("declined", 7, "ann")


def test_the_level_and_filters_of_a_console_handler_drop_lines(shop, capsys):
    seen = []
    logging.root.addHandler(handler := logging.StreamHandler())
    handler.setLevel("WARNING")
    handler.addFilter(lambda record: seen.append(record.msg) or record.msg != "dropped")
    start_worker()
    shop.info("below")
    shop.error("dropped")
    shop.error("printed")
    logs.EventLogger("onceflow.program_logging").info(LogEvent.WORKER_STARTED)
    assert [line.get("message") for line in read_lines(capsys)] == ["printed", None]
    assert seen == ["dropped", "printed", "worker_started"]


def test_a_filter_that_raises_withholds_the_contents(shop, capsys):
    logging.root.addHandler(handler := logging.StreamHandler())
    handler.addFilter(lambda record: record.missing)
    start_worker()
    shop.error(CARD, extra={"card": CARD})
    [line] = read_lines(capsys)
    assert CARD not in str(line)
    assert "AttributeError" in line["message"]


class MasksInFormat(logging.StreamHandler):
    def format(self, record):
        return super().format(record).replace(CARD, "[card]")


class MasksInEmit(logging.StreamHandler):
    def emit(self, record):
        if record.msg != "dropped":
            self.stream.write(f"{self.format(record)}\n".replace(CARD, "[card]"))


class MasksInPrepare(QueueHandler):
    def prepare(self, record):
        return mask_a_copy(record)


@pytest.mark.parametrize(
    "create",
    [
        MasksInFormat,
        lambda: MasksInFormat(io.StringIO()),
        MasksInEmit,
        lambda: MasksInPrepare(Queue()),
    ],
)
def test_what_the_class_of_a_handler_masks_is_masked(shop, capsys, create):
    _behind_the_queue = logging.StreamHandler()
    logging.root.addHandler(create())
    start_worker()
    shop.warning(f"declined {CARD}")
    logs.EventLogger("onceflow.program_logging").error(LogEvent.RECORD_FAILED, offset=7)
    own, event = read_lines(capsys)
    assert (own["message"], event["offset"]) == ("declined [card]", 7)


def test_a_line_that_the_class_of_a_handler_does_not_write_is_dropped(shop, capsys):
    logging.root.addHandler(MasksInEmit())
    start_worker()
    shop.warning("dropped")
    assert read_lines(capsys) == []


@pytest.mark.parametrize("is_added_later", [False, True])
def test_the_filters_of_a_queue_drop_lines(shop, capsys, is_added_later):
    _behind_the_queue = logging.StreamHandler()
    seen = []
    if is_added_later:
        start_worker()
    shop.addHandler(queue := QueueHandler(Queue()))
    queue.addFilter(lambda record: seen.append(record.msg) or record.msg != "dropped")
    if not is_added_later:
        start_worker()
    shop.error("dropped")
    shop.error("printed")
    assert [line["message"] for line in read_lines(capsys)] == ["printed"]
    assert seen.count("printed") == 1


@pytest.mark.parametrize("is_queue", [False, True])
def test_lines_below_the_programs_level_are_printed_with_its_masks(shop, capsys, is_queue):
    _behind_the_queue = logging.StreamHandler()
    handler = QueueHandler(Queue()) if is_queue else Pager()
    handler.addFilter(mask_a_copy)
    logging.root.addHandler(handler)
    start_worker()
    shop.info(CARD)
    logs.EventLogger("onceflow.program_logging").info(LogEvent.WORKER_STARTED)
    assert [line.get("message") for line in read_lines(capsys)] == ["[card]", None]
    assert handler.queue.empty() if is_queue else handler.pages == []


def test_the_filter_of_a_later_handler_sees_each_record_once(shop, capsys):
    start_worker()
    logging.root.addHandler(pager := Pager())
    seen = []
    pager.addFilter(lambda record: record.msg not in seen and not seen.append(record.msg))
    for message in ("first", "first", "second"):
        shop.error(message)
    assert pager.pages == ["first", "second"]
    assert len(read_lines(capsys)) == 3

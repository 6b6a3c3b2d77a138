"""Generated variants of an ordinary file give its entries, or an error that names the cause."""

from __future__ import annotations

import csv
import gzip
import io
import random
import re
from datetime import date, timedelta
from decimal import Decimal
from typing import NamedTuple

import pytest

from harness.state.file_import import import_entries
from onceflow.errors import ConfigError
from onceflow.operate.state_import.dialects import RecordReader


class Account(NamedTuple):
    owner: str
    balance: Decimal
    opened: date


OWNERS = ["Zoë", "Lee, Ann", 'Bo "B" Li', '"VIP"', "a;b|c", "12 High St\nLeeds", "O'Hara", "5'11\""]
TITLES = [[], [["Accounts"]], [["Accounts, by id; January"], []], [["Export", "2026-01-31", ""]]]
ENCODINGS = ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32", "cp1252"]
DATES = ["%Y-%m-%d", "%Y/%m/%d", "%d.%m.%Y", "%d/%m/%Y", "%m/%d/%Y", "%d %b %Y", "%B %d, %Y"]
NUMBERS = [("", "."), (",", "."), ("", ","), (".", ","), ("\xa0", ","), ("'", ".")]


def draw_accounts(draw, owners):
    places = draw.choice([0, 2, 3])
    return {
        f"{number:04}": Account(
            draw.choice(owners),
            Decimal(draw.randrange(-(10**6), 10**7) // 10 ** draw.randrange(5)).scaleb(-places),
            date(2025, 1, 1) + timedelta(draw.randrange(365)),
        )
        for number in range(draw.randint(1, 4))
    }


def write_variant(draw, accounts):
    """Return a file, and the options with which its author would answer each question."""
    (group, point), dates = draw.choice(NUMBERS), draw.choice(DATES)
    delimiter = draw.choice(",;\t|")
    if (delimiter, group) == (",", "."):
        group = ""  # The manual says that 1.234 is a fraction in a comma-separated file.
    marks = str.maketrans({",": group, ".": point})
    rows = [
        [key, each.owner, f"{each.balance:,f}".translate(marks), each.opened.strftime(dates)]
        for key, each in accounts.items()
    ]
    header = [draw.choice([str, str.upper, str.title])(e) for e in ("id", *Account._fields)]
    end, encoding = draw.choice(["\n", "\r\n", "\r"]), draw.choice(ENCODINGS)
    quoting = draw.choice([csv.QUOTE_MINIMAL, csv.QUOTE_ALL])
    writer = csv.writer(
        text := io.StringIO(), delimiter=delimiter, lineterminator=end, quoting=quoting
    )
    writer.writerows([*draw.choice(TITLES), header, *rows, *draw.choice([[], [[]], [[""] * 4]])])
    content = text.getvalue().removesuffix(draw.choice(["", end])).encode(encoding)
    answers = {
        "--encoding": encoding,
        "--decimal-separator": point,
        "--date-format": dates,
        "--dialect": "csv",
    }
    return draw.choice([bytes, bytes, gzip.compress])(content), answers


def import_with_answers(path, answers):
    """Add each option that an error asks for. Return the entries, and these options."""
    given = {}
    while True:
        try:
            return given, import_entries(
                path,
                Account,
                file={"encoding": given.get("--encoding"), "dialect": given.get("--dialect")},
                decimal_separator=given.get("--decimal-separator"),
                date_format=given.get("--date-format"),
            )
        except (ConfigError, ValueError) as error:
            asked = next((e for e in answers if e in str(error) and e not in given), None)
            if asked is None:
                raise
            given[asked] = answers[asked]


@pytest.mark.parametrize("seed", range(4))
def test_a_variant_gives_the_entries_after_the_questions_that_it_raises(tmp_path, seed):
    draw, path = random.Random(seed), tmp_path / "export"
    for _ in range(25):
        accounts = draw_accounts(draw, [*OWNERS, "CORP\\ann", "C:\\new, old\\"])
        content, answers = write_variant(draw, accounts)
        path.write_bytes(content)
        given, found = import_with_answers(path, answers)
        assert repr(found) == repr(accounts), content
        if "--dialect" in given:
            assert any("\\" in each.owner for each in accounts.values()), content
        assert given.get("--encoding") in (None, "cp1252")
        assert not given.get("--date-format", "").startswith(("%Y", "%B", "%d %b"))


def write_cell(cell, dialect, delimiter):
    """Write a cell as the documents of Spark, PostgreSQL and MySQL describe it."""
    if cell is None:
        return "\\N"
    if dialect == "text":
        controls = {"\n": "n", "\r": "r", "\t": "t"}
        return re.sub(rf"[\\\n\r\t{delimiter}]", lambda e: f"\\{controls.get(e[0], e[0])}", cell)
    if dialect != "mysql-csv" and not re.search(rf'["\n\r{delimiter}]', cell):
        return cell
    escaped = cell.replace('"', '""') if dialect == "csv" else re.sub(r'["\\]', r"\\\g<0>", cell)
    return f'"{escaped}"'


@pytest.mark.parametrize("dialect", ["csv", "spark", "text", "mysql-csv"])
def test_the_tokenizer_returns_any_cells_that_were_written_in_its_dialect(dialect):
    draw = random.Random(dialect)

    def draw_cell():
        text = "".join(draw.choices('aNn0é ,;|\t""\\\\\n\r', k=draw.randrange(6)))
        return None if dialect in ("text", "mysql-csv") and draw.random() < 0.1 else text

    for _ in range(500):
        delimiter, end = draw.choice(",;\t|"), draw.choice(["\n", "\r\n", "\r"])
        rows = [[draw_cell() for _ in range(3)] for _ in range(draw.randint(1, 3))]
        written = [delimiter.join(write_cell(e, dialect, delimiter) for e in row) for row in rows]
        text = end.join(written) + draw.choice(["", end])
        lines = enumerate(io.StringIO(text, newline=""))
        assert [e.cells for e in RecordReader(lines, dialect, delimiter, end[0])] == rows, text

"""An input gives the same records in any layout, encoding and chunking, and never a fragment."""

from __future__ import annotations

import io
import json
import re
from random import Random

import pytest

from onceflow.errors import ConfigError
from onceflow.operate.records import input_splitting
from onceflow.operate.records.input_splitting import ArrayMeaning, InputLayout, split_input

TEXT, BY_LINE = InputLayout(), InputLayout(is_by_line=True)
JSON = InputLayout(is_json=True)
RECORDS = InputLayout(is_json=True, arrays=ArrayMeaning.RECORDS)
LISTS = InputLayout(is_json=True, arrays=ArrayMeaning.VALUE)


def split(content, layout, random=None):
    """With ``random``, the bytes arrive a few at a time."""
    source = io.BytesIO(content.encode() if isinstance(content, str) else content)
    read = (lambda _: source.read(random.randint(1, 7))) if random else source.read
    return [line for lines in split_input(read, layout) for line in lines]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-be", "utf-32"])
def test_lines_are_the_same_in_every_encoding_and_chunking(encoding):
    content = "Zoë\r\n\n  two \r\t\n\U0001f600".encode(encoding)
    for seed in range(20):
        found = split(content, TEXT, Random(seed))
        assert found == [(1, "Zoë"), (3, "  two "), (4, "\t"), (5, "\U0001f600")]


@pytest.mark.parametrize(
    ("content", "layout", "expected"),
    [
        ('{\n "a": 1.50,\n "b": "x  \\" y"\n}', TEXT, [(1, '{"a":1.50,"b":"x  \\" y"}')]),
        (
            '{"a": NaN}{} {}\t\n\t\n\ufeff{}',
            TEXT,
            [(1, '{"a": NaN}'), (1, "{}"), (1, "{}"), (3, "{}")],
        ),
        ("[\n{},\n{}\n]\n", TEXT, [(2, "{}"), (3, "{}")]),
        ("[\n]\n", JSON, []),
        ("[]\n[1, 2]\n[1,\n2]", TEXT, [(1, "[]"), (2, "[1, 2]"), (3, "[1,2]")]),
        ("[{}, {}]\n[{}]", LISTS, [(1, "[{}, {}]"), (2, "[{}]")]),
        ("[1e+5, -2.50]\n[{}]", RECORDS, [(1, "1e+5"), (1, "-2.50"), (2, "{}")]),
        ("[INFO] up\n{name}\n[12] x", TEXT, [(1, "[INFO] up"), (2, "{name}"), (3, "[12] x")]),
        ("{\n[{}]", BY_LINE, [(1, "{"), (2, "[{}]")]),
    ],
)
def test_a_layout_gives_its_records_with_their_lines(content, layout, expected):
    assert split(content, layout) == split(content, layout, Random(0)) == expected


DAMAGED = {
    "Line 2 is not valid UTF-8": b'{}\n{"a": "Zo\xeb"}\n',
    "Line 2 is not valid JSON: The input ends before": '{}\n{\n"a": 1,\n',
    "Line 2 is not valid JSON: Unterminated string.": '{}\n{"a": "b',
    "Expecting ',' delimiter, in the record that starts in line 2": '{}\n{"a": 1\n{}\n',
    "Line 3 is not valid JSON: Expecting ',' or ']'": "[\n{}\n{}\n]",
    "Line 1 is not valid JSON: The input ends before": "[{}, {}",
    "Line 1 has ',' after its JSON": "{},\n{}",
    "Add --key-separator if that JSON is the key": '{"id": 1}\t{"a": 2}',
    "Line 1 has an array that may be one record or several, because line 2": "[{}]\n{}",
    "Line 2 has an array that may be one record or several, because line 1": "[{}]\n[{}]",
    "Line 1 has an array that may be one record or several, because line 1": "[{}, 5]",
    "Line 1 is not valid JSON": '{"a":' * 200_000,
}


@pytest.mark.parametrize("cause", DAMAGED)
def test_damage_is_reported_with_its_line(cause):
    with pytest.raises(ConfigError, match=re.escape(cause)):
        split(DAMAGED[cause], JSON)


@pytest.mark.parametrize("start", ["", '{"a": "'])
def test_an_endless_record_is_rejected_after_few_reads(monkeypatch, start):
    monkeypatch.setattr(input_splitting, "_RECORD_CHARACTERS_MAX", 1 << 20)
    sizes = []

    def read(size):
        sizes.append(size)
        return b"x" * size if sizes[1:] else f"one\n{start}".encode()

    with pytest.raises(ConfigError, match="Line 2 starts a record of more than 1,048,576"):
        list(split_input(read, TEXT))
    assert len(sizes) < 10


def test_an_array_on_one_line_is_not_held_in_memory(monkeypatch):
    monkeypatch.setattr(input_splitting, "_RECORD_CHARACTERS_MAX", 300)
    assert len(split(json.dumps([{"n": n} for n in range(500)]), TEXT, Random(0))) == 500


def generate_value(random, depth=2):
    kind = random.randrange(6 if depth else 4)
    if kind == 4:
        return [generate_value(random, depth - 1) for _ in range(random.randrange(3))]
    if kind == 5:
        return {generate_text(random): generate_value(random, depth - 1) for _ in range(2)}
    number = random.choice([-12345, 0, 1.5e-9, 2.5e30, 2**70, 0.25])
    return (generate_text(random), number, random.choice([True, False, None]), {})[kind]


def generate_text(random):
    return "".join(random.choices('a \t\n"\\{}[],:é\u2028\U0001f600', k=random.randrange(6)))


def generate_layout(random):
    """Return some records, and a text that has them."""
    style = {"indent": random.choice([None, 0, 2, "\t"]), "ensure_ascii": random.random() < 0.5}
    if random.random() < 0.5:
        values = [generate_value(random) for _ in range(random.randrange(30))]
        return values, json.dumps(values, **style)
    values = [{"v": generate_value(random)} for _ in range(random.randint(1, 9))]
    gap = random.choice(["", " ", "\n", "\r\n\r\n"])
    return values, gap.join(json.dumps(each, **style) for each in values)


def test_generated_layouts_give_their_records():
    for seed in range(200):
        random = Random(seed)
        values, text = generate_layout(random)
        content = text.encode(random.choice(["utf-8", "utf-16"]))
        assert [json.loads(each.text) for each in split(content, RECORDS, random)] == values, seed


def parse_whole(text):
    """Return the records that a parser with the whole text finds, or None for invalid JSON."""
    records = []
    while text := text.lstrip(" \t\r\n"):
        try:
            value, end = json.JSONDecoder().raw_decode(text)
        except ValueError:
            return None
        records += value if isinstance(value, list) else [value]
        text = text[end:]
    return records


def test_damaged_json_is_rejected_or_read_as_a_whole_parser_reads_it():
    for seed in range(400):
        random = Random(seed)
        text = generate_layout(random)[1]
        at = random.randrange(len(text))
        rest = random.choice(["", text[at:], text[at + 1 :], text[at + 9 :]])
        text = text[:at] + random.choice(["", *'\n"\\{}[],1e.']) + rest
        outcomes = []
        for chunking in (None, random):
            try:
                outcomes.append([json.loads(each.text) for each in split(text, RECORDS, chunking)])
            except ConfigError as error:
                outcomes.append(re.match(r"Line \d+ ", str(error))[0])
            except ValueError:  # A line of other text, which the encoder rejects.
                outcomes.append("text")
        assert outcomes[0] == outcomes[1], seed
        assert isinstance(outcomes[0], str) or outcomes[0] == parse_whole(text), seed


def test_any_bytes_are_lines_or_rejected():
    random = Random(1)
    marks = [b"", b"\xef\xbb\xbf", b"\xff\xfe", b"\xfe\xff", b"\0\0", b'{"', b"[{"]
    for _ in range(300):
        content = random.choice(marks) + random.randbytes(random.randint(0, 40))
        try:
            lines = split(content, TEXT, random)
        except ConfigError:
            continue
        assert all(line.text and "\n" not in line.text for line in lines)

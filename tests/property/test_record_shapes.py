"""Generated code gives the bytes, objects and errors of the general codec, for drawn classes."""

from __future__ import annotations

import enum
import inspect
import pickle
import types
from contextlib import suppress
from decimal import Decimal
from functools import partial, wraps
from random import Random
from typing import Annotated, Any

import faust
import msgspec
import pytest

import onceflow
from harness.sampling import seeds
from onceflow.engine.serde import structured_value_encoder, topic_codecs
from onceflow.engine.serde.value_codec import ValueCodec
from onceflow.serialization.stored_value import encode_hint, encode_write_time
from onceflow.serialization.topics import json_codec, record_shapes
from onceflow.serialization.topics.flat_records import get_record_specializer
from onceflow.serialization.topics.flat_structs import get_flat_struct_encoder

json_codec.install_json_codec()


class Level(enum.IntEnum):
    LOW = 1


class Text(str):
    __slots__ = ()


class Order(faust.Record):
    name: str
    cents: int = 5


class Blessed(faust.Record, allow_blessed_key=True, namespace="shapes.blessed"):
    note: str = ""


class Total(msgspec.Struct, frozen=True):
    name: str | None
    cents: int


NAMES = [
    *("value", "raw", "shape", "record", "model", "general", "generated", "type", "cls", "new"),
    *("f0", "f1", "v0", "metadata", "ns", "faust__", "_hidden", "größe", "名", "match", "Shape"),
    *("__members", "__model", "\ufb01le"),
]
VALUES = {
    str: ["", "a", "null", "12", "__faust", '"} \\\n', "é\U0001f600\u2028\x7f", "\ud83d"],
    int: [0, -7, 12, 2**63, 2**64, -(2**63) - 1, 10**30],
    float: [0.5, -0.0, 3.0, 1e16, 1e-7, 5e-324, float("nan"), float("-inf")],
    bool: [True, False],
}
ANY_VALUES = [each for values in VALUES.values() for each in values]
ANY_VALUES += [*[None] * 6, Level.LOW, Text("a"), Decimal("1.10"), (1,), {"a": 1}, msgspec.UNSET]
TOKENS = [
    *(b"null", b"true", b"1", b"-0", b"1.0", b"1E2", b"1e400", b"NaN", b"9" * 25, b"9" * 5_000),
    *(b'"1"', b'"\\ud83d"', b'"\\ud83d\\ude00"', b'"\xff"', b'"__faust"', b"[1]", b"{}", b"01"),
    b'{"__faust":{"ns":"shapes.blessed"}}',
]
METADATA = [
    b'{"ns":"shapes.blessed"}',
    b'{"ns":"x"}',
    b'{"ns":[]}',
    b'{"ns":"x","a":1e400}',
    b"null",
]
STRUCT_OPTIONS = [
    *({}, {"frozen": True, "gc": False}, {"kw_only": True}, {"forbid_unknown_fields": True}) * 4,
    *({name: True} for name in ("array_like", "omit_defaults", "dict")),
    *({"rename": "{}-".format}, {"tag_field": "kind"}, {"frozen": True, "cache_hash": True}),
    {"namespace": {"__json__": lambda _: {"other": 1}}},
]


@pytest.fixture
def without_backoff(monkeypatch):
    monkeypatch.setattr(record_shapes, "_MISS_PENALTY", 0)


def draw_class(random, base):
    """Return a subclass of ``base``, and the usual class of each of its fields."""
    names = [n for n in NAMES if base is not msgspec.Struct or n[:2] != "__"]
    classes = {n: random.choice([*VALUES]) for n in random.sample(names, random.randint(1, 4))}
    kinds = {n: random.choice([*[cls] * 6, *[cls | None] * 3, Any]) for n, cls in classes.items()}
    defaults = {n: VALUES[classes[n]][0] for n in [*classes][random.randrange(5) :]}
    name = f"Drawn{random.getrandbits(48)}"
    if base is msgspec.Struct:
        fields = [(n, k, defaults[n]) if n in defaults else (n, k) for n, k in kinds.items()]
        return msgspec.defstruct(name, fields, **random.choice(STRUCT_OPTIONS)), classes
    options = {"include_metadata": random.random() < 0.5, "namespace": f"{name}'\"{{é}}"}
    body = {"__annotations__": kinds, "__module__": __name__, **defaults}
    return types.new_class(name, (base,), options, lambda found: found.update(body)), classes


def draw_members(random, classes):
    return {
        name: random.choice(VALUES[cls] if random.random() < 0.85 else ANY_VALUES)
        for name, cls in classes.items()
    }


def draw_value(random, cls, classes):
    members = draw_members(random, classes)
    if issubclass(cls, msgspec.Struct):
        value = cls(**members)
        with suppress(AttributeError):
            delattr(value, random.choice([*classes, *["nothing"] * 50]))
        return value
    value = object.__new__(cls)
    kept = {name: each for name, each in members.items() if random.random() < 0.98}
    vars(value).update(kept, __evaluated_fields__=set())
    return value


def list_variants(random, text, names):
    """Return ``text`` with duplicate, missing, undeclared and escaped keys, and annotations."""
    name, token = random.choice(names), random.choice(TOKENS)
    key, escaped = f'"{name}"'.encode(), f'"\\u{ord(name[0]):04x}{name[1:]}"'.encode()
    added = [key + b":" + token, b'"newer":' + token, b'"__faust":' + random.choice(METADATA)]
    return [
        *(text, text[:-1], token, text.replace(key, escaped), text.replace(key, b'"older"')),
        *(text[:-1] + b"," + each + b"}" for each in added),
        *(text.replace(b'"', each + b',"', 1) for each in added),
        *(text.partition(b",")[0] + b"}", b"{" + text[1:].lstrip(), b"\xef\xbb\xbf" + text),
        *(encode_hint("uuid") + text, text + encode_write_time(5)),
    ]


def describe(value):
    """Return a form of a value that tells 1 from 1.0 and True, and shows the order of fields."""
    if isinstance(value, faust.Record):
        members = [each for each in vars(value).items() if each[0] != "__evaluated_fields__"]
        return type(value), [(name, describe(each)) for name, each in members]
    if isinstance(value, msgspec.Struct):
        return type(value), [describe(getattr(value, n, ...)) for n in value.__struct_fields__]
    return value if type(value) is bytes else (type(value), repr(value))


def outcome(function, /, *arguments, **options):
    try:
        return describe(function(*arguments, **options))
    except Exception as error:  # noqa: BLE001 - the errors are compared
        return type(error), str(error)


def iter_cases(random, base):
    """Yield drawn classes, each with its field names and values, some of them of a subclass."""
    for _ in range(12):
        cls, classes = draw_class(random, base)
        child = type(cls)(f"{cls.__name__}Child", (cls,), {"__module__": __name__})
        owners = [*[cls] * 19, child]
        yield cls, [*classes], [draw_value(random, each, classes) for each in owners]


@pytest.mark.usefixtures("without_backoff")
@pytest.mark.parametrize("seed", seeds(20, regular=1))
@pytest.mark.parametrize("base", [faust.Record, msgspec.Struct])
def test_a_table_gets_the_results_of_the_general_codec(base, seed, monkeypatch):
    monkeypatch.setattr(topic_codecs, "get_record_specializer", lambda *_, **__: None)
    random, app = Random(seed), onceflow.App("shop")
    for cls, names, values in iter_cases(random, base):
        codec = ValueCodec(app.Table(cls.__name__, value_type=cls))
        for value in values:
            row = outcome(lambda encode, each: encode(each)[0], codec._encode_any, value)
            assert outcome(codec.encode_value, value) == row
            for each in list_variants(random, row, names) if type(row) is bytes else ():
                assert outcome(codec.decode_value, each) == outcome(codec._decode_any, each), each


@pytest.mark.usefixtures("without_backoff")
@pytest.mark.parametrize("seed", seeds(20, regular=1))
def test_a_topic_of_records_gets_the_results_of_the_general_codec(seed):
    random, app = Random(seed), onceflow.App("shop")
    for cls, names, values in iter_cases(random, faust.Record):
        codecs = app.topic(cls.__name__, value_type=cls).codecs
        general = topic_codecs._build_record_decoder(cls, partial(app.serializers.loads_value, cls))
        for value in values:
            raw = outcome(lambda each: json_codec.write_json(each.to_representation()), value)
            assert outcome(codecs.encode_value, value) == raw
            for each in list_variants(random, raw, names) if type(raw) is bytes else [None, b""]:
                assert outcome(codecs.decode_value, each) == outcome(general, each), each


@pytest.mark.parametrize("seed", seeds(20, regular=1))
def test_a_topic_of_structs_gets_the_results_of_the_general_codec(seed, monkeypatch):
    random, app = Random(seed), onceflow.App("shop")
    for cls, _, values in iter_cases(random, msgspec.Struct):
        topic = app.topic(cls.__name__, value_type=cls)
        if (
            random.random() < 0.5
        ):  # The encoding depends on whether the application reads the topic.
            app.topics.add(topic)
        with monkeypatch.context() as patch:
            patch.setattr(structured_value_encoder, "get_flat_struct_encoder", lambda _: None)
            expected = [outcome(topic.codecs.encode_value, each) for each in values]
        assert [outcome(topic.codecs.encode_value, each) for each in values] == expected
        for value in values[:-1] if (encode := get_flat_struct_encoder(cls)) else ():
            if raw := encode(value):  # The check of the round trip is skipped for these.
                assert describe(topic.codecs.decode_value(raw)) == describe(value)


@pytest.mark.parametrize("seed", seeds(20, regular=1))
def test_the_constructor_does_what_that_of_faust_does(seed):
    def construct(init, owner, arguments, options):
        init(record := object.__new__(owner), *arguments, **options)
        return vars(record)

    random = Random(seed)
    for _ in range(12):
        cls, classes = draw_class(random, random.choice([faust.Record, Order]))
        child = type(cls)("Child", (cls,), {"__module__": __name__}, coerce=True)
        get_record_specializer(cls, is_stored=False)
        assert inspect.signature(cls.__init__, follow_wrapped=False) == inspect.signature(
            cls._model_init
        )
        for _ in range(40):
            members = draw_members(random, dict.fromkeys(cls._options.fields, int) | classes)
            count = random.randrange(len(members) + 1)
            options = {n: v for n, v in [*members.items()][count:] if random.random() < 0.8}
            options |= {n: False for n in ("__strict__", "__faust", "x") if random.random() < 0.2}
            call = random.choice([cls, cls, child]), [*members.values()][:count], options
            expected = outcome(construct, cls._model_init, *call)
            assert outcome(construct, cls.__init__, *call) == expected


def test_the_generated_constructor_is_not_taken_for_the_applications(monkeypatch):
    Order._model_init(by_faust := object.__new__(Order), "a")
    get_record_specializer(Order, is_stored=True)
    assert Order.__init__ is not Order._model_init
    assert pickle.dumps(Order("a")) == pickle.dumps(by_faust)
    assert not json_codec.has_own_init(Order)
    monkeypatch.setattr(Order, "__init__", wraps(Order.__init__)(lambda _: None))
    assert json_codec.has_own_init(Order)


@pytest.mark.parametrize("value", [Order("a", 1), Total("a", 1), Total(None, 10**30)])
def test_an_ordinary_value_needs_no_general_codec(value):
    codec = ValueCodec(onceflow.App("shop").Table("table", value_type=type(value)))
    assert codec._decode_flat(codec._encode_flat(value)) == value


@pytest.mark.parametrize(
    ("field", "body"),
    [
        (("cents", Annotated[int, msgspec.Meta(gt=0)]), {}),
        (("cents", int), {"__post_init__": lambda _: None}),
        (("class", int), {}),
    ],
)
def test_a_struct_with_checks_or_unusable_names_is_not_flat(field, body):
    assert get_flat_struct_encoder(msgspec.defstruct("Odd", [field], namespace=body)) is None


def test_a_decoder_pauses_after_repeated_misses_but_not_after_rare_ones():
    decode = get_record_specializer(Order, is_stored=False)(lambda _: None)
    usual, wider = b'{"name":"a","cents":1}', b'{"name":"a","cents":1,"more":2}'
    for _ in range(50):
        assert decode(wider) is None
        assert all(decode(usual) for _ in range(20))
    assert not any(decode(each) for each in [wider] * 10 + [usual] * 900)
    assert [decode(usual) for _ in range(200)][-1] == Order("a", 1)


def test_hooks_that_are_added_after_code_generation_still_run():
    class Payment(faust.Record):
        cents: int

    app = onceflow.App("shop")
    assert app.topic("a", value_type=Payment).codecs.decode_value(b'{"cents":"1"}').cents == "1"
    Payment.__setattr__ = lambda self, name, value: vars(self).update({name: value and int(value)})
    assert Payment("1").cents == 1
    assert app.topic("b", value_type=Payment).codecs.decode_value(b'{"cents":"1"}').cents == 1


def test_a_property_that_later_replaces_a_field_runs_in_the_constructor():
    class Refund(faust.Record):
        cents: int

    assert onceflow.App("shop").topic("a", value_type=Refund).codecs.decode_value(b'{"cents":1}')
    Refund.cents = property(
        lambda self: vars(self)["cents"], lambda self, value: vars(self).update(cents=abs(value))
    )
    assert Refund(-1).cents == 1

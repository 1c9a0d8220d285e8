"""JSON with exact numbers, and the codecs. Nothing here sends a request."""

from __future__ import annotations

import enum
from dataclasses import dataclass, field
from datetime import date, datetime, timezone
from decimal import Decimal
from typing import Any, Literal, TypedDict
from uuid import UUID

import pytest
from kritaclient import Data, DecodeError, Json, MessagePack, Protobuf, RequestError
from kritaclient._fidelity import unknown_members
from typing_extensions import NotRequired


class Plan(enum.Enum):
    FREE = "free"
    PAID = "paid"


@dataclass
class Address:
    city: str
    floor: int | None = None


@dataclass
class Account:
    balance: Decimal
    address: Address | None = None
    others: list[Address] = field(default_factory=list)
    rates: dict[str, float] = field(default_factory=dict)
    plan: Plan = Plan.FREE
    side: Literal["buy", 1] = "buy"
    opened: tuple[date, datetime, UUID] | None = None
    parent: Account | None = None


class Payment(TypedDict):
    amount: Decimal
    payer: Address
    note: NotRequired[str]


def test_numbers_are_exact() -> None:
    numbers = [
        2**53 + 1,
        -(10**40),
        Decimal("0.10"),
        Decimal("1.00000000000000000000000000000000001"),
        Decimal("1E+400"),
    ]
    decoded = Data(Json().encode(numbers)).json()
    assert list(map(repr, decoded)) == list(map(repr, numbers))


def test_floats_are_read_as_decimals_unless_requested() -> None:
    data = Data(Json().encode({"é": 0.1}))
    assert (data.text, data.json(), data.json(parse_float=float)) == ('{"é":0.1}', {"é": Decimal("0.1")}, {"é": 0.1})


@pytest.mark.parametrize("number", [float("nan"), float("inf"), Decimal("NaN"), Decimal("-Infinity")])
def test_a_number_must_be_finite(number: object) -> None:
    with pytest.raises(RequestError, match="finite"):
        Json().encode({"a": [number]})


@pytest.mark.parametrize("value", [b"bytes", {1: 2}, object(), Address])
def test_json_codec_rejects_unsupported_types(value: object) -> None:
    with pytest.raises(TypeError):
        Json().encode(value)


@pytest.mark.parametrize(
    "text",
    [r'{"\udc00":"great \\\ud83d"}', "[1E+999,-1E-999]", "9" * 5000, "[" * 800 + "]" * 800],
    ids=["surrogates", "exponents", "digits", "depth"],
)
def test_decoded_json_can_be_encoded_again(text: str) -> None:
    assert Json().encode(Data(text.encode()).json()) == text.encode()


def test_circular_reference_is_rejected() -> None:
    cycle: list[Any] = []
    cycle.append(cycle)
    with pytest.raises(RequestError, match="contains itself"):
        Json().encode(cycle)


@pytest.mark.parametrize("data", [b"", b"NaN", b"{", b'"\xff"', b"\xef\xbb\xbf1", "1".encode("utf-16")])
def test_invalid_json_is_not_decoded(data: bytes) -> None:
    with pytest.raises(DecodeError):
        Data(data).json()


def test_a_dataclass_round_trips() -> None:
    opened = (date(2026, 1, 2), datetime(2026, 1, 2, 3, tzinfo=timezone.utc), UUID(int=7))
    parent = Account(Decimal(100))
    account = Account(
        Decimal("0.10"), Address("Oslo", 2), [Address("Rome")], {"eur": 1.1}, Plan.PAID, 1, opened, parent
    )
    codec = Json(Account)
    assert repr(codec.decode(codec.encode(account))) == repr(account)


def test_defaults_apply_and_unknown_members_are_ignored() -> None:
    assert Json(Account).decode(b'{"balance": 1, "added_later": 2}') == Account(Decimal(1))


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("[]", "value must be an object, not an array"),
        ("{}", "value.balance is missing"),
        ('{"balance": "1"}', "value.balance must be Decimal, not a string"),
        ('{"balance": 1, "others": [{"city": "a", "floor": true}]}', "value.others[0].floor must be int"),
        ('{"balance": 1, "address": {"city": "a", "floor": 1.5}}', "value.address.floor must be int"),
        ('{"balance": 1, "plan": "gold"}', "value.plan must be one of"),
        ('{"balance": 1, "side": true}', "value.side must be one of"),
        ('{"balance": 1, "opened": ["a", "b", "c"]}', "value.opened[0] is invalid"),
    ],
)
def test_type_mismatch_error_names_the_field(text: str, message: str) -> None:
    with pytest.raises(DecodeError) as raised:
        Json(Account).decode(text.encode())
    assert message in raised.value.message


def test_decoding_a_typed_dict_validates_its_fields() -> None:
    decoded = Json(Payment).decode(b'{"amount": 5, "payer": {"city": "Oslo"}}')
    assert repr(decoded) == repr({"amount": Decimal(5), "payer": Address("Oslo")})
    with pytest.raises(DecodeError, match="payer is missing"):
        Json(Payment).decode(b'{"amount": 5}')


@dataclass
class Note:
    text: str | None


def test_a_union_prefers_the_class_whose_members_are_present() -> None:
    codec = Json(list[Note | Address])
    assert codec.decode(b'[{"city": "Oslo"}, {"text": null}, {}]') == [Address("Oslo"), Note(None), Note(None)]


def test_union_of_float_and_int_decodes_a_large_integer_exactly() -> None:
    assert Json(list[float | int]).decode(b"[9007199254740993, 0.5]") == [2**53 + 1, 0.5]


def test_a_pydantic_model_stores_decimals_as_numbers() -> None:
    pydantic = pytest.importorskip("pydantic")
    model = pydantic.create_model("Order", total=(Decimal, ...), rate=(float, ...), site=(pydantic.HttpUrl, ...))
    order, codec = model(total=Decimal("19.90"), rate=0.1, site="https://example.org/"), Json(model)
    assert codec.encode(order) == b'{"total":19.90,"rate":0.1,"site":"https://example.org/"}'
    assert repr(codec.decode(codec.encode(order))) == repr(order)
    with pytest.raises(DecodeError):
        codec.decode(b"{}")


@dataclass(frozen=True)
class Tag:
    name: str


@dataclass
class Post:
    words: list[str]
    length: int = field(init=False, default=0)
    views: int = field(init=False, default=0)
    tags: set[Tag] = field(init=False, default_factory=set)

    def __post_init__(self) -> None:
        self.length = len(self.words)


def test_field_without_init_keeps_its_stored_value_unless_it_is_computed() -> None:
    codec = Json(Post)
    post = codec.decode(b'{"words":[],"length":9,"views":7,"tags":[{"name":"a"}]}')
    assert (post.length, post.views, post.tags) == (0, 7, {Tag("a")})


def test_unknown_members_are_found_in_sets() -> None:
    stored = [{"name": "a"}, {"name": "b", "added": 1}]
    assert list(unknown_members(stored, {Tag("a"), Tag("b")})) == ["value[1].added"]
    assert list(unknown_members([[1, stored]], {(1, frozenset([Tag("a"), Tag("b")]))})) == ["value[0][1][1].added"]


def test_protobuf_round_trips() -> None:
    duration = pytest.importorskip("google.protobuf.duration_pb2").Duration
    codec = Protobuf(duration)
    assert codec.decode(Data(codec.encode(duration(seconds=7)))).seconds == 7
    with pytest.raises(DecodeError):
        codec.decode(b"\xff")
    with pytest.raises(TypeError):
        codec.encode("7 s")


def test_message_pack_round_trips() -> None:
    pytest.importorskip("msgpack")
    codec, value = MessagePack(), {"a": [2**63, b"\xff", None], 1: "b"}
    assert codec.decode(Data(codec.encode(value))) == value
    with pytest.raises(DecodeError):
        codec.decode(b"\xc1")
    with pytest.raises(TypeError):
        codec.encode(Decimal("0.1"))

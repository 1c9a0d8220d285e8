"""Codecs convert between the objects of a program and the bytes that Krita stores."""

from __future__ import annotations

import importlib
from typing import Any, Generic, Protocol, TypeVar, overload

from . import _hints, _json
from .errors import DecodeError

T = TypeVar("T")


class Codec(Protocol[T]):
    """What :meth:`kritaclient.KritaClient.typed` needs. Any object with these two methods is a codec."""

    def encode(self, value: T, /) -> bytes:
        """Returns the bytes to store."""

    def decode(self, data: bytes, /) -> T:
        """Returns the object that ``data`` stores, or raises."""


class Json(Generic[T]):
    """Stores objects as JSON, which queries, indexes and patches understand. Numbers are exact.

    :param kind: the type to decode to: a dataclass, a ``TypedDict``, a pydantic model, or a type such as
        ``list[int]``. Fields can be these too, or ``str``, ``int``, ``float``, ``Decimal``, ``bool``, ``date``,
        ``datetime``, ``UUID``, an enum, a ``Literal`` or a union. Decoding checks the types, and ignores members that
        the type does not declare. Default: what :meth:`kritaclient.Value.json` returns.
    """

    @overload
    def __init__(self: Json[Any]) -> None: ...

    @overload
    def __init__(self, kind: type[T]) -> None: ...

    def __init__(self, kind: object = Any) -> None:
        self._kind = kind

    def encode(self, value: T, /) -> bytes:
        """Returns the value as JSON text."""
        return _json.dumps(value)

    def decode(self, data: bytes, /) -> T:
        """Returns the object. Raises :class:`kritaclient.DecodeError` if the data is not JSON of this type."""
        return self._decode(data)[0]

    def _decode(self, data: bytes) -> tuple[T, object]:
        """Returns the object and the parsed JSON."""
        stored = _json.loads(data)
        return _hints.build(self._kind, stored), stored


class _Message(Protocol):
    def SerializeToString(self) -> bytes: ...  # noqa: N802

    def ParseFromString(self, data: bytes, /) -> object: ...  # noqa: N802


MessageT = TypeVar("MessageT", bound=_Message)


class Protobuf(Generic[MessageT]):
    """Stores protobuf messages in their binary format. Filters and indexes do not see into them.

    :param kind: a message class that ``protoc`` has generated.
    """

    def __init__(self, kind: type[MessageT]) -> None:
        self._kind = kind

    def encode(self, value: MessageT, /) -> bytes:
        """Returns the serialized message."""
        if not isinstance(value, self._kind):
            raise TypeError(f"the value must be a {self._kind.__name__}, not {type(value).__name__}")
        return value.SerializeToString()

    def decode(self, data: bytes, /) -> MessageT:
        """Returns the message. Raises :class:`kritaclient.DecodeError` if the data is not one."""
        message = self._kind()
        try:
            message.ParseFromString(bytes(data))
        except importlib.import_module("google.protobuf.message").DecodeError as error:
            raise DecodeError(f"the value is not a {self._kind.__name__}: {error}") from error
        return message


class MessagePack:
    """Stores dictionaries, lists and scalars as MessagePack. Filters and indexes do not see into them.

    It needs the package ``msgpack``. Integers must fit in 64 bits, and a ``Decimal`` is rejected instead of rounded.
    """

    def __init__(self) -> None:
        self._msgpack()

    def encode(self, value: Any, /) -> bytes:  # noqa: ANN401
        """Returns the packed value."""
        data: bytes = self._msgpack().packb(value)
        return data

    def decode(self, data: bytes, /) -> Any:  # noqa: ANN401
        """Returns the unpacked value. Raises :class:`kritaclient.DecodeError` if the data is not MessagePack."""
        try:
            return self._msgpack().unpackb(data, strict_map_key=False)
        except (ValueError, TypeError) as error:
            raise DecodeError(f"the value is not MessagePack: {error!r}") from error

    @staticmethod
    def _msgpack() -> Any:  # noqa: ANN401
        try:
            return importlib.import_module("msgpack")
        except ModuleNotFoundError as error:
            raise ModuleNotFoundError("MessagePack needs the package msgpack: run pip install msgpack") from error

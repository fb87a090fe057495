"""The record that `Admin.produce` takes and `Admin.consume` yields."""

from __future__ import annotations

import json
import math
import re
import sys
import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, fields, is_dataclass
from datetime import datetime, timedelta
from typing import Any, ClassVar, Final, Protocol, TypeGuard
from uuid import UUID

from raftlog.clients.admin.arguments import EPOCH, MILLISECOND, timestamp_of, whole_number
from raftlog.clients.connection.errors import InvalidArgument

from .due_times import DELAY_S_MAX, NOT_BEFORE
from .text.record_types import Consumed


class _Dataclass(Protocol):
    __dataclass_fields__: ClassVar[dict[str, Any]]


class _Model(Protocol):
    def model_dump_json(self) -> str: ...


class _Struct(Protocol):
    __struct_fields__: ClassVar[tuple[str, ...]]


Content = bytes | bytearray | memoryview | str | UUID | None
type Structured = Mapping[str, Any] | _Dataclass | _Model | _Struct

PARTITION_MAX: Final = 2**31 - 1
TIMESTAMP_MS_MAX: Final = 2**63 - 1
DUE_MS_MIN: Final = 10**11  # In 1973. A smaller number is a delay, or counts seconds.
DELAY_SLACK_S: Final = 3600  # Thirty days by the calendar may include the end of summer time.
SECRET_MASK: Final = "**********"  # What pydantic writes for a SecretStr.
MASKED_SECRET: Final = re.compile(r"Secret\w*\(b?'\*{10}'\)")


@dataclass(frozen=True, init=False)
class Record:
    """One record of a topic.

    A value of None is a tombstone: it deletes its key from a compacted topic.

    `topic` and `offset` say where a record was read. They are None in a record that a program has
    created.
    """

    value: bytes | None
    key: bytes | None
    headers: tuple[tuple[str, bytes | None], ...]
    timestamp_ms: int | None
    topic: str | None
    partition: int | None
    offset: int | None

    def __init__(
        self,
        value: Content | Structured,
        *,
        key: Content = None,
        headers: Mapping[str, Content] | Iterable[tuple[str, Content]] = (),
        timestamp_ms: int | datetime | None = None,
        topic: str | None = None,
        partition: int | None = None,
        offset: int | None = None,
        not_before: datetime | timedelta | int | None = None,
    ) -> None:
        """Create a record. Strings are encoded as UTF-8.

        Args:
            value: Bytes, a string or None. A dict, a dataclass, a msgspec Struct or a pydantic
                model is encoded as JSON, a model with its aliases. Times in it become strings in
                ISO 8601. Decimals, UUIDs and Django's lazy strings become strings, too.
            key: Bytes, a string, a UUID or None.
            headers: A mapping of names to values, or pairs of a name and a value.
            timestamp_ms: Milliseconds since 1970, or a datetime with a time zone. Without it, the
                record gets the time at which it is sent.
            topic: The topic that the record was read from.
            partition: The partition to send the record to. Without it, the key chooses one.
            offset: The offset that the record was read from.
            not_before: `work` runs the job no earlier than this, which is at most 30 days ahead:
                a datetime with a time zone, a timedelta from now, or milliseconds since 1970. It
                becomes the header `raftlog.not_before`.

        Raises:
            InvalidArgument: An argument has a wrong type, or is out of range.
        """
        if isinstance(timestamp_ms, datetime):
            timestamp_ms = timestamp_of(timestamp_ms, "the timestamp")
        if is_structured(value):
            value = _json_of(value)
        if not_before is not None:
            others = [each for each in _headers_of(headers) if each[0] != NOT_BEFORE]
            headers = [*others, (NOT_BEFORE, str(_due_ms_of(not_before)))]
        # The dataclass is frozen, so its fields can't be assigned.
        vars(self).update(
            value=_bytes_of(value, "value"),
            key=_bytes_of(key, "key"),
            headers=_headers_of(headers),
            timestamp_ms=_number(timestamp_ms, "timestamp_ms", TIMESTAMP_MS_MAX),
            topic=topic,
            partition=_number(partition, "partition", PARTITION_MAX),
            offset=offset,
        )

    @property
    def timestamp(self) -> datetime | None:
        """The timestamp as a datetime in UTC."""
        return None if self.timestamp_ms is None else EPOCH + self.timestamp_ms * MILLISECOND


@dataclass(frozen=True, init=False, eq=False)
class ConsumedRecord(Record):
    """A `Record` that was read from a topic, so its topic, partition and offset are never None.

    It is equal to a `Record` with the same fields.
    """

    topic: str
    partition: int
    offset: int

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Record):
            return NotImplemented
        return vars(self) == vars(other)

    __hash__ = Record.__hash__


class JobRecord[Data = Any](ConsumedRecord):
    """The `ConsumedRecord` that a handler of `work` gets.

    `attempt` counts from 1. `data` is the value as `value_type` and `registry` have decoded it, or
    None for a tombstone.

    With the annotation `JobRecord[Order]`, a type checker knows that `data` is an `Order`. If the
    topic has tombstones, write `JobRecord[Order | None]`. Without a type, `data` is `Any`.
    """

    __slots__ = ("attempt", "data")  # They are not fields, so all attempts of a job are equal.

    attempt: int
    data: Data


def record_of(found: Consumed) -> ConsumedRecord:
    """Return the public form of a record that was read.

    This skips the checks of `Record.__init__`, because every record in a topic must be readable.
    """
    topic, partition, offset, timestamp_ms, key, value, headers, _, _, _, _ = found
    record = object.__new__(ConsumedRecord)
    parts = record.__dict__  # Assigning each item is faster than `update`.
    parts["value"] = value
    parts["key"] = key
    parts["headers"] = tuple(headers) if headers else ()
    parts["timestamp_ms"] = None if timestamp_ms == -1 else timestamp_ms
    parts["topic"] = topic
    parts["partition"] = partition
    parts["offset"] = offset
    return record


def is_structured(value: object) -> TypeGuard[Structured]:
    """True for a value that is encoded as JSON."""
    return not isinstance(value, Record | str | bytes | type) and (
        isinstance(value, Mapping)
        or is_dataclass(value)
        or hasattr(value, "model_dump_json")
        or hasattr(value, "__struct_fields__")
    )


def _plain(value: Any) -> object:
    """Convert a value that the module json does not know. Raises TypeError, ValueError."""
    import msgspec
    from pydantic_core import to_jsonable_python

    if isinstance(value, Mapping):
        return dict(value)
    if is_dataclass(type(value)) and not hasattr(value, "__pydantic_serializer__"):
        return {field.name: getattr(value, field.name) for field in fields(value)}
    # Readers disagree on the text form of bytes, and an iterator may never end.
    if isinstance(value, bytes | bytearray | Iterator):
        raise TypeError(f"convert the {type(value).__name__} in it to a string or a list")
    if isinstance(value, datetime) and value != value:  # The missing time of pandas.
        return None
    if isinstance(value, getattr(sys.modules.get("django.utils.functional"), "Promise", ())):
        return str(value)
    # pydantic would count a duration in years, which many readers refuse.
    if type(value) is timedelta or isinstance(value, msgspec.Struct):
        return msgspec.to_builtins(value, enc_hook=_plain)
    # `round_trip` writes a Json field as the string that its model reads, but no computed fields.
    plain = _merged(
        to_jsonable_python(value, by_alias=True, round_trip=True),
        to_jsonable_python(value, by_alias=True),
    )
    if SECRET_MASK in str(plain) and MASKED_SECRET.search(repr(value)):
        raise ValueError("a secret would arrive as asterisks; send its get_secret_value() instead")
    return plain


def _merged(first: object, second: object) -> object:
    """Return `first` with the fields that only `second` has, at any depth."""
    if isinstance(first, dict) and isinstance(second, dict) and first != second:
        return second | {name: _merged(part, second.get(name)) for name, part in first.items()}
    if isinstance(first, list) and isinstance(second, list) and len(first) == len(second):
        return list(map(_merged, first, second, strict=True))
    return first


def _all_plain(value: object) -> object:
    """Apply `_plain` at any depth, and also to keys, for which the module json has no hook."""
    if isinstance(value, dict):
        return {_all_plain(key): _all_plain(part) for key, part in value.items()}
    if isinstance(value, list | tuple):
        return tuple(map(_all_plain, value))
    return value if isinstance(value, str | int | float | None) else _all_plain(_plain(value))


def _json_of(value: Structured) -> str:
    try:
        # json itself would keep only one value of each field of a form, such as a QueryDict.
        plain = _plain(value)
        with suppress(TypeError):  # Most values have only plain keys, and this is faster.
            return json.dumps(plain, ensure_ascii=False, allow_nan=False, default=_plain)
        return json.dumps(_all_plain(plain), ensure_ascii=False, allow_nan=False)
    except (TypeError, ValueError, RecursionError) as error:
        raise InvalidArgument(f"the value of a record can't be encoded as JSON: {error}") from None


def _bytes_of(content: object, what: str) -> bytes | None:
    if content is None:
        return None
    if isinstance(content, (bytes, bytearray, memoryview)):
        return bytes(content)
    if isinstance(content, UUID):
        content = str(content)
    if not isinstance(content, str):
        raise InvalidArgument(
            f"the {what} of a record must be bytes, a string or None, "
            f"not {type(content).__name__}; json.dumps makes a string"
        )
    try:
        return content.encode()
    except UnicodeEncodeError as error:
        raise InvalidArgument(
            f"the {what} of a record can't be encoded as UTF-8: {error.reason}"
        ) from None


def _headers_of(given: object) -> tuple[tuple[str, bytes | None], ...]:
    if given == ():
        return ()
    pairs: list[Any]
    if isinstance(given, Mapping):
        pairs = list(given.items())
    elif isinstance(given, Iterable):
        pairs = list(given)
    else:
        pairs = [given]
    if not all(
        isinstance(pair, (tuple, list)) and len(pair) == 2 and isinstance(pair[0], str)
        for pair in pairs
    ):
        raise InvalidArgument(
            "the headers of a record must be a mapping of names to values, "
            "or pairs of a name and a value"
        )
    return tuple((name, _bytes_of(value, f"header {name!r}")) for name, value in pairs)


def _due_ms_of(when: object) -> int:
    """Round up, so that the job is never early."""
    now = timedelta(seconds=time.time())  # The program's own clock, which a test may have moved.
    if isinstance(when, datetime) and when.utcoffset() is not None:
        due_ms = math.ceil((when - EPOCH) / MILLISECOND)
    elif isinstance(when, timedelta):
        due_ms = math.ceil(now / MILLISECOND + when / MILLISECOND)
    elif isinstance(when, int) and when >= DUE_MS_MIN:
        due_ms = when
    else:
        raise InvalidArgument(
            "not_before must be a datetime with a time zone, a timedelta from now, "
            f"or whole milliseconds since 1970, not {when!r}"
        )
    if due_ms > (now.total_seconds() + DELAY_S_MAX + DELAY_SLACK_S) * 1000 + 1:
        raise InvalidArgument(f"not_before must be at most 30 days ahead, not {when}")
    return max(0, due_ms)


def _number(value: object, what: str, maximum: int) -> int | None:
    if value is None:
        return None
    number = whole_number(value, what, minimum=0)
    if number > maximum:
        raise InvalidArgument(f"{what} must be at most {maximum}, not {number}")
    return number

"""Keys and values as Confluent's serializers write them: the id of a schema, then the value.

The id may be in a header instead.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Mapping, Sequence
from importlib import import_module
from threading import Lock
from typing import Final, Literal, NamedTuple, Protocol
from uuid import UUID

from raftlog.base.text.decimal_marks import DecimalMarks
from raftlog.clients.records.formats.problems import BeyondLimit, Mismatch, NotJson, too_deep
from raftlog.clients.records.formats.values import Cell, cells_of, json_of, string_of


class IdInSubject(NamedTuple):
    """A schema id with its subject. Ids are unique only in a context, which the subject tells."""

    number: int
    subject: str

    def __str__(self) -> str:
        return str(self.number)


type SchemaId = int | UUID | IdInSubject
type Part = Literal["key", "value"]
type Headers = Sequence[tuple[str, bytes | None]]

# The module in `formats` and its class, for each type of schema. They are imported when needed.
FORMATS: Final = {
    "AVRO": ("avro", "Avro"),
    "JSON": ("json_schema", "JsonSchema"),
    "PROTOBUF": ("protobuf", "Protobuf"),
}
ID_SIZES: Final = {b"\0": 5, b"\1": 17}  # By the first byte: a number or a UUID follows.
SCHEMAS_KEPT_MAX: Final = 1000
# The limit for the texts of all cached schemas. A parsed schema takes up to 30 times its text.
TEXT_KEPT_MAX: Final = 4_000_000


class Format(Protocol):
    """One schema. Its methods raise Mismatch and BeyondLimit."""

    def to_json(self, data: bytes) -> bytes: ...

    def from_json(self, text: bytes, *, is_exact: bool = False) -> bytes: ...

    def from_cells(self, cells: Mapping[str, Cell]) -> bytes: ...


class Schema(NamedTuple):
    """The type and the text of a schema.

    `references` has the texts of the schemas that it needs, by the names that it gives them. Each
    comes after those that it needs itself.
    """

    kind: str
    text: str
    references: Mapping[str, str]


class Unconvertible(Exception):
    """A key or value can't be converted.

    `str()` completes the sentence "The value …". `mismatch` says where, if that is known.
    """

    def __init__(
        self, message: str, schema_id: SchemaId | None = None, mismatch: Mismatch | None = None
    ) -> None:
        super().__init__(message)
        self.schema_id = schema_id
        self.mismatch = mismatch


class Frame(NamedTuple):
    """How a key or value names its schema."""

    schema_id: SchemaId
    is_in_header: bool
    payload: bytes  # What follows the id.


def header_of(part: Part) -> str:
    return f"__{part}_schema_id"


def frame_of(
    data: bytes, part: Part = "value", headers: Headers = (), subject: str = ""
) -> Frame | None:
    """Find the schema id of a key or value. Return None if it was not written with a registry."""
    name = header_of(part)
    header = next((value for each, value in reversed(headers) if each == name), None)
    named = data if header is None else header
    size = ID_SIZES.get(named[:1])
    if size is None or len(named) < size:
        return None
    number = int.from_bytes(named[1:size])
    schema_id: SchemaId = number
    if named.startswith(b"\1"):
        schema_id = UUID(int=number)
    elif subject:
        schema_id = IdInSubject(number, subject)
    payload = data[size:] if header is None else header[size:] + data
    return Frame(schema_id, header is not None, payload)


def prefix_of(schema_id: SchemaId) -> bytes:
    if isinstance(schema_id, UUID):
        return b"\1" + schema_id.bytes
    return b"\0" + (schema_id if isinstance(schema_id, int) else schema_id.number).to_bytes(4)


def format_of(schema: Schema) -> Format:
    """Parse a schema. Raises ValueError if it is not valid."""
    if schema.kind not in FORMATS:
        raise ValueError("only AVRO, JSON and PROTOBUF are known")
    module, name = FORMATS[schema.kind]
    try:
        found: Format = getattr(import_module(f"raftlog.clients.records.formats.{module}"), name)(
            schema.text, schema.references
        )
    except RecursionError:
        raise ValueError("the schema is nested too deeply") from None
    return found


class Codec:
    """Converts keys and values from and to JSON.

    Several threads may use it. Its methods raise Unconvertible, and what `fetch` raises.
    """

    def __init__(self, fetch: Callable[[SchemaId], Schema | None]) -> None:
        """`fetch` returns the schema with an id, or None if the registry does not have it.

        It raises ValueError for one that can't be used.
        """
        self._fetch = fetch
        # By id: the parsed schema or the reason why there is none, and the size of its text.
        self._formats: OrderedDict[SchemaId, tuple[Format | str, int]] = OrderedDict()
        self._size = 0
        self._lock = Lock()

    def decode(
        self, data: bytes, part: Part = "value", headers: Headers = (), subject: str = ""
    ) -> bytes:
        """Return JSON in UTF-8, or the text itself if the schema is for plain strings."""
        return self.decode_frame(frame_of(data, part, headers, subject))

    def decode_frame(self, frame: Frame | None) -> bytes:
        """Like `decode`, for the result of `frame_of`."""
        if frame is None:
            raise Unconvertible("was not written with a schema registry")
        return self._converted(
            frame.schema_id, "its schema", lambda found: found.to_json(frame.payload)
        )

    def encode(
        self, text: bytes, schema_id: SchemaId, part: Part = "value", *, is_exact: bool = False
    ) -> bytes:
        """Encode JSON in the form that `decode` returns.

        A key may also be a string without its quotes. The result begins with the id.

        With `is_exact`, it refuses to round a fraction or a time, and to guess a time zone.
        """

        def convert(found: Format) -> bytes:
            if part == "value":
                return found.from_json(text, is_exact=is_exact)
            try:
                return found.from_json(text, is_exact=is_exact)
            except Mismatch as problem:
                if text.lstrip().startswith((b"{", b"[", b'"')):
                    raise
                # Try the key as a string without quotes.
                try:
                    return found.from_json(json_of(string_of(text)), is_exact=is_exact)
                except Mismatch as second:
                    raise (second if isinstance(problem, NotJson) else problem) from None

        return prefix_of(schema_id) + self._converted(schema_id, "schema", convert)

    def encode_row(
        self, row: Mapping[str, str], schema_id: SchemaId, marks: DecimalMarks | None = None
    ) -> bytes:
        """Convert the texts of a row of a CSV, by column. The schema says what each text means."""
        cells = cells_of(row, marks)
        return prefix_of(schema_id) + self._converted(
            schema_id, "schema", lambda found: found.from_cells(cells)
        )

    def add(self, schema_id: SchemaId, schema: Schema, found: Format) -> None:
        """Use a schema that is parsed already."""
        self._keep(schema_id, found, _size_of(schema))

    def clear(self) -> None:
        """Forget all schemas, and which ones were missing."""
        with self._lock:
            self._formats.clear()
            self._size = 0

    def _converted(
        self, schema_id: SchemaId, noun: str, convert: Callable[[Format], bytes]
    ) -> bytes:
        found = self.format(schema_id)
        try:
            try:
                return convert(found)
            except RecursionError:
                raise too_deep() from None
        except Mismatch as problem:
            raise Unconvertible(
                f"does not fit {noun} {schema_id}: {problem}", schema_id, problem
            ) from None
        except (BeyondLimit, ValueError) as problem:
            raise Unconvertible(
                f"can't be converted with {noun} {schema_id}: {problem}", schema_id
            ) from None

    def format(self, schema_id: SchemaId) -> Format:
        """Return the parsed schema with an id."""
        found, size = self._formats.get(schema_id, (None, 0))
        if found is None:
            try:
                schema = self._fetch(schema_id)
                found = "which the registry does not have" if schema is None else format_of(schema)
                size = 0 if schema is None else _size_of(schema)
            except ValueError as error:
                found = f"which can't be used: {error}"
            self._keep(schema_id, found, size)
        if isinstance(found, str):
            raise Unconvertible(f"has schema {schema_id}, {found}", schema_id)
        return found

    def _keep(self, schema_id: SchemaId, found: Format | str, size: int) -> None:
        with self._lock:
            _, replaced_size = self._formats.pop(schema_id, (None, 0))
            self._size += size - replaced_size
            self._formats[schema_id] = found, size
            # Evict the oldest schemas, but keep a few even if they are very large.
            while len(self._formats) > SCHEMAS_KEPT_MAX or (
                self._size > TEXT_KEPT_MAX and len(self._formats) > 4
            ):
                _, (_, evicted_size) = self._formats.popitem(last=False)
                self._size -= evicted_size


def _size_of(schema: Schema) -> int:
    return len(schema.text) + sum(map(len, schema.references.values()))

"""Mutates recorded requests of normal programs.

A mutation is another value of a field, an invalid null or count, or damaged bytes.
"""

from __future__ import annotations

import copy
import struct
import uuid
from collections.abc import Iterator, Mapping
from random import Random
from typing import Any, Final, NamedTuple

from hostile_requests import NUMBERS_OF_NODES, HostileRequests
from ordinary_clients import Recorded

from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.headers import has_flexible_header, parse_request_header
from raftlog.base.protocol.messages import Fields, decode_request, encode_request
from raftlog.base.protocol.schemas import FieldSpec, MessageSchema, api_message

NOBODY: Final = 77  # Replaces the node's own id where a request would properly fence or replace it.
ACTS_ON_NODES: Final = frozenset({ApiKey.BROKER_REGISTRATION, ApiKey.BROKER_HEARTBEAT})
MARKER: Final = "here-is-the-string"
MANY: Final = 300
COUNTS: Final = (2**31 - 1, 2**24, -1, -2, -(2**31))
NOT_NULL: Final = "null in a field that does not allow it"

Path = tuple[str | int, ...]


class Place(NamedTuple):
    """A field in a request."""

    path: Path
    spec: FieldSpec


class MutatedRequests:
    """Creates valid requests from the recorded ones, and random mutations of them.

    It covers each API and version.
    """

    def __init__(self, rng: Random, recorded: Recorded, *, topic_id: uuid.UUID) -> None:
        self._rng = rng
        self._hostile = HostileRequests(rng, topic_id=topic_id)
        # By API: the recorded versions and their fields.
        self._fields: dict[int, list[tuple[int, dict[str, Any]]]] = {}
        for (_, api_key, version), frames in sorted(recorded.items()):
            for frame in frames:
                header = parse_request_header(frame)
                plain = _plain(decode_request(api_key, version, frame[header.body_offset :]))
                if api_key in ACTS_ON_NODES:
                    plain |= {name: NOBODY for name in plain.keys() & NUMBERS_OF_NODES}
                self._fields.setdefault(api_key, []).append((version, plain))

    @property
    def api_keys(self) -> frozenset[int]:
        return frozenset(self._fields)

    def valid(self, api_key: int, version: int) -> dict[str, Any]:
        """Return the fields of a recorded request from the nearest version.

        Fields that this version lacks are omitted.
        """
        rows = self._fields[api_key]
        nearest = min(abs(other - version) for other, _ in rows)
        asked = self._rng.choice(
            [fields for other, fields in rows if abs(other - version) == nearest]
        )
        return _fitting(api_message(api_key, True).version(version), asked)

    def encoded(self, api_key: int, version: int, fields: Mapping[str, Any]) -> bytes:
        return encode_request(api_key, version, self._rng.getrandbits(31), "ordinary", fields)

    def with_another_value(self, api_key: int, version: int, fields: dict[str, Any]) -> bytes:
        """Change one field to an unusual value of its type, or repeat or remove list items."""
        rng = self._rng
        some = list(places(api_message(api_key, True).version(version), fields))
        if not some:
            return self.encoded(api_key, version, fields)
        place = rng.choice(some)
        return self.encoded(
            api_key,
            version,
            changed(
                fields, place.path, self._other_value(place.spec, value_at(fields, place.path))
            ),
        )

    def _other_value(self, spec: FieldSpec, value: Any) -> Any:
        rng = self._rng
        if spec.is_nullable and rng.random() < 0.2:
            return None
        if not spec.is_array:
            return self._hostile._item(spec)
        items = list(value or [self._hostile._item(spec)])
        return rng.choice(
            (items * 2, items[:1] * 3, [], [self._hostile._item(spec), *items], items * MANY)
        )

    def with_invalid_encoding(self, api_key: int, version: int, fields: dict[str, Any]) -> bytes:
        """Put a null in place of a string, or an invalid count in front of a list."""
        rng = self._rng
        some = [
            place
            for place in places(api_message(api_key, True).version(version), fields)
            if place.spec.tag is None
        ]
        some = [
            place
            for place in some
            if place.spec.is_array
            or (place.spec.kafka_type == "string" and place.spec.struct is None)
        ]
        if not some:
            return self.damaged(self.encoded(api_key, version, fields))
        place = rng.choice(some)
        if not place.spec.is_array:
            return self._with_null(api_key, version, changed(fields, place.path, MARKER))
        item = self._hostile._item(place.spec)
        return self._with_count(
            api_key, version, changed(fields, place.path, []), changed(fields, place.path, [item])
        )

    def _with_null(self, api_key: int, version: int, fields: dict[str, Any]) -> bytes:
        content = self.encoded(api_key, version, fields)
        marker = MARKER.encode()
        flexible = has_flexible_header(api_key, version)
        written = (
            bytes((len(marker) + 1,)) if flexible else struct.pack(">h", len(marker))
        ) + marker
        assert written in content, (api_key, version)
        return content.replace(written, b"\0" if flexible else b"\xff\xff", 1)

    def _with_count(
        self, api_key: int, version: int, empty: dict[str, Any], one: dict[str, Any]
    ) -> bytes:
        """Change the count of a list. The two encodings first differ in its last byte."""
        bodies = [
            encode_request(api_key, version, 1, "ordinary", fields) for fields in (empty, one)
        ]
        end = (
            next(
                index
                for index, (left, right) in enumerate(zip(*bodies, strict=False))
                if left != right
            )
            + 1
        )
        count = self._rng.choice(COUNTS)
        if not has_flexible_header(api_key, version):
            return bodies[0][: end - 4] + struct.pack(">i", count) + bodies[0][end:]
        return bodies[0][: end - 1] + _uvarint((count + 1) % 2**32) + bodies[0][end:]

    def damaged(self, content: bytes) -> bytes:
        return self._hostile.damaged(content)

    def nonsense(self, api_key: int, version: int) -> bytes:
        """Return a random request for an API that no program uses."""
        return self._hostile.well_formed(api_key, version)


def places(plan: MessageSchema, fields: Mapping[str, Any], path: Path = ()) -> Iterator[Place]:
    """Yield every field, including those in lists and nested structures."""
    for name, spec in plan.specs.items():
        yield Place((*path, name), spec)
        value = fields.get(name)
        if spec.struct is None or value is None:
            continue
        if not spec.is_array:
            yield from places(spec.struct, value, (*path, name))
            continue
        for index, item in enumerate(value):
            yield from places(spec.struct, item, (*path, name, index))


def value_at(fields: Any, path: Path) -> Any:
    for step in path:
        fields = fields.get(step) if isinstance(step, str) else fields[step]
    return fields


def changed(fields: dict[str, Any], path: Path, value: Any) -> dict[str, Any]:
    """Return a copy with another value at `path`."""
    twin = copy.deepcopy(fields)
    value_at(twin, path[:-1])[path[-1]] = value
    return twin


def _plain(value: Any) -> Any:
    if isinstance(value, Fields):
        return {name: _plain(item) for name, item in vars(value).items()}
    return [_plain(item) for item in value] if isinstance(value, tuple) else value


def _fitting(plan: MessageSchema, asked: Mapping[str, Any]) -> dict[str, Any]:
    """Remove fields that this version does not have, and nulls that it does not allow."""
    fitting: dict[str, Any] = {}
    for name, spec in plan.specs.items():
        value = asked.get(name)
        if value is None:
            if name in asked and (spec.is_nullable or spec.is_array):
                fitting[name] = None if spec.is_nullable else []
            continue
        if spec.struct is not None:
            value = (
                [_fitting(spec.struct, item) for item in value]
                if spec.is_array
                else _fitting(spec.struct, value)
            )
        fitting[name] = value
    return fitting


def _uvarint(number: int) -> bytes:
    out = bytearray()
    while number > 0x7F:
        out.append((number & 0x7F) | 0x80)
        number >>= 7
    out.append(number)
    return bytes(out)

"""Random valid requests of any API and version, made from its schema, and ways to damage them."""

from __future__ import annotations

import random
import struct
import uuid
from collections.abc import Callable, Mapping
from typing import Any, Final

from raftlog.base.protocol.apis import API_VERSIONS, ApiKey
from raftlog.base.protocol.batches import Record, encode_batch
from raftlog.base.protocol.messages import Fields, encode_request
from raftlog.base.protocol.schemas import FieldSpec, MessageSchema, api_message

KNOWN_TOPIC: Final = "target"
NODE_ID: Final = 1  # The tested node. Requests that would properly stop or fence it are not sent.
ITEMS_MAX: Final = 3
DEPTH_OF_ENVELOPES_MAX: Final = 1
FORWARDED: Final = (
    ApiKey.CREATE_TOPICS,
    ApiKey.DELETE_TOPICS,
    ApiKey.CREATE_PARTITIONS,
    ApiKey.INCREMENTAL_ALTER_CONFIGS,
    ApiKey.FETCH,
)

STRINGS: Final = (
    "",
    KNOWN_TOPIC,
    "unknown",
    "__cluster_metadata",
    "..",
    "bad/name",
    "two\nlines",
    "\0",
    "x" * 300,
    "x" * 32767,
    "\U0001f600",
    "range",
    "consumer",
    "max.message.bytes",
    "-1",
    "99999999999999999999",
    "nan",
)
# For fields that make a handler wait. Larger values would only slow the test down.
TIMES_MS: Final = (0, 1, 100)
INTEGERS: Final = (
    -(2**63),
    -(2**31),
    -(2**15),
    -129,
    -5,
    -3,
    -2,
    -1,
    0,
    2,
    3,
    7,
    127,
    10_001,
    2**15 - 1,
    2**31 - 1,
    2**63 - 1,
)
NUMBERS_OF_NODES: Final = frozenset(
    {"broker_id", "node_id", "leader_id", "replica_id", "voter_id", "controller_id"}
)
LAYOUTS: Final[Mapping[str, tuple[int, bool]]] = {
    "int8": (8, True),
    "int16": (16, True),
    "int32": (32, True),
    "int64": (64, True),
    "uint8": (8, False),
    "uint16": (16, False),
    "uint32": (32, False),
    "uint64": (64, False),
    "error_code": (16, True),
    "timedelta_i32": (32, True),
    "timedelta_i64": (64, True),
    "datetime_i64": (64, True),
}


class HostileRequests:
    """Creates random requests for one listener."""

    def __init__(self, rng: random.Random, *, topic_id: uuid.UUID) -> None:
        self._rng = rng
        self._topic_ids = (topic_id, uuid.UUID(int=0), uuid.UUID(int=1), uuid.UUID(int=2**128 - 1))

    def well_formed(
        self, api_key: int, version: int, *, envelopes: int = DEPTH_OF_ENVELOPES_MAX
    ) -> bytes:
        """Return a request that its schema allows. Its values may make no sense."""
        if api_key == ApiKey.ENVELOPE and envelopes:
            return self._envelope(version)
        fields = self._struct(api_message(api_key, True).version(version))
        return encode_request(
            api_key,
            version,
            self._rng.getrandbits(31),
            self._rng.choice((None, "", "hostile", "two\nlines")),
            fields,
        )

    def damaged(self, content: bytes) -> bytes:
        """Return a copy with one to three random changes."""
        damaged = bytearray(content)
        for _ in range(self._rng.choice((1, 1, 1, 2, 3))):
            self._rng.choice(CHANGES)(self._rng, damaged)
        return bytes(damaged)

    def _envelope(self, version: int) -> bytes:
        inner_key = self._rng.choice((*FORWARDED, ApiKey.ENVELOPE))
        inner = self.well_formed(
            inner_key, self._rng.randint(*API_VERSIONS[inner_key]), envelopes=0
        )
        if self._rng.random() < 0.7:
            inner = self.damaged(inner)
        address = self._rng.choice((b"\x7f\0\0\1", bytes(16), b"", bytes(5)))
        fields = {
            "request_data": inner,
            "request_principal": self._rng.choice((None, b"", b"\0\0")),
            "client_host_address": address,
        }
        return encode_request(ApiKey.ENVELOPE, version, 7, "hostile", fields)

    def _struct(self, plan: MessageSchema) -> Fields:
        return Fields(**{name: self._value(spec) for name, spec in plan.specs.items()})

    def _value(self, spec: FieldSpec) -> Any:
        rng = self._rng
        if spec.is_array:
            if spec.is_nullable and rng.random() < 0.1:
                return None
            items = [self._item(spec) for _ in range(rng.choice((0, 1, 1, 2, ITEMS_MAX)))]
            return items + items[:1] * rng.choice((0, 0, 1, 2))  # The same item up to three times.
        if spec.is_nullable and rng.random() < 0.2:
            return None
        return self._item(spec)

    def _item(self, spec: FieldSpec) -> Any:
        rng = self._rng
        if spec.struct is not None:
            return self._struct(spec.struct)
        if spec.kafka_type == "string":
            return rng.choice(STRINGS)
        if spec.kafka_type == "bytes":
            return rng.choice((b"", b"\0", bytes(100), rng.randbytes(50)))
        if spec.kafka_type == "records":
            return rng.choice((b"", damaged_batch(rng), damaged_batch(rng), good_batch()))
        if spec.kafka_type == "uuid":
            return rng.choice(self._topic_ids)
        if spec.kafka_type == "bool":
            return rng.random() < 0.5
        if spec.kafka_type == "float64":
            return rng.choice((0.0, -1.0, float("nan"), float("inf")))
        return self._number(spec)

    def _number(self, spec: FieldSpec) -> int:
        bits, signed = LAYOUTS[spec.kafka_type]
        low, high = (-(1 << (bits - 1)), (1 << (bits - 1)) - 1) if signed else (0, (1 << bits) - 1)
        if spec.kafka_type.startswith("timedelta") or spec.name in ("max_wait", "timeout"):
            return self._rng.choice(TIMES_MS)
        drawn = [number for number in INTEGERS if low <= number <= high]
        if spec.name not in NUMBERS_OF_NODES:
            drawn.append(NODE_ID)
        return self._rng.choice(drawn)


def good_batch() -> bytes:
    return encode_batch(
        [
            Record(0, 1_700_000_000_000, b"key", b"value", (("name", b"content"),)),
            Record(1, 1_700_000_000_001, None, None),
        ]
    )


def damaged_batch(rng: random.Random) -> bytes:
    batch = bytearray(good_batch())
    for _ in range(rng.choice((1, 1, 2))):
        rng.choice(CHANGES)(rng, batch)
    return bytes(batch)


# Each function damages the bytes in place.


def _cut(rng: random.Random, content: bytearray) -> None:
    del content[rng.randrange(len(content) + 1) :]


def _flip(rng: random.Random, content: bytearray) -> None:
    for _ in range(rng.choice((1, 1, 2, 8))):
        if content:
            content[rng.randrange(len(content))] ^= 1 << rng.randrange(8)


def _overwrite(rng: random.Random, content: bytearray) -> None:
    """Overwrite a random position with extreme lengths, counts or numbers."""
    position = rng.randrange(len(content) + 1)
    forged = rng.choice(
        (
            struct.pack(">i", 2**31 - 1),
            struct.pack(">i", -1),
            struct.pack(">i", -(2**31)),
            struct.pack(">i", 2**24),
            struct.pack(">h", 2**15 - 1),
            struct.pack(">h", -1),
            struct.pack(">h", -2),
            struct.pack(">q", -1),
            b"\xff\xff\xff\xff\x07",  # Varints: 2^31 - 1, 2^32 - 1, and one without an end.
            b"\xff\xff\xff\xff\x0f",
            b"\xff" * 11,
            b"\0",
        )
    )
    content[position : position + len(forged)] = forged


def _insert(rng: random.Random, content: bytearray) -> None:
    position = rng.randrange(len(content) + 1)
    content[position:position] = rng.randbytes(rng.choice((1, 2, 4, 50)))


def _remove(rng: random.Random, content: bytearray) -> None:
    position = rng.randrange(len(content) + 1)
    del content[position : position + rng.choice((1, 2, 4, 8))]


def _repeat(rng: random.Random, content: bytearray) -> None:
    position = rng.randrange(len(content) + 1)
    piece = content[position : position + rng.randrange(1, 40)]
    content[position:position] = piece


def _other_version(rng: random.Random, content: bytearray) -> None:
    content[2:4] = struct.pack(
        ">h", rng.choice((-1, 0, 1, 2, 5, 9, 12, 13, 14, 18, 19, 100, 2**15 - 1))
    )


def _other_api(rng: random.Random, content: bytearray) -> None:
    content[0:2] = struct.pack(
        ">h", rng.choice((-1, 0, 1, 3, 4, 18, 52, 58, 62, 88, 93, 1000, 32000, 32001, 32002))
    )


CHANGES: Final[tuple[Callable[[random.Random, bytearray], None], ...]] = (
    *(_cut, _flip, _flip, _overwrite, _overwrite, _insert, _remove, _repeat),
    *(_other_version, _other_api),
)

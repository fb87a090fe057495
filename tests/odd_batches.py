"""Batches with a correct CRC and unusual content, built without raftlog's encoders.

Each claims three records. `test_batch_validation.py` checks what Apache Kafka does with them.
"""

from __future__ import annotations

import gzip
import io
import random
import socket
import struct
from collections.abc import Iterable

import crc32c
import lz4.frame
import snappy
import zstandard

NONE, GZIP, SNAPPY, LZ4, ZSTD = range(5)
TIME_MS = 1_700_000_000_000


def varint(number: int) -> bytes:
    number = (number << 1) ^ (number >> 63)
    encoded = b""
    while number > 127:
        encoded += bytes([number & 127 | 128])
        number >>= 7
    return encoded + bytes([number])


def sized(data: bytes | None) -> bytes:
    return varint(-1) if data is None else varint(len(data)) + data


def records(
    deltas: Iterable[int] = (0, 1, 2),
    *,
    delta_ms: int = 0,
    key: bytes = b"\2k",
    value: bytes = b"\2v",
    headers: bytes = b"\0",
) -> bytes:
    """Return a record for each offset delta. The key, the value and the headers are encoded."""
    start = b"\0" + varint(delta_ms)
    return b"".join(sized(start + varint(delta) + key + value + headers) for delta in deltas)


def record_of_length(size: int, delta: int = 0) -> bytes:
    """Return a record that states this length."""
    for value_bytes in range(size - 12, size):
        record = records([delta], value=sized(bytes(value_bytes)))
        if len(record) == len(varint(size)) + size:
            return record
    raise ValueError(size)


def batch_of(payload: bytes, codec: int = NONE, *, count: int = 3) -> bytes:
    covered = struct.pack(">hiqqqhii", codec, count - 1, TIME_MS, TIME_MS, -1, -1, -1, count)
    covered += payload
    return struct.pack(">qiibI", 0, len(covered) + 9, -1, 2, crc32c.crc32c(covered)) + covered


def gzipped(content: bytes) -> bytes:
    return batch_of(gzip.compress(content), GZIP)


def xerial(*blocks: bytes) -> bytes:
    packed = [snappy.compress(block) for block in blocks]
    return b"\x82SNAPPY\0\0\0\0\1\0\0\0\1" + b"".join(
        len(each).to_bytes(4) + each for each in packed
    )


def lz4_frame(content: bytes, **options: object) -> bytes:
    return lz4.frame.compress(content, **{"block_linked": False, "store_size": False, **options})


def mutated_records(rng: random.Random) -> tuple[bytes, int]:
    """Return random records and their number. Most results have one or two wrong bytes."""

    def field() -> bytes:
        return sized(rng.choice((None, b"", b"a", b"ab", rng.randbytes(rng.choice((3, 63, 64))))))

    content = bytearray()
    count = rng.choice((1, 1, 2, 2, 3, 70))
    for index in range(count):
        headers = [sized(b"h") + field() for _ in range(rng.choice((0, 0, 1, 2)))]
        content += records(
            [index],
            delta_ms=rng.choice((0, 0, 1, -1, 64, -(2**35))),
            key=field(),
            value=field(),
            headers=varint(len(headers)) + b"".join(headers),
        )
    for _ in range(rng.choice((0, 1, 1, 2))):
        at = rng.randrange(len(content))
        byte = content[at]
        padded = [byte | 128, *[128] * rng.randrange(5), rng.choice((0, 0, 16))]
        content[at : at + 1] = rng.choice(
            ([], [byte, 0], [byte ^ 1 << rng.randrange(8)], [rng.randrange(8)], padded)
        )
    return bytes(content), count


def extreme_records(rng: random.Random) -> tuple[bytes, int]:
    """Return random records whose numbers lie at the limits of their varints, and their count.

    In about half of the results, a number is wrong, and may not fit into 32 or 64 bits.
    """
    wrong_share = rng.choice((0, 0.1, 0.2))

    def number(right: int) -> bytes:
        if rng.random() >= wrong_share:
            return varint(right)
        near = rng.choice((right, 0, 2**6, 2**13, 2**20, 2**31, 2**47, 2**48, 2**62, 2**63 - 2))
        return rng.choice(
            (varint(near + rng.randint(-1, 1)), varint(-near), b"\xfe" + b"\xff" * 8 + b"\x7f")
        )

    def field() -> bytes:
        size = rng.choice((-1, 0, 1, 1, 63, 64, 8191, 8192) if rng.random() < 0.999 else (2**20,))
        return number(size) + bytes(max(size, 0))

    content = b""
    count = rng.randint(1, 3)
    for index in range(count):
        header_count = rng.choice((0, 0, 0, 1, 2))
        body = b"\0" + number(rng.choice((0, 1, 64, 8192))) + number(index) + field() + field()
        body += number(header_count)
        body += b"".join(number(1) + b"h" + field() for _ in range(header_count))
        content += number(len(body)) + body
    return content, count


def require(condition: bool) -> None:
    if not condition:
        raise ValueError


class Stream(io.BytesIO):
    def take(self, size: int) -> bytes:
        data = self.read(size)
        require(len(data) == size)
        return data

    def number(self, bits: int = 32) -> int:
        total = 0
        for shift in range(0, bits, 7):
            more, digit = divmod(self.take(1)[0], 128)
            total += digit * 2**shift
            require(total < 2**bits)
            if not more:
                return -(total + 1) // 2 if total % 2 else total // 2
        raise ValueError

    def field(self) -> bytes | None:
        size = self.number()
        require(size >= -1)
        return None if size == -1 else self.take(size)


def parsed(content: bytes, count: int, *, offsets: bool) -> list[tuple[int, bool]]:
    """Return each record's timestamp, and whether its key is null. Raises ValueError."""
    stream = Stream(content)
    found = []
    for index in range(count):
        size = stream.number()
        require(size >= 0)
        start = stream.tell()
        stream.take(1)
        time_ms = TIME_MS + stream.number(70)
        require(stream.number() == index or not offsets)
        found.append((time_ms, stream.field() is None))
        stream.field()
        header_count = stream.number()
        require(header_count >= 0)
        for _ in range(header_count):
            key = stream.field()
            require(key is not None)
            key.decode()  # Its error is a ValueError.
            stream.field()
        require(stream.tell() - start == size)
    require(not stream.read())
    return found


def produce(address: str, topic: str, *batches: bytes, acks: int = -1) -> list[int]:
    """Send a Produce v7 for each batch on one new connection, and return the error codes."""
    host, port = address.split(":")
    start = struct.pack(">hhihhhiih", 0, 7, 1, -1, -1, acks, 30_000, 1, len(topic)) + topic.encode()
    error_at = 18 + len(topic)
    codes = []
    with socket.create_connection((host, int(port)), 60) as link, link.makefile("rb") as reader:
        for batch in batches:
            request = start + struct.pack(">iii", 1, 0, len(batch)) + batch
            link.sendall(len(request).to_bytes(4) + request)
            if acks:
                response = reader.read(int.from_bytes(reader.read(4)))
                codes += struct.unpack_from(">h", response, error_at)
    return codes


SMALL = records()
LARGE = records(value=sized(bytes(40_000)))
GOOD = batch_of(SMALL)

MALFORMED = {
    "too few records": batch_of(records((0, 1))),
    "too many records": batch_of(records((0, 1, 2, 3))),
    "a large batch with a byte too many": batch_of(LARGE + b"\0"),
    "value length": batch_of(records(value=varint(41) + b"v")),
    "record length": batch_of(records(headers=b"\0\0")),
    "null header key": batch_of(records(headers=b"\2\1\1")),
    "header count -1": batch_of(records(headers=b"\1")),
    "a varint of six bytes": batch_of(records(value=b"\x82\x80\x80\x80\x80\0v")),
    "gzip, too few records": gzipped(records((0, 1))),
    "gzip, header cut off": gzipped(records(headers=b"\2\2h\2v")[:-1]),
}
# Kafka answers UNKNOWN_SERVER_ERROR for these.
BADLY_COMPRESSED = {
    "gzip, all deltas 0": gzipped(records((0, 0, 0))),
    "gzip, delta outside": gzipped(records((0, 1, 6))),
    "gzip cut short": batch_of(gzip.compress(SMALL)[:-12], GZIP),
    "gzip without a trailer": batch_of(gzip.compress(SMALL)[:-8], GZIP),
    "false snappy flag": batch_of(SMALL, SNAPPY),
    "false lz4 flag": batch_of(SMALL, LZ4),
    "false zstd flag": batch_of(SMALL, ZSTD),
    "linked lz4 blocks": batch_of(lz4_frame(LARGE, block_linked=True), LZ4),
    "lz4 without an end mark": batch_of(lz4_frame(SMALL)[:-4], LZ4),
    "lz4 header checksum": batch_of(lz4_frame(SMALL)[:6] + b"!" + lz4_frame(SMALL)[7:], LZ4),
    "zstd cut short": batch_of(zstandard.compress(SMALL)[:-2], ZSTD),
    "zstd with padding": batch_of(zstandard.compress(SMALL) + bytes(9), ZSTD),
}
# Kafka accepts these, but its consumers then skip records or are stuck.
MISLEADING = {
    "all deltas 0": batch_of(records((0, 0, 0))),
    "delta outside": batch_of(records((0, 1, 6))),
    "value length -2": batch_of(records(value=varint(-2))),
    "a varint of 33 bits": batch_of(records(value=b"\x82\x80\x80\x80\x10v")),
    "a header key that is not UTF-8": batch_of(records(headers=b"\2\2\xff\1")),
    "gzip, record length": gzipped(b"\x0e" + SMALL[1:]),
}
REFUSED = MALFORMED | BADLY_COMPRESSED | MISLEADING

_stream = zstandard.ZstdCompressor().compressobj()
_sized_lz4_header = lz4_frame(LARGE, store_size=True)[:15]
ACCEPTED = {
    "plain": GOOD,
    "large": batch_of(LARGE),
    "a varint of five bytes": batch_of(records(value=b"\x82\x80\x80\x80\0v")),
    "a header key beyond ASCII": batch_of(records(headers=b"\2" + sized("größe".encode()) + b"\1")),
    "MaxTimestamp too early": batch_of(records(delta_ms=5)),
    "MaxTimestamp too late": batch_of(records(delta_ms=-5)),
    "gzip, two members": batch_of(gzip.compress(SMALL[:5]) + gzip.compress(SMALL[5:]), GZIP),
    "gzip, empty first member": batch_of(gzip.compress(b"") + gzip.compress(SMALL), GZIP),
    "gzip, empty last member": batch_of(gzip.compress(SMALL) + gzip.compress(b""), GZIP),
    "gzip with padding": batch_of(gzip.compress(SMALL) + bytes(30), GZIP),
    "snappy without framing": batch_of(snappy.compress(LARGE), SNAPPY),
    "snappy, three blocks": batch_of(xerial(SMALL[:5], b"", SMALL[5:]), SNAPPY),
    "snappy, two streams": batch_of(xerial(SMALL[:5]) + xerial(SMALL[5:]), SNAPPY),
    "snappy with padding": batch_of(xerial(SMALL) + b"\0", SNAPPY),
    "lz4, all options": batch_of(
        lz4_frame(LARGE, store_size=True, content_checksum=True, block_checksum=True), LZ4
    ),
    "lz4, large blocks": batch_of(lz4_frame(LARGE, block_size=lz4.frame.BLOCKSIZE_MAX4MB), LZ4),
    "lz4, empty last block": batch_of(lz4_frame(SMALL)[:-1] + b"\x80" + bytes(4), LZ4),
    "lz4 with padding": batch_of(lz4_frame(SMALL) + b"padding", LZ4),
    "lz4 content checksum": batch_of(lz4_frame(SMALL, content_checksum=True)[:-4] + b"1234", LZ4),
    "lz4 content size": batch_of(_sized_lz4_header + lz4_frame(SMALL)[7:], LZ4),
    "zstd as a stream": batch_of(_stream.compress(LARGE) + _stream.flush(), ZSTD),
    "zstd, two frames": batch_of(
        zstandard.compress(SMALL[:5]) + zstandard.compress(SMALL[5:]), ZSTD
    ),
}
# Kafka accepts it, and raftlog does not decompress that much.
TOO_LARGE = batch_of(zstandard.compress(records(value=sized(bytes(12_000_000)))), ZSTD)

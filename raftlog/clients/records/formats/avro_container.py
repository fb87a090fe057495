"""Reads Avro's object container file: a header with the schema, and then blocks of values."""

from __future__ import annotations

import bz2
import json
import lzma
import zlib
from collections.abc import Iterator
from typing import Any, BinaryIO, Final

from raftlog.base.errors import RaftlogError
from raftlog.base.protocol.compression import Compression, decompress_bounded

from .avro import Avro
from .avro_reader import Reader
from .values import unzigzag, varint_at

MAGIC_BYTES: Final = 4
SYNC_BYTES: Final = 16
CHECKSUM_BYTES: Final = 4
NUMBER_BYTES_MAX: Final = 10
# The limit for a block, packed or unpacked. Writers begin a new block after 64 kB by default.
BLOCK_BYTES_MAX: Final = 256 * 2**20
BLOCK_VALUES_MAX: Final = 2**28  # Some values take no bytes.
STREAMS: Final[dict[str, Any]] = {
    "deflate": lambda: zlib.decompressobj(-zlib.MAX_WBITS),
    "bzip2": bz2.BZ2Decompressor,
    "xz": lzma.LZMADecompressor,
}
CODECS: Final = ("null", "snappy", "zstandard", *STREAMS)
NAME_DEFAULT: Final = "Row"


def _with_name(schema_text: str) -> str:
    """Give a name to the record of a file from Polars, which leaves it empty."""
    try:
        schema = json.loads(schema_text)
    except ValueError:  # Avro's own parser allows comments, and explains other mistakes.
        return schema_text
    if isinstance(schema, dict) and schema.get("name") == "":
        return json.dumps(schema | {"name": NAME_DEFAULT})
    return schema_text


class Container:
    """Reads a file from its start. The methods raise ValueError and OSError."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self._take(MAGIC_BYTES)
        metadata = self._metadata()
        self._sync = self._take(SYNC_BYTES)
        self._codec = metadata.get(b"avro.codec", b"null").decode()
        if self._codec not in CODECS:
            raise ValueError(f"its compression {self._codec!r} is not one of {', '.join(CODECS)}")
        if b"avro.schema" not in metadata:
            raise ValueError("it has no schema")
        self.schema_text = _with_name(metadata[b"avro.schema"].decode())
        self.schema = Avro(self.schema_text, {})

    def values(self) -> Iterator[Any]:
        """Yield the values as `Reader` returns them."""
        while start := self._file.read(1):
            count = self._number(start)
            data = self._take(self._number())
            if self._take(SYNC_BYTES) != self._sync or not 0 <= count <= BLOCK_VALUES_MAX:
                raise ValueError(f"the block that ends at byte {self._file.tell():,} is damaged")
            yield from Reader(self.schema.types, self._unpacked(data)).all_of(
                self.schema.root, count
            )

    def _metadata(self) -> dict[bytes, bytes]:
        found = {}
        while count := self._number():
            if count < 0:  # The size of the entries follows.
                self._number()
            for _ in range(abs(count)):
                name = self._take(self._number())
                found[name] = self._take(self._number())
        return found

    def _unpacked(self, data: bytes) -> bytes:
        try:
            if self._codec in STREAMS:
                stream = STREAMS[self._codec]()
                content: bytes = stream.decompress(data, BLOCK_BYTES_MAX)
                if not stream.eof:
                    raise ValueError(
                        f"a block is cut off, or has more than {BLOCK_BYTES_MAX:,} bytes"
                    )
                return content
            if self._codec == "zstandard":
                return bytes(
                    decompress_bounded(data, Compression.ZSTD, size_bytes_max=BLOCK_BYTES_MAX)
                )
            if self._codec == "snappy":
                content = bytes(
                    decompress_bounded(
                        data[:-CHECKSUM_BYTES], Compression.SNAPPY, size_bytes_max=BLOCK_BYTES_MAX
                    )
                )
                if zlib.crc32(content) != int.from_bytes(data[-CHECKSUM_BYTES:]):
                    raise ValueError("a block has a wrong checksum")
                return content
        except (zlib.error, lzma.LZMAError, RaftlogError) as error:
            raise ValueError(f"a block can't be unpacked: {error}") from None
        return data

    def _number(self, start: bytes = b"") -> int:
        digits = start or self._take(1)
        while digits[-1] >= 0x80 and len(digits) < NUMBER_BYTES_MAX:
            digits += self._take(1)
        number, _ = varint_at(digits, 0)
        return unzigzag(number)

    def _take(self, size_bytes: int) -> bytes:
        if not 0 <= size_bytes <= BLOCK_BYTES_MAX:
            raise ValueError(
                f"it is damaged before byte {self._file.tell():,}, "
                f"or a block has more than {BLOCK_BYTES_MAX:,} bytes"
            )
        data = self._file.read(size_bytes)
        if len(data) < size_bytes:
            raise ValueError("it is cut off")
        return data

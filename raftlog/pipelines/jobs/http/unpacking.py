"""PURE: decompresses a body, and converts its text to UTF-8."""

from __future__ import annotations

import codecs
import io
import json
import re
import zlib
from collections.abc import Callable, Iterator
from typing import Final

from .options import BODY_BYTES_MAX
from .refusals import Refusal, bad_body, too_large
from .request import STEP_BYTES, Request, Steps

# Counts additional bytes of a request against the limit of memory. It may raise Refusal.
type Reserve = Callable[[int], None]

PACKED_STEP_BYTES: Final = 16 * 1024
GZIP_WINDOW: Final = 16 + zlib.MAX_WBITS
CHARSET: Final = re.compile(r""";\s*charset\s*=\s*["']?([\w-]+)""")
UTF_8_NAMES: Final = ("utf-8", "utf8", "us-ascii", "ascii")
# Python also has codecs that are slow or not for text, so a sender can't choose freely.
OTHER_CHARSETS: Final = re.compile(
    r"utf-(16|32)([lb]e)?|iso-?8859-([1-9]|1[013-6])|latin-?1|(windows-|cp)125[0-8]"
    r"|koi8-[ru]|shift[_-]jis|euc-(jp|kr)|gb(k|2312|18030)|big5"
)
# The mark of UTF-32-LE begins with that of UTF-16-LE.
BYTE_ORDER_MARKS: Final = (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE, codecs.BOM_UTF32_BE)
WIDE_JSON: Final = re.compile(rb"\0{0,3}[\[{\s]\0")  # UTF-16 or UTF-32 without a byte order mark.


class NotUtf8(UnicodeError):
    def __init__(self, line_number: int) -> None:
        self.line_number = line_number


def unlimited(size_bytes: int) -> None:
    """Reserve nothing."""


def unpacked(request: Request, body: bytes, reserve: Reserve) -> Steps[bytes]:
    """Return the body without its Content-Encoding. Raises Refusal."""
    encoding = request.headers.get("content-encoding", "").strip().lower()
    # Some senders put their charset into this header.
    if encoding in ("", "identity", "none", *UTF_8_NAMES):
        return body
    if encoding in ("gzip", "x-gzip"):
        window = GZIP_WINDOW
    elif encoding in ("deflate", "zlib"):  # OpenTelemetry's collector can send either name.
        # HTTP asks for zlib's header, but .NET's DeflateStream and others write none.
        header = int.from_bytes(body[:2])
        has_header = header & 0x0F00 == 0x0800 and header % 31 == 0  # RFC 1950, section 2.2.
        window = zlib.MAX_WBITS if has_header else -zlib.MAX_WBITS
    else:
        raise Refusal(
            415, "body", "this Content-Encoding is not supported; use gzip, deflate or none"
        )
    try:
        return (yield from _joined(_inflated(body, window), reserve))
    except zlib.error, EOFError:
        raise bad_body(
            f"the body is not complete and valid {encoding}; "
            "if it is not compressed, leave out Content-Encoding"
        ) from None


def _inflated(body: bytes, window: int) -> Iterator[bytes]:
    """Yield the content of all members, in pieces of at most STEP_BYTES."""
    source = io.BytesIO(body)
    packed = b""
    while packed := packed or source.read(PACKED_STEP_BYTES):
        member = zlib.decompressobj(window)
        while not member.eof:
            packed = packed or source.read(PACKED_STEP_BYTES)
            piece = member.decompress(packed, STEP_BYTES)
            if not (packed or piece or member.eof):
                raise EOFError
            packed = member.unused_data if member.eof else member.unconsumed_tail
            yield piece


def in_utf_8(
    request: Request, body: bytes, reserve: Reserve, *, errors: str = "strict"
) -> Steps[bytes]:
    """Convert a body that has another charset or a byte order mark. Raises UnicodeError."""
    if body.startswith(codecs.BOM_UTF8):
        reserve(len(body))
        return body.removeprefix(codecs.BOM_UTF8)
    charset = named_charset(request)
    if (
        body.startswith(BYTE_ORDER_MARKS)
        or WIDE_JSON.match(body)
        or charset in ("utf-16", "utf-32")
    ):
        charset = json.detect_encoding(body)
    elif charset == "utf-8":
        return body
    pieces = (text.encode() for text in _decoded(body, charset, errors))
    return (yield from _joined(pieces, reserve))


def named_charset(request: Request) -> str:
    """Return the charset of Content-Type. A missing or unknown one counts as UTF-8."""
    named = CHARSET.search(request.headers.get("content-type", "").lower())
    return named[1] if named and OTHER_CHARSETS.fullmatch(named[1]) else "utf-8"


def check_utf_8(text: bytes) -> Steps[None]:
    """Raises NotUtf8."""
    end = STEP_BYTES
    try:
        if len(text) <= STEP_BYTES:
            text.decode()
            return
        for _ in _decoded(text, "utf-8"):
            end += STEP_BYTES
            yield
    except UnicodeDecodeError as error:  # It has only the bytes of the last step.
        position = min(end, len(text)) - len(error.object) + error.start
        raise NotUtf8(text.count(b"\n", 0, position) + 1) from None


def _decoded(body: bytes, charset: str, errors: str = "strict") -> Iterator[str]:
    decoder = codecs.getincrementaldecoder(charset)(errors)
    for start in range(0, len(body), STEP_BYTES):
        end = start + STEP_BYTES
        yield decoder.decode(body[start:end], final=end >= len(body))


def _joined(pieces: Iterator[bytes], reserve: Reserve) -> Steps[bytes]:
    content = io.BytesIO()  # Unlike a join, it needs no second copy at the end.
    for index, piece in enumerate(pieces):
        if content.tell() + len(piece) > BODY_BYTES_MAX:
            raise too_large(
                f"the unpacked body has more than {BODY_BYTES_MAX >> 20} MiB; send smaller batches"
            )
        reserve(len(piece))
        content.write(piece)
        if index:
            yield
    return content.getvalue()

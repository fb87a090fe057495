"""PURE: walks through JSON of any size in short steps, and returns the bytes of its values.

A parser holds the GIL until it is done, so it only ever gets a window of the text. The cursor
enters a value that does not fit into the window, and gives the parser its members.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Iterator
from itertools import count
from typing import Final, NoReturn

from .refusals import LargeRecord, bad_body, too_large
from .request import Steps

DEPTH_MAX: Final = 100
WINDOW_BYTES: Final = 16 * 1024
BLANKS_MAX: Final = 2**20
INTEGER_BYTES_MAX: Final = 4300  # Python refuses to convert longer integers.
VALUE_WORK: Final = 50  # Visiting a value takes as long as parsing this many bytes.
BLANKS: Final = re.compile(rb"[ \t\r\n]*")
CHARACTERS: Final = re.compile(rb'(?:[^"\\\x00-\x1f]+|\\["\\/bfnrt]|\\u[0-9a-fA-F]{4})*')
# Long arrays of numbers are common, and visiting each number takes 3 µs.
NUMBERS: Final = re.compile(rb"(?:[ \t\r\n]*-?(?:0|[1-9]\d*)(?:\.\d+)?(?:[eE][+-]?\d+)?,)*")
CLOSING: Final = {b"[": b"]", b"{": b"}"}
# It accepts NaN and Infinity, which many programs write. `len` avoids converting long numbers.
PARSER: Final = json.JSONDecoder(parse_int=len, parse_float=len)


def _refuse_constant(_text: str) -> NoReturn:
    raise bad_body("the body has NaN or Infinity, which JSON does not allow; send null or a string")


def _check_integer(text: str) -> None:
    if len(text) > INTEGER_BYTES_MAX:
        raise bad_body(
            f"an integer has more than {INTEGER_BYTES_MAX:,} characters; send it as a string"
        )


# It refuses the numbers that would make a record a bad one for a query.
STRICT_PARSER: Final = json.JSONDecoder(
    parse_int=_check_integer, parse_float=len, parse_constant=_refuse_constant
)


class NotJson(ValueError):
    # In a series of documents: how many are whole, and where the broken one begins.
    whole_count = 0
    document_start = 0

    def __init__(self, position: int) -> None:
        super().__init__(f"not valid JSON at byte {position + 1:,}")


class JsonCursor:
    """A position in a text. Methods raise NotJson, and Refusal at a limit. UTF-8 is not checked."""

    def __init__(
        self, text: bytes, record_bytes_max: float = math.inf, *, is_strict: bool = False
    ) -> None:
        self.position = 0
        self._parser = STRICT_PARSER if is_strict else PARSER
        self._record_bytes_max = record_bytes_max
        self._record_count = 0
        self._record_end_max = math.inf
        self._text = text
        self._depth = 0
        self._window = ""
        self._window_start = 0
        self._work = 0  # Since the last pause, in bytes.

    def peek(self) -> bytes:
        """Skip blanks, and return the next byte. It is empty at the end."""
        first = self._text[self.position : self.position + 1]
        if not first.isspace():
            return first
        if self._advance(BLANKS, BLANKS_MAX) == BLANKS_MAX:
            raise too_large("the body has a MiB of blanks in a row; leave them out")
        return self._text[self.position : self.position + 1]

    def take(self, sign: bytes) -> bool:
        """Move past `sign` if it is next."""
        self.peek()
        is_next = self._text.startswith(sign, self.position)
        if is_next:
            self.position += len(sign)
        return is_next

    def expect_end(self) -> None:
        if self.peek():
            raise NotJson(self.position)

    def value(self) -> Steps[bytes]:
        """Move past the next value, and return its bytes."""
        self.peek()
        start = self.position
        yield from self.skip()
        return self._text[start : self.position]

    def record(self) -> Steps[bytes]:
        """Like `value`, but raise LargeRecord soon after the value exceeds a record's limit."""
        self.peek()
        self._record_count += 1
        self._record_end_max = self.position + self._record_bytes_max
        value = yield from self.value()
        self._record_end_max = math.inf
        return value

    def skip(self) -> Steps[None]:
        """Move past the next value."""
        first = self.peek()
        yield from self.pause_if_due()
        if self._skip_in_window():
            return
        if first in CLOSING:
            for _ in self.members():
                if first == b"[":
                    self._advance(NUMBERS, WINDOW_BYTES // 4)
                yield from self.skip()
            return
        self._expect(b'"')  # Only a long string is left. Anything else is invalid.
        while self._advance(CHARACTERS, WINDOW_BYTES):
            yield from self.pause_if_due()
        self._end_string()

    def members(self) -> Iterator[str]:
        """Yield each name or index of an object or array. The caller must move past each value."""
        closing = CLOSING[self.peek()]
        self.position += 1
        self._depth += 1
        if self._depth > DEPTH_MAX:
            raise bad_body(
                f"the JSON is nested more than {DEPTH_MAX} levels deep; "
                "flatten it. Without --objects, ?split=none stores the body as it is"
            )
        for index in count():
            if self.take(closing):
                break
            if index:
                self._expect(b",")
            yield self._name() if closing == b"}" else str(index)
        self._depth -= 1

    def pause_if_due(self) -> Steps[None]:
        self._work += VALUE_WORK
        if self._work >= WINDOW_BYTES:
            if self.position > self._record_end_max:
                raise LargeRecord(self._record_count)
            self._work = 0
            yield

    def _skip_in_window(self) -> bool:
        """Let the parser skip a value. False if it is invalid, or may be too long or too deep."""
        start = self.position - self._window_start
        if start >= WINDOW_BYTES // 2 or not self._window:
            # In Latin-1, the index of a character is that of its byte.
            window = self._text[self.position : self.position + WINDOW_BYTES]
            self._window = window.decode("latin-1")
            self._window_start = self.position
            start = 0
        try:
            _, end = self._parser.raw_decode(self._window, start)
        except ValueError, RecursionError:
            self._work += len(self._window) - start
            return False
        self._work += end - start
        brackets = self._window.count("[", start, end) + self._window.count("{", start, end)
        if self._depth + brackets > DEPTH_MAX:
            return False
        self.position += end - start
        return True

    def _name(self) -> str:
        self._expect(b'"')
        start = self.position - 1
        self._advance(CHARACTERS, WINDOW_BYTES)
        self._end_string()
        name: str = PARSER.raw_decode(self._text[start : self.position].decode(errors="replace"))[0]
        self._expect(b":")
        return name

    def _end_string(self) -> None:
        if not self._text.startswith(b'"', self.position):
            raise NotJson(self.position)
        self.position += 1

    def _expect(self, sign: bytes) -> None:
        if not self.take(sign):
            raise NotJson(self.position)

    def _advance(self, pattern: re.Pattern[bytes], size_bytes_max: int) -> int:
        found = pattern.match(self._text, self.position, self.position + size_bytes_max)
        assert found is not None
        size_bytes = found.end() - self.position
        self.position += size_bytes
        self._work += size_bytes
        return size_bytes

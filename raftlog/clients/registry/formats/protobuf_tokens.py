"""PURE. The tokenizer for .proto files."""

from __future__ import annotations

import re
from itertools import islice
from typing import Final

from raftlog.clients.registry.formats.limits import DEFINITIONS_MAX, PARTS_MAX, TooLarge, quoted

TOKEN: Final = re.compile(
    r"""
    (?: [\s\ufeff]++ | //[^\n]*+ | /\*.*?\*/ )*+  # Whitespace and comments are skipped.
    (
        \.?[A-Za-z_]\w*+(?:\.[A-Za-z_]\w*+)*+       # A name.
        | \.?\d(?:[eE][+-]|[\w.])*+                 # A number.
        | "(?:[^"\\\n]++|\\.)*+"?                   # A string, which may lack its end.
        | '(?:[^'\\\n]++|\\.)*+'?
        | /\*.*                                     # A comment that lacks its end.
        | .
        | \Z
    )
    """,
    re.VERBOSE | re.DOTALL | re.ASCII,
)
WORD: Final = re.compile(r"[A-Za-z_]\w*", re.ASCII)
NAME: Final = re.compile(r"\.?[A-Za-z_]\w*+(?:\.[A-Za-z_]\w*+)*+", re.ASCII)
INTEGER: Final = re.compile(r"(0[xX][0-9a-fA-F]{1,32})|(0[0-7]{0,32})|[1-9][0-9]{0,31}")
NUMBER: Final = re.compile(
    r"0[xX][0-9a-fA-F]++|(?:[0-9]++\.?[0-9]*+|\.[0-9]++)(?:[eE][+-]?[0-9]++)?[fF]?"
)
STRING: Final = re.compile(r""""(?:[^"\\]++|\\.)*+"|'(?:[^'\\]++|\\.)*+'""")
ESCAPE: Final = re.compile(
    rb"\\(?:([0-7]{1,3})|[xX]([0-9a-fA-F]{1,2})"
    rb"|(u[0-9a-fA-F]{4}(?:\\u[0-9a-fA-F]{4}|(?!))*+|U[0-9a-fA-F]{8})|(.))"
)
ESCAPED: Final = dict(zip(b"abfnrtv\\?'\"", b"\a\b\f\n\r\t\v\\?'\"", strict=True))
QUOTES: Final = ('"', "'")
END: Final = ""


def check_definitions(text: str, file_name: str) -> None:
    """Raise TooLarge if a file has too many messages and enums.

    This is much faster than parsing it.
    """
    if text.count("{") > DEFINITIONS_MAX:
        tokens = [found[1] for found in islice(TOKEN.finditer(text), PARTS_MAX)]
        # A definition is the keyword, a name and a brace.
        count = sum(
            word in ("message", "enum") and sign == "{"
            for word, sign in zip(tokens, tokens[2:], strict=False)
        )
        if count > DEFINITIONS_MAX:
            raise TooLarge(f"{file_name} has more than {DEFINITIONS_MAX:,} messages and enums")


class Tokens:
    """The tokens of one file, from left to right.

    `next` is the first token that is not taken yet. The methods raise ValueError.
    """

    def __init__(self, text: str, file_name: str) -> None:
        self._text = text
        self._file_name = file_name
        self._all = [found[1] for found in islice(TOKEN.finditer(text), PARTS_MAX + 1)]
        self._parts = 0
        self.count(len(self._all))
        self._all += [END] * 3  # This lets `peek` look beyond the last token.
        self._index = 0
        self.next: str = self._all[0]

    def count(self, parts: int) -> None:
        """Add to the size of the file. Raises TooLarge."""
        self._parts += parts
        if self._parts > PARTS_MAX:
            raise TooLarge(f"{self._file_name} has more than {PARTS_MAX:,} words and signs")

    def error(self, problem: str) -> ValueError:
        """Return an error that names the line and the column of the next token."""
        start = next(
            (found.start(1) for found in islice(TOKEN.finditer(self._text), self._index, None)),
            len(self._text),
        )
        line = self._text.count("\n", 0, start) + 1
        column = start - self._text.rfind("\n", 0, start)
        return ValueError(f"{self._file_name}:{line}:{column}: {problem}")

    def expected(self, what: str) -> ValueError:
        return self.error(f"expected {what}, found {quoted(self.next) if self.next else 'the end'}")

    def peek(self, distance: int) -> str:
        return self._all[self._index + distance]

    def take(self) -> str:
        token = self.next
        if not token:
            raise self.error("the text ends too early")
        self._index += 1
        self.next = self._all[self._index]
        return token

    def skip(self, token: str) -> bool:
        """Take the next token if it is this one."""
        return self.next == token and bool(self.take())

    def expect(self, token: str) -> None:
        if self.next != token:
            raise self.expected(repr(token))
        self.take()

    def word(self) -> str:
        if not WORD.fullmatch(self.next):
            raise self.expected("a name")
        return self.take()

    def name(self) -> str:
        """Take a name that may have dots."""
        parts = [self.take()] if NAME.fullmatch(self.next) else []
        while self.next == "." or (self.next.startswith(".") and NAME.fullmatch(self.next)):
            parts.append(self.take())
            if parts[-1] == "." and NAME.fullmatch(self.next):
                parts.append(self.take())
        name = "".join(parts)
        if not NAME.fullmatch(name):
            raise self.expected("a name")
        return name

    def integer(self, lowest: int, highest: int) -> int:
        """Take a decimal, hexadecimal or octal integer from `lowest` to `highest`, inclusive."""
        sign = -1 if self.skip("-") else 1
        found = INTEGER.fullmatch(self.next)
        if found is not None:
            hexadecimal, octal = found.groups()
            base = 10
            if hexadecimal:
                base = 16
            elif octal:
                base = 8
            value = sign * int(self.next, base)
            if lowest <= value <= highest:
                self.take()
                return value
        raise self.expected(f"a whole number from {lowest} to {highest}")

    def is_at_string(self) -> bool:
        return self.next.startswith(QUOTES)

    def data(self) -> bytes:
        """Take a string, and return its bytes. Adjacent strings are concatenated."""
        parts: list[bytes] = []
        while self.is_at_string() or not parts:
            if not STRING.fullmatch(self.next):
                raise self.expected("a string")
            try:
                parts.append(ESCAPE.sub(_unescaped, self.next[1:-1].encode()))
            except KeyError, ValueError:
                raise self.error("the string has a wrong escape") from None
            self.take()
        return b"".join(parts)

    def string(self) -> str:
        try:
            return self.data().decode()
        except UnicodeDecodeError:
            raise self.error("the string before is not UTF-8") from None

    def scalar(self) -> str:
        """Take a number or a name, with its sign, as it is written."""
        sign = "-" if self.skip("-") else ""
        if not NUMBER.fullmatch(self.next) and not NAME.fullmatch(self.next):
            raise self.expected("a value")
        return sign + self.take()


def _unescaped(found: re.Match[bytes]) -> bytes:
    octal, hexadecimal, unicode, other = found.groups()
    if unicode:
        # The round trip through UTF-16 joins surrogate pairs.
        text = found[0].decode("unicode_escape")
        return text.encode("utf-16", "surrogatepass").decode("utf-16").encode()
    if octal:
        return bytes([int(octal, 8) & 0xFF])
    if hexadecimal:
        return bytes([int(hexadecimal, 16)])
    return bytes([ESCAPED[ord(other)]])

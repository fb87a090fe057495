"""Regular expressions in the syntax of RE2, for installations without google-re2.

That package has no wheels for Alpine.

An expression is translated for Rust's `regex`, which also matches in linear time, and comes with
pydantic-core for every system. The tests compare the two engines.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Final

from pydantic_core import SchemaError, SchemaValidator

# About the number of states of an expression. It limits the memory and the time for compiling.
SIZE_MAX: Final = 15_000
PROPERTY_SIZE: Final = 700  # A class such as \p{L} counts as this much.
# To ignore case, Rust visits each character of each range. This many take 10 ms.
FOLDED_MAX: Final = 2_500_000
REPEATS_MAX: Final = 1000
DEPTH_MAX: Final = 40  # Rust's parser allows 250 levels, and a group takes up to five.
CODE_MAX: Final = 0x10FFFF

# Rust's own classes are not limited to ASCII.
CLASSES: Final = {"d": "0-9", "s": r"\t\n\f\r ", "w": "0-9A-Za-z_"}
CONTROLS: Final = {"a": 7, "t": 9, "n": 10, "v": 11, "f": 12, "r": 13}
SPECIALS: Final = {
    "^": "^",
    "$": "$",
    ".": ".",
    r"\A": r"\A",
    r"\z": r"\z",
    r"\b": r"(?-u:\b)",
    r"\B": r"(?-u:\B)",
    r"\C": "(?s:.)",
}
POSIX_NAMES: Final = (
    "alnum|alpha|ascii|blank|cntrl|digit|graph|lower|print|punct|space|upper|word|xdigit"
)

SPECIAL: Final = re.compile(r"[$^.]|\\[AzbBC]")
REPEAT: Final = re.compile(r"(?:[*+?]|\{(0|[1-9][0-9]{0,8})(?:,(0|[1-9][0-9]{0,8})?)?\})\??")
GROUP: Final = re.compile(r"\((?:\?P?<\w+>|\?([imsU]*)(?:-([imsU]+))?([:)])|(?!\?))")
QUOTATION: Final = re.compile(r"\\Q(.*?)(?:\\E|\Z)", re.DOTALL)
CLASS: Final = re.compile(r"\\(?:([dsw])|([DSW])|([pP])(?:\{(\^?)([A-Za-z_]+)\}|([A-Z])))")
POSIX: Final = re.compile(rf"\[:\^?(?:{POSIX_NAMES}):\]|(\[:.*?:\])", re.DOTALL)
RANGE: Final = re.compile(r"-(?=[^\]])")
ESCAPE: Final = re.compile(
    r"\\(?:(0[0-7]{0,2}|[1-7][0-7]{1,2})|x\{([0-9a-fA-F]+)\}|x([0-9a-fA-F]{2})"
    r"|([afnrtv])|([\0-/:-@\[-`{-\x7f]))"
)


def compile_portable(source: str) -> Callable[[str], bool]:
    """Return a function that is true for the strings that match the expression as a whole.

    Raises ValueError with the reason.
    """
    text = _Translator(source).translate()
    try:
        validator = SchemaValidator(
            {
                "type": "str",
                "pattern": rf"\A{text}\z",
                "regex_engine": "rust-regex",
            }
        )
    except SchemaError as error:
        raise ValueError(
            "unknown Unicode class" if "Unicode" in str(error) else "expression too large"
        ) from None
    return validator.isinstance_python


class _Translator:
    """Translates an expression from RE2's syntax to Rust's.

    It writes each character as its code point, with the flags that apply to it. The error messages
    are those of RE2/J, which Kafka uses.
    """

    def __init__(self, source: str) -> None:
        self._source = source
        self._at = 0
        self._span = 0  # The number of characters in the classes of the current atom.
        self._folded = 0  # The same for all atoms that ignore case.

    def translate(self) -> str:
        text, size = self._group(frozenset(), 0)
        if self._at < len(self._source):
            raise ValueError("unexpected )")
        if size > SIZE_MAX or self._folded > FOLDED_MAX:
            raise ValueError("expression too large")
        return text

    def _take(self, expression: re.Pattern[str]) -> re.Match[str] | None:
        if found := expression.match(self._source, self._at):
            self._at = found.end()
        return found

    def _skip(self, text: str) -> bool:
        is_there = self._source.startswith(text, self._at)
        self._at += len(text) * is_there
        return is_there

    def _group(self, flags: frozenset[str], depth: int) -> tuple[str, int]:
        """Translate up to the next `)` of this level. Return the result and its size."""
        if depth > DEPTH_MAX:
            raise ValueError("expression nests too deeply")
        choices: list[list[tuple[str, int]]] = [[]]
        while self._at < len(self._source) and self._source[self._at] != ")":
            parts = choices[-1]
            if self._skip("|"):
                choices.append([])
            elif found := self._take(REPEAT):
                if not parts:
                    raise ValueError("missing argument to repetition operator")
                parts[-1] = self._repeated(*parts[-1], found)
            elif found := self._take(QUOTATION):
                (literal,) = found.groups()
                parts += [_atom(_written(ord(character)), flags) for character in literal]
            elif found := self._take(GROUP):
                added, removed, terminator = found.groups(default="")
                inner = flags.union(added).difference(removed)
                if terminator == ")":  # `(?i)` opens no group, but sets flags in this one.
                    flags = inner
                    continue
                parts.append(self._group(inner, depth + 1))
                if not self._skip(")"):
                    raise ValueError("missing closing )")
            elif self._skip("("):
                raise ValueError("invalid or unsupported Perl syntax")
            elif found := self._take(SPECIAL):
                parts.append(_atom(SPECIALS[found[0]], flags))
            else:
                self._span = 0
                if self._skip("["):
                    atom = self._brackets()
                else:
                    atom = self._class() or _written(self._character())
                parts.append(_atom(atom, flags))
                self._folded += self._span * ("i" in flags)
        text = "|".join("".join(text for text, _ in parts) for parts in choices)
        return f"(?:{text})", len(choices) + sum(size for parts in choices for _, size in parts)

    def _repeated(self, text: str, size: int, repeat: re.Match[str]) -> tuple[str, int]:
        lower, upper = repeat.groups()
        fewest = int(lower or 0)
        most = int(upper or lower or 0)
        if not fewest <= most <= REPEATS_MAX:
            raise ValueError("invalid repeat count")
        if self._take(REPEAT):
            raise ValueError("invalid nested repetition operator")
        return f"(?:{text}{repeat[0]})", size * most if most else size + 2

    def _brackets(self) -> str:
        negation = "^" * self._skip("^")
        members = ""
        while not (members and self._skip("]")):
            if self._at == len(self._source):
                raise ValueError("missing closing ]")
            if found := self._take(POSIX):
                (unknown_class,) = found.groups()
                if unknown_class:
                    raise ValueError("invalid character class range")
                members += found[0]
                self._span += CODE_MAX * ("^" in found[0])
            elif named := self._class():
                members += named
                self._span += CODE_MAX * ("^" in named)
            else:
                first = self._character()
                last = self._character() if self._take(RANGE) else first
                if last < first:
                    raise ValueError("invalid character class range")
                members += _range(first, last)
                self._span += last - first
        return f"[{negation}{members}]"

    def _class(self) -> str | None:
        if (found := self._take(CLASS)) is None:
            return None
        perl, negated_perl, letter, caret, long_name, short_name = found.groups()
        if letter:
            self._span += CODE_MAX  # The size of a Unicode class is not known here.
            if caret:  # `\p{^L}` means `\P{L}`.
                letter = letter.swapcase()
            return f"\\{letter}{{{long_name or short_name}}}"
        return f"[{CLASSES[perl]}]" if perl else f"[^{CLASSES[negated_perl.lower()]}]"

    def _character(self) -> int:
        if self._source[self._at] != "\\":
            self._at += 1
            return ord(self._source[self._at - 1])
        if found := self._take(ESCAPE):
            octal, long, short, control, sign = found.groups()
            if octal:
                code = int(octal, 8)
            elif control:
                code = CONTROLS[control]
            elif sign:
                code = ord(sign)
            else:
                code = int(long or short, 16)
            if code <= CODE_MAX:
                return code
        raise ValueError("invalid escape sequence")


def _atom(text: str, flags: frozenset[str]) -> tuple[str, int]:
    is_wide = text == "." or "^" in text  # UTF-8 takes several states for such a class.
    size = 1 + 8 * is_wide + text.count("-") + PROPERTY_SIZE * text.lower().count("\\p")
    return f"(?{''.join(sorted(flags))}:{text})" if flags else text, size


def _written(code: int) -> str:
    # Rust has no surrogates, so they match nothing.
    return "[a&&b]" if 0xD800 <= code <= 0xDFFF else f"\\x{{{code:x}}}"


def _range(first: int, last: int) -> str:
    """Return a range of characters, with both ends moved out of the surrogates."""
    start = 0xE000 if 0xD800 <= first <= 0xDFFF else first
    end = 0xD7FF if 0xD800 <= last <= 0xDFFF else last
    return _written(first) if first == last or end < start else f"{_written(start)}-{_written(end)}"

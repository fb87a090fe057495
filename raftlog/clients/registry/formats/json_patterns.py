"""PURE. Matches the regular expressions of JSON Schema (ECMA 262) without exponential time.

Python's `re` has another syntax, and its backtracking can take exponential time. So a pattern is
parsed here and translated for RE2. A pattern that RE2 can't run, such as one with a lookahead, is
matched here by tracking sets of positions. A few features, such as backreferences, are accepted
but not checked. The syntax extensions of Java and Python are accepted.
"""

from __future__ import annotations

import math
import re
from functools import cached_property, lru_cache
from typing import Any, Final, NamedTuple

import re2

from raftlog.clients.registry.formats.limits import (
    PATTERN_DEPTH_MAX,
    PATTERN_LENGTH_MAX,
    Work,
    quoted,
)

EVERYTHING: Final = r"\x{0}-\x{10ffff}"
# Character classes as they are written inside brackets. ECMA 262 has more space characters than
# RE2.
CLASSES: Final = {
    **{name: f"\\{name}" for name in "dDwW"},
    "s": r"\t-\r\x{feff}\p{Z}",
    "S": (
        r"\x{0}-\x{8}\x{e}-\x{1f}!-\x{9f}\x{a1}-\x{167f}\x{1681}-\x{1fff}\x{200b}-\x{2027}"
        r"\x{202a}-\x{202e}\x{2030}-\x{205e}\x{2060}-\x{2fff}\x{3001}-\x{fefe}\x{ff00}-\x{10ffff}"
    ),
}
PROPERTIES: Final = {  # RE2's names for the long names of Unicode properties, and for Java's.
    "Letter": "L",
    "Alphabetic": "L",
    "Uppercase_Letter": "Lu",
    "Lowercase_Letter": "Ll",
    "Number": "N",
    "Decimal_Number": "Nd",
    "digit": "Nd",
    "Mark": "M",
    "Punctuation": "P",
    "Symbol": "S",
    "Separator": "Z",
    "Space_Separator": "Zs",
    "Control": "Cc",
    "Currency_Symbol": "Sc",
}
POSIX: Final = (
    "Alnum",
    "Alpha",
    "ASCII",
    "Blank",
    "Cntrl",
    "Digit",
    "Graph",
    "Lower",
    "Print",
    "Punct",
    "Space",
    "Upper",
    "XDigit",
)
CONTROLS: Final = {"t": 9, "n": 10, "v": 11, "f": 12, "r": 13, "b": 8}
ANCHORS: Final = {
    "^": "^",
    "$": "$",
    r"\A": "^",
    r"\z": "$",
    r"\Z": "$",
    r"\b": r"\b",
    r"\B": r"\B",
}
ANCHOR: Final = re.compile(r"[$^]|\\[AzZbB]")
REPEAT: Final = re.compile(r"(?:([*+?])|\{([0-9]{1,10})(,([0-9]{0,10}))?\})[?+]?")
GROUP: Final = re.compile(
    r"\((?:\?(?:(?P<look><?[=!])|P?<[^>]{1,200}>|>|(?P<flags>[a-zA-Z-]{0,20})(?P<end>[:)])))?"
)
# A backreference, or a comment group.
BACKREFERENCE: Final = re.compile(r"\\[1-9]|\\k<[^>]{1,200}>|\(\?P=\w{1,200}\)|\(\?#[^)]*+\)")
CONDITION: Final = re.compile(r"\(\?(?=\()")
HEXADECIMAL: Final = re.compile(
    r"[ux]\{([0-9a-fA-F]{1,6})\}|u([0-9a-fA-F]{4})|x([0-9a-fA-F]{2})|U([0-9a-fA-F]{8})"
)
SURROGATE_PAIR: Final = re.compile(r"u([dD][89abAB][0-9a-fA-F]{2})\\u([dD][c-fC-F][0-9a-fA-F]{2})")
PROPERTY: Final = re.compile(r"([pP])(?:\{(?:\w{1,30}=|Is)?(\w{1,50})\}|([A-Z]))")
OCTAL: Final = re.compile(r"[0-7]{1,3}")
CONTROL: Final = re.compile(r"c[A-Za-z]")
WORD: Final = re.compile(r"\w", re.ASCII)
MEMORY_BYTES_MAX: Final = 2**20  # RE2 may use this much for one pattern.
REPEATS_MAX: Final = 1000  # RE2 accepts no higher count.
COMPILED_MAX: Final = 64
# A parsed pattern takes about 150 bytes per character, so only a few longer ones are cached.
SHORT_LENGTH_MAX: Final = 500
# The limit of RE2 instructions; each character of the pattern adds two. With large repeated
# classes, compiling would be slower than matching here.
PROGRAM_SIZE_MAX: Final = 10_000
PROPERTY_SIZE: Final = 1200  # The size that a class such as \p{L} counts as.
FAILURE_STEPS: Final = 500  # The cost of a pattern that RE2 fails to compile.


class _Node(NamedTuple):
    """A node in the syntax tree of a pattern.

    `kind` is `character`, `anchor`, `sequence`, `choice`, `repeat`, or a lookaround: `=`, `!`, `<=`
    or `<!`. Only characters and anchors have a `text`. `size` estimates the number of instructions
    in RE2, and is infinite if RE2 can't run the node.
    """

    kind: str
    text: str = ""
    size: float = 1
    parts: tuple[_Node, ...] = ()
    fewest: int = 0
    most: int | None = None


class Pattern:
    """A parsed pattern. `is_known` is False if it uses a feature that can't be checked."""

    def __init__(self, source: str) -> None:
        """Raises ValueError."""
        self._source = source
        self._at = 0
        self._ignores_case = self._dot_is_all = False
        self.is_known = True
        if len(source) > PATTERN_LENGTH_MAX:
            raise self._error(f"it has more than {PATTERN_LENGTH_MAX:,} characters")
        self.root = self._choice(0)
        if self._at < len(source):
            raise self._error("a `)` has no `(`")

    @cached_property
    def text(self) -> str | None:
        """The pattern in RE2's syntax, or None if `Matcher` must match it without RE2."""
        if self.root.size > PROGRAM_SIZE_MAX + 2 * len(self._source):
            return None
        return _translated(self.root)

    def _error(self, problem: str) -> ValueError:
        return ValueError(f"{quoted(self._source)} is no regular expression: {problem}")

    def _take(self, expression: re.Pattern[str]) -> re.Match[str] | None:
        found = expression.match(self._source, self._at)
        if found is not None:
            self._at = found.end()
        return found

    def _skip(self, text: str) -> bool:
        found = self._source.startswith(text, self._at)
        self._at += len(text) * found
        return found

    def _choice(self, depth: int) -> _Node:
        if depth > PATTERN_DEPTH_MAX:
            raise self._error(f"it has more than {PATTERN_DEPTH_MAX} groups within each other")
        choices: list[list[_Node]] = [[]]
        while self._at < len(self._source) and self._source[self._at] != ")":
            if self._skip("|"):
                choices.append([])
            else:
                choices[-1].append(self._repeated(self._atom(depth)))
        return _joined("choice", [_joined("sequence", parts) for parts in choices])

    def _repeated(self, node: _Node) -> _Node:
        found = self._take(REPEAT)
        if found is None:
            return node
        sign, first, comma, last = found.groups()
        fewest = int(sign == "+" if sign else first)
        most: int | None
        if sign:  # `*`, `+` or `?`
            most = 1 if sign == "?" else None
        elif comma:  # `{2,5}` or `{2,}`
            most = int(last) if last else None
        else:  # `{2}`
            most = fewest
        if most is not None and most < fewest:
            raise self._error(f"the numbers of {found[0]} are out of order")

        count = max(1, fewest, most or 0)
        size = math.inf if count > REPEATS_MAX else node.size * count
        return _Node("repeat", size=size, parts=(node,), fewest=fewest, most=most)

    def _atom(self, depth: int) -> _Node:
        if self._source[self._at] in "*+?":
            raise self._error("nothing is before a sign of repetition")
        if found := self._take(ANCHOR):
            return _Node("anchor", ANCHORS[found[0]])
        if self._take(BACKREFERENCE):
            self.is_known = False
            return _Node("sequence")
        if self._take(CONDITION):
            self.is_known = False
            return self._rest_of_group(depth)
        if found := self._take(GROUP):
            return self._group(found, depth)
        if self._skip("."):
            return self._character(
                f"[{EVERYTHING}]" if self._dot_is_all else r"[^\n\r\x{2028}\x{2029}]"
            )
        return self._character(
            self._class() if self._skip("[") else f"[{_written(self._member())}]"
        )

    def _character(self, text: str) -> _Node:
        return _Node(
            "character",
            f"(?i:{text})" if self._ignores_case else text,
            1 + len(text) // 9 + PROPERTY_SIZE * text.lower().count("\\p"),
        )

    def _group(self, start: re.Match[str], depth: int) -> _Node:
        before = self._ignores_case, self._dot_is_all
        on, _, off = (start["flags"] or "").partition("-")
        self._ignores_case = (self._ignores_case or "i" in on) and "i" not in off
        self._dot_is_all = (self._dot_is_all or "s" in on) and "s" not in off
        self.is_known &= set(on) <= set("isu")
        if start["end"] == ")":  # As in `(?i)`. The flags apply to the rest of the outer group.
            return _Node("sequence")
        inner = self._rest_of_group(depth)
        self._ignores_case, self._dot_is_all = before
        return _Node(start["look"], "", math.inf, (inner,)) if start["look"] else inner

    def _rest_of_group(self, depth: int) -> _Node:
        inner = self._choice(depth + 1)
        if not self._skip(")"):
            raise self._error("a `(` has no `)`")
        return inner

    def _class(self) -> str:
        is_negated = self._skip("^")
        parts = []
        # A leading `]` is a literal character, as in Java and Python.
        if self._source.startswith("]", self._at) and _closes_later(self._source, self._at + 1):
            parts.append(_written(self._member()))
        while not self._skip("]"):
            first = self._member()
            if not self._source.startswith("-]", self._at) and self._skip("-"):
                last = self._member()
                is_range = isinstance(first, int) and isinstance(last, int)
                if is_range and int(first) > int(last):
                    raise self._error("a range of characters is out of order")
                parts.append(_written(first) + ("-" if is_range else r"\-") + _written(last))
            else:
                parts.append(_written(first))
        if not parts:  # `[]` matches nothing, and `[^]` matches everything.
            return f"[{EVERYTHING}]" if is_negated else f"[^{EVERYTHING}]"
        return f"[{'^' * is_negated}{''.join(parts)}]"

    def _member(self) -> int | str:
        """Take one character or one class such as `\\d`.

        Return the code point of a character, or a class as it is written inside brackets.
        """
        is_escaped = self._skip("\\")
        if self._at == len(self._source):
            raise self._error("it ends within `[` or after `\\`")
        if is_escaped:
            if found := self._take(SURROGATE_PAIR):
                high, low = (int(half, 16) for half in found.groups())
                return 0x10000 + ((high - 0xD800) << 10) + low - 0xDC00
            if found := self._take(HEXADECIMAL):
                return int(found[found.lastindex or 0], 16)
            if found := self._take(OCTAL):
                return int(found[0], 8)
            if found := self._take(CONTROL):
                letter = found[0].removeprefix("c")
                return ord(letter) % 32
            if found := self._take(PROPERTY):
                letter, long_name, short_name = found.groups()
                name = long_name or short_name
                if name in POSIX:
                    return f"[:{'^' * (letter == 'P')}{name.lower()}:]"
                return f"\\{letter}{{{PROPERTIES.get(name, name)}}}"

        character = self._source[self._at]
        self._at += 1
        if not is_escaped:
            return ord(character)
        # Java's `\Q…\E` and Python's `\N{…}` can't be checked.
        self.is_known &= character not in "QN"
        return CLASSES.get(character) or CONTROLS.get(character, ord(character))


class Matcher:
    """Searches texts for patterns, and charges the cost to `work`."""

    def __init__(self, work: Work) -> None:
        self._work = work
        self._patterns: dict[str, Pattern | None] = {}
        self._programs: dict[str, Any] = {}

    def search(self, source: str, text: str) -> bool | None:
        """Return whether a pattern matches anywhere in a text, or None if it can't be checked.

        Raises ValueError if the work is used up.
        """
        if source not in self._patterns:
            self._work.spend(len(source) / 20)
            parse = _short_pattern if len(source) <= SHORT_LENGTH_MAX else _long_pattern
            self._patterns[source] = parse(source)
        pattern = self._patterns[source]
        if pattern is None or not pattern.is_known:
            return None
        program = None if pattern.text is None else self._program(pattern.text)
        if program is not None:
            self._work.spend(0.3 + len(text) * program.programsize / 20_000)
            return program.search(text.encode(errors="replace")) is not None
        try:
            return bool(self._ends(pattern.root, text, set(range(len(text) + 1))))
        except _NotKnown:
            return None

    def _program(self, text: str) -> Any:
        if text not in self._programs:
            program = self._programs[text] = _compiled(text)
            self._work.spend(FAILURE_STEPS if program is None else 1 + program.programsize / 100)
        return self._programs[text]

    def _ends(self, node: _Node, text: str, starts: set[int]) -> set[int]:
        """Return where a part of a pattern can end, if it begins at one of `starts`."""
        self._work.spend(0.1 + len(starts) / (4 if node.kind == "character" else 50))
        match node.kind:
            case "character":
                program = self._program(node.text)
                if program is None:
                    raise _NotKnown
                return {
                    at + 1
                    for at in starts
                    if at < len(text) and program.search(text[at].encode(errors="replace"))
                }
            case "anchor":
                return {at for at in starts if _is_at(node.text, text, at)}
            case "choice":
                return {end for part in node.parts for end in self._ends(part, text, starts)}
            case "sequence":
                for part in node.parts:
                    starts = starts and self._ends(part, text, starts)
                return starts
            case "repeat":
                return self._repeats(node, text, starts)
            case "=" | "!":
                return {
                    at
                    for at in starts
                    if bool(self._ends(node.parts[0], text, {at})) == (node.kind == "=")
                }
        # The remaining kinds are the lookbehinds.
        behind = self._ends(node.parts[0], text, set(range(len(text) + 1)))
        return starts & behind if node.kind == "<=" else starts - behind

    def _repeats(self, node: _Node, text: str, starts: set[int]) -> set[int]:
        found: set[int] = set()
        count = 0
        while starts:
            if count >= node.fewest:
                # Dropping known positions ends the loop, even if the part matches an empty text.
                starts = starts - found
                found |= starts
            if count == node.most:
                break
            starts = self._ends(node.parts[0], text, starts)
            count = count + 1
        return found


class _NotKnown(Exception):
    """RE2 does not know a class of characters."""


def _pattern(source: str) -> Pattern | None:
    try:
        return Pattern(source)
    except ValueError:
        return None


_short_pattern: Final = lru_cache(256)(_pattern)
_long_pattern: Final = lru_cache(10)(_pattern)


@lru_cache(COMPILED_MAX)
def _compiled(text: str) -> Any:
    options = re2.Options()
    options.log_errors = False
    options.max_mem = MEMORY_BYTES_MAX
    try:
        return re2.compile(text.encode(), options)
    except re2.error:
        return None


def _joined(kind: str, parts: list[_Node]) -> _Node:
    if len(parts) == 1:
        return parts[0]
    return _Node(kind, "", 1 + sum(part.size for part in parts), tuple(parts))


def _translated(node: _Node) -> str:
    if node.text:
        return node.text
    inner = ("|" if node.kind == "choice" else "").join(list(map(_translated, node.parts)))
    if node.kind != "repeat":
        return f"(?:{inner})"
    most = "" if node.most is None else node.most
    return f"(?:{inner}){{{node.fewest},{most}}}"


def _written(member: int | str) -> str:
    return member if isinstance(member, str) else f"\\x{{{member:x}}}"


def _closes_later(source: str, start: int) -> bool:
    """True if a `]` comes before the next `[`. In ECMA 262, `[]` and `[^]` are complete."""
    end = source.find("]", start)
    return end >= 0 and (source.find("[", start, end) < 0 or source.startswith("[", start))


def _is_at(anchor: str, text: str, at: int) -> bool:
    if anchor in ("^", "$"):
        return at == (0 if anchor == "^" else len(text))
    is_after_word = bool(at and WORD.match(text, at - 1))
    is_before_word = bool(WORD.match(text, at))
    is_boundary = is_after_word != is_before_word
    return is_boundary == (anchor == r"\b")

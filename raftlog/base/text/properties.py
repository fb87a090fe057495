r"""Java's .properties files, and the simpler .conf files of librdkafka's programs.

A file is UTF-8, or UTF-16 with a byte order mark. Java reads Latin-1, so a line that is not UTF-8
is taken for Latin-1.
"""

from __future__ import annotations

import codecs
import json
import re
from collections.abc import Iterator, Mapping
from os import PathLike
from pathlib import PurePath
from typing import Final

from .decoding import decode, encoding_of

CONF_SUFFIX: Final = ".conf"
JAVA_ONLY: Final = "sasl.jaas.config"  # A .conf file with this setting is for Java after all.

# Kafka replaces these only with a config provider.
PLACEHOLDER: Final = re.compile(r"\$\{(?:env|file|dir|directory):[^}]*\}")

_LINE_END: Final = re.compile(r"\r\n|\r|\n")
_LINE: Final = re.compile(r"[^\r\n]*(?:\r\n|\r|\n)|[^\r\n]+")
_BLANKS: Final = " \t\f"
_PAIR: Final = re.compile(
    r"((?:\\.|[^\\=: \t\f])*)(?:[ \t\f]*[=:][ \t\f]*|[ \t\f]*)(.*)", re.DOTALL
)
_ESCAPE: Final = re.compile(r"\\(u[0-9a-fA-F]{4}|.)", re.DOTALL)
_CONTROLS: Final = {"t": "\t", "n": "\n", "r": "\r", "f": "\f"}
_ESCAPED: Final = {"\\": r"\\", "\t": r"\t", "\n": r"\n", "\r": r"\r", "\f": r"\f"}


def read_text(path: str | PathLike[str]) -> str:
    """Return the text of a property file. Raises OSError, NotText."""
    with open(path, "rb") as file:
        data = file.read()
    if encoding_of(data) == "utf-8":
        lines = data.removeprefix(codecs.BOM_UTF8).splitlines(keepends=True)
        data = b"".join(map(_in_utf_8, lines))
    return decode(data, str(path))


def read_properties(path: str | PathLike[str]) -> dict[str, str]:
    """Return the values in a file by name.

    A .conf file is read as librdkafka's programs do. Raises OSError, ValueError with the path.
    """
    text = read_text(path)
    parse = parse_conf if is_conf(path, text) else parse_properties
    try:
        return parse(text)
    except ValueError as error:
        raise ValueError(f"{path}, {error}") from None


def is_conf(path: str | PathLike[str], text: str) -> bool:
    """True if a file with this name and text is for librdkafka's programs."""
    return PurePath(path).suffix.lower() == CONF_SUFFIX and JAVA_ONLY not in text


def parse_properties(text: str) -> dict[str, str]:
    r"""Return the values by name, as Java does.

    If a name comes twice, the last value counts. Raises ValueError, which names the line.

    A line is `name=value`, `name: value`, `name value`, or only a name, whose value is empty. `#`
    and `!` begin a comment. `\` at the end continues the line, and before any other character it is
    an escape. Unlike in Java, blanks at the end of a value are left out.
    """
    pairs: dict[str, str] = {}
    for number, _, line in _logical_lines(text):
        pair = _PAIR.fullmatch(line)
        assert pair is not None  # Every line matches.
        name, value = pair.groups()
        try:
            pairs[_unescaped(name)] = _unescaped(value).strip()
        except ValueError as error:
            raise ValueError(f"line {number}: {error}") from None
    return pairs


def parse_conf(text: str) -> dict[str, str]:
    r"""Return the values by name, from a file for Python clients or kcat.

    A line is `name=value`, `\` is not an escape, and `#` begins a comment. Raises ValueError, which
    names the line.
    """
    pairs: dict[str, str] = {}
    for number, line in enumerate(map(str.strip, _LINE_END.split(text)), 1):
        if line and line[0] != "#":
            # kcat accepts these two escapes.
            name, separator, value = line.replace(r"\=", "=").replace(r"\:", ":").partition("=")
            if not (separator and name.strip()):
                raise ValueError(f"line {number}: it is not name=value")
            pairs[name.strip()] = value.strip()
    return pairs


def format_properties(pairs: Mapping[str, str]) -> str:
    r"""Return lines that `parse_properties` reads.

    Only what needs it is escaped: a `\`, a line end, and blanks at the start.
    """
    return "".join(
        f"{name}={''.join(_ESCAPED.get(character, character) for character in value)}\n"
        for name, value in pairs.items()
    )


def in_ascii(text: str) -> str:
    """Return the text of a file with escapes for all characters beyond ASCII, except in comments.

    Java reads such a file as Latin-1.
    """
    lines = []
    for line in _LINE.findall(text):
        if line.lstrip()[:1] in "#!":
            lines.append(line)
        else:
            lines.append(re.sub(r"[^\x00-\x7f]", lambda found: json.dumps(found[0])[1:-1], line))
    return "".join(lines)


def edit_properties(text: str, changes: Mapping[str, str | None]) -> str:
    """Return the text with these values; None removes a setting.

    Raises ValueError as `parse_properties` does.

    All other lines stay as they are. A new value takes the place of the one that counted, and new
    names come at the end.
    """
    present = parse_properties(text)
    wanted = {name: value for name, value in changes.items() if present.get(name) != value}
    lines = _LINE.findall(text)
    first_end = _LINE_END.search(text)
    end = first_end[0] if first_end else "\n"

    unwritten = {name: value for name, value in wanted.items() if value is not None}
    # Go backwards: the last value of a name is the one that counts, and an edit does not change the
    # numbers of earlier lines.
    for first, last, line in reversed(list(_logical_lines(text))):
        (name,) = parse_properties(line) or ("",)
        if name in unwritten:
            lines[first - 1 : last] = [format_properties({name: unwritten.pop(name)})[:-1] + end]
        elif name in wanted and wanted[name] is None:
            del lines[first - 1 : last]

    edited = "".join(lines)
    if unwritten and edited:
        if not edited.endswith(("\r", "\n")):
            edited += end
        if edited.rstrip("\r\n").endswith("\\"):
            edited += end  # Without an empty line, the last value would continue into the new one.
    return edited + format_properties(unwritten).replace("\n", end)


def edit_conf(text: str, changes: Mapping[str, str | None]) -> str:
    """Return the text of a .conf file with other values for settings that it has; None removes one.

    All other lines stay as they are.
    """
    lines = [(line.partition("=")[0].strip(), line) for line in _LINE.findall(text)]
    return "".join(
        f"{name}={changes[name]}\n" if name in changes else line
        for name, line in lines
        if changes.get(name, "") is not None
    )


def _in_utf_8(line: bytes) -> bytes:
    """Return one line in UTF-8. Programs with different encodings may have written the file."""
    try:
        line.decode()
    except UnicodeDecodeError:
        return line.decode("latin-1").encode()
    return line


def _logical_lines(text: str) -> Iterator[tuple[int, int, str]]:
    r"""Yield the lines that are not comments, joined with their continuations after a `\`.

    Each comes with the numbers of its first and its last line.
    """
    begun: str | None = None
    first = number = 0
    for number, raw in enumerate(_LINE_END.split(text), 1):
        line = raw.lstrip(_BLANKS)
        if begun is None:
            if not line or line[0] in "#!":
                continue
            begun = ""
            first = number
        line = begun + line
        if (len(line) - len(line.rstrip("\\"))) % 2:
            begun = line[:-1]
        else:
            begun = None
            yield first, number, line
    if begun:
        yield first, number, begun


def _unescaped(text: str) -> str:
    if "\\" not in text:
        return text
    found = _ESCAPE.sub(_character, text)
    try:
        # Two escapes may be the surrogate pair of one character.
        return found.encode("utf-16-le", "surrogatepass").decode("utf-16-le")
    except UnicodeDecodeError:
        raise ValueError(r"a \u escape is half of a character") from None


def _character(escape: re.Match[str]) -> str:
    (code,) = escape.groups()
    if code == "u":
        raise ValueError(r"\u needs four hexadecimal digits; write \\ for a backslash")
    return chr(int(code[1:], 16)) if len(code) > 1 else _CONTROLS.get(code, code)

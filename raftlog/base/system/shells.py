"""Builds commands that the user can paste into a shell.

The shell is PowerShell on Windows, and a POSIX shell elsewhere.
"""

from __future__ import annotations

import os
import re
import shlex
import sys
from typing import Final

type AnyPath = str | os.PathLike[str]


class PosixShell:
    """bash, zsh and others."""

    SCRIPT_SUFFIX = ".sh"
    KAFKA_SCRIPTS = "bin/"

    def quote(self, word: str) -> str:
        if word.isprintable():
            quoted = shlex.quote(word)
            # zsh replaces =ls with the path of that program.
            return f"'{word}'" if quoted.startswith("=") else quoted
        # Line breaks and escape codes must not reach the terminal. bash, zsh and POSIX 2024 read
        # this form.
        return "$'" + "".join(map(self._escaped, word)) + "'"

    def _escaped(self, character: str) -> str:
        if character.isprintable() and character not in "\\'!":
            return character
        return "".join(f"\\{byte:03o}" for byte in character.encode(errors="surrogateescape"))

    def command(self, *words: AnyPath) -> str:
        """Return a line that runs a program with exactly these words."""
        return " ".join(self.quote(os.fspath(word)) for word in words)

    def kafka_script(self, name: str) -> str:
        """Return the path of a script in the folder of Apache Kafka."""
        return f"{self.KAFKA_SCRIPTS}{name}{self.SCRIPT_SUFFIX}"

    def set_variable(self, name: str, value: AnyPath) -> str:
        return f"export {name}={self.command(value)}"

    def unset_variable(self, name: str) -> str:
        return f"unset {name}"

    def remove(self, *paths: AnyPath, with_content: bool = False) -> str:
        separator = ["--"] if any(os.fspath(path).startswith("-") for path in paths) else []
        return self.command("rm", *(["-r"] if with_content else []), *separator, *paths)

    def write_lines(self, path: AnyPath, *lines: str) -> str:
        """Return a command that replaces a file.

        The lines have neither `%` nor backslashes, and the last one gets no line break.
        """
        return self.command("printf", r"\n".join(lines)) + f" > {self.command(path)}"

    def set_property(self, name: str, value: str, *paths: AnyPath) -> str:
        """Return a command that changes a line of .properties files.

        Name and value have only letters, digits, `.`, `-` and `_`.
        """
        return self.command("sed", "-i.old", f"s/^{name}=.*/{name}={value}/", *paths)


class PowerShell(PosixShell):
    """The shell on Windows.

    Some arguments can't be passed to a program, however they are quoted. Versions before 7.3 drop
    empty words, and the double quotes in a word. All versions drop the word `--%`.
    """

    SCRIPT_SUFFIX = ".bat"
    KAFKA_SCRIPTS = "bin\\windows\\"

    # The words that need no quotes. PowerShell would split an unquoted -a.b in two.
    _PLAIN: Final = re.compile(r"(?:--|[\w./\\])[\w./\\:=+-]*|-[\w-]*", re.ASCII)
    # PowerShell treats typographic quotes like plain ones.
    _SINGLE_QUOTES: Final = re.compile("['\u2018-\u201b]")
    _SPECIAL: Final = '`$"\u201c\u201d\u201e'

    def quote(self, word: str) -> str:
        return word if self._PLAIN.fullmatch(word) else self._string(word)

    def _string(self, word: AnyPath) -> str:
        text = os.fspath(word)
        if text.isprintable():
            return "'" + self._SINGLE_QUOTES.sub(r"\g<0>\g<0>", text) + "'"
        return '"' + "".join(map(self._escaped, text)) + '"'

    def _escaped(self, character: str) -> str:
        if character.isprintable():
            return f"`{character}" if character in self._SPECIAL else character
        units = character.encode("utf-16-be", "surrogatepass").hex(" ", 2).split()
        return "`n" if character == "\n" else "".join(f"$([char]0x{unit})" for unit in units)

    def command(self, *words: AnyPath) -> str:
        line = super().command(*words)
        # A quoted program name needs the call operator.
        return f"& {line}" if len(words) > 1 and line.startswith(("'", '"')) else line

    def set_variable(self, name: str, value: AnyPath) -> str:
        return f"$env:{name} = {self._string(value)}"

    def unset_variable(self, name: str) -> str:
        return f"$env:{name} = $null"

    def remove(self, *paths: AnyPath, with_content: bool = False) -> str:
        return (
            f"Remove-Item {'-Recurse ' if with_content else ''}-LiteralPath "
            f"{', '.join(map(self._string, paths))}"
        )

    def write_lines(self, path: AnyPath, *lines: str) -> str:
        content = self._string("\n".join(lines))
        return f"Set-Content -NoNewline -LiteralPath {self._string(path)} -Value {content}"

    def set_property(self, name: str, value: str, *paths: AnyPath) -> str:
        change = (
            f"(Get-Content -LiteralPath $_) -replace '^{name}=.*', "
            f"'{name}={value}' | Set-Content -LiteralPath $_"
        )
        return f"{', '.join(map(self._string, paths))} | ForEach-Object {{ {change} }}"


SHELL: Final = PowerShell() if sys.platform == "win32" else PosixShell()

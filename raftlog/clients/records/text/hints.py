"""Advice for input that is meant for another tool, or that has no lines."""

from __future__ import annotations

import re
from typing import Final

from raftlog.base.text.spelling import Spelling, as_option

ESCAPE: Final = re.compile(r"\\(t|r|x[0-9a-fA-F]{2})")
KCAT_DUMP: Final = re.compile(
    rb'\s*\{\s*"topic":.{1,400}?"offset":.{1,40}?"(tstype|key)":', re.DOTALL
)
# kcat writes the names and values of headers into one list.
KCAT_FILTER: Final = (
    "{key, value: .payload, timestamp: .ts, headers: (.headers | "
    "objects // [range(0; length; 2) as $n | .[$n:$n+2]])}"
)


def for_binary_file(spell: Spelling) -> str:
    if spell is as_option:
        return "--whole sends it as one record"
    return "produce(topic, [Path(file).read_bytes()]) sends it as one record"


def for_missing_separator(separator: str, spell: Spelling) -> str:
    """Return what to add to the error. Unlike kcat, raftlog takes a backslash as it is."""
    if spell is not as_option or not ESCAPE.fullmatch(separator):
        return ""
    powershell = ', or -K "`t" in PowerShell' if separator == r"\t" else ""
    return f"; a backslash is no escape here: give -K $'{separator}' in bash or zsh{powershell}"


def for_kcat_dump(line: bytes, spell: Spelling) -> str | None:
    """Return None unless the line is from `kcat -J`."""
    if b'"payload":' not in line or not KCAT_DUMP.match(line):
        return None
    return (
        f"it is a dump of kcat; for {spell('json_lines')}, convert it with `jq -c '{KCAT_FILTER}'`"
    )

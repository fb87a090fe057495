"""Formats log events safely.

Their text may come from clients. It is escaped, so that it can neither forge a log line nor send
commands to a terminal.
"""

from __future__ import annotations

import logging
import re
from typing import Any, Final

from raftlog.base.text.passwords import without_passwords

# Control characters besides the tab, Unicode's line breaks, and the marks that reverse the
# direction of text.
_UNSAFE: Final = re.compile(r"[\x00-\x08\x0a-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069]")
TRACEBACK_INDENT: Final = "    "


def one_line(text: str) -> str:
    """Return the text with control characters and line breaks as `\\u001b`.

    Inside a JSON string, that means the same.
    """
    return _UNSAFE.sub(lambda found: f"\\u{ord(found[0]):04x}", text)


class EscapingFormatter(logging.Formatter):
    """Writes each event on one line, without the passwords of URLs.

    Only a traceback follows it, and all its lines are indented.
    """

    def format(self, record: logging.LogRecord) -> str:
        record.exc_text = None  # Another formatter may have left its own text there.
        return without_passwords(super().format(record))

    def formatMessage(self, record: logging.LogRecord) -> str:
        return one_line(super().formatMessage(record))

    def formatException(self, ei: Any) -> str:
        lines = super().formatException(ei).split("\n")
        return "\n".join(TRACEBACK_INDENT + one_line(line) for line in lines)


def escape_default_output() -> None:
    """Escape what this process logs to standard error without a handler of its own."""
    if logging.lastResort is not None:
        logging.lastResort.setFormatter(EscapingFormatter())

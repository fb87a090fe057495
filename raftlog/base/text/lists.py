"""Settings that are lists, such as `log.dirs`. Commas separate the entries, as in Kafka.

Unlike in Kafka, a path may contain a comma. It is then written in double quotes, and its own double
quotes are doubled: `"/home/Smith, Anna/data",/disks/b`. Quotes around an entry without a comma are
part of it. A backslash is no escape: `D:\\,E:\\` is two paths.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

OF_PATHS: Final = ("log.dirs", "cordoned.log.dirs")  # The settings that are lists of paths.

_ENTRY: Final = re.compile(r'\s*+"((?:[^",]|"")*+,(?:[^"]|"")*+)"\s*+(?=,|\Z)|([^,]+)')


def split_paths(text: str) -> list[str]:
    """Return the entries of a list that are not empty, without the blanks around them."""
    entries = (quoted.replace('""', '"') or plain.strip() for quoted, plain in _ENTRY.findall(text))
    return [entry for entry in entries if entry]


def join_list(entries: Iterable[object]) -> str:
    """Return the text of a list. `split_paths` reads it."""
    return ",".join(
        '"' + text.replace('"', '""') + '"' if "," in text else text for text in map(str, entries)
    )

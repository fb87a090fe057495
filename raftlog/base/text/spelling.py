"""How a message names an argument: as an option of a command, or as a keyword in Python.

Code that serves both gets a `Spelling` from its caller, and words its messages with it:

    raise InvalidArgument(f"{spell('key_separator')} must not be empty")
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

type Spelling = Callable[[str], str]

# The names that differ by more than their dashes.
IRREGULAR_OPTIONS: Final = {
    "partitions": "--partition",
    "read_committed": "--isolation",
    "since": "--from",
}
IRREGULAR_KEYWORDS: Final = {"csv": 'format="csv"', "json_lines": 'format="json-lines"'}


def as_option(name: str) -> str:
    """Return the option of a command: `--key-field` for `key_field`."""
    return IRREGULAR_OPTIONS.get(name, "--" + name.replace("_", "-"))


def as_keyword(name: str) -> str:
    """Return the argument of a Python function: `key_field` for `key_field`."""
    return IRREGULAR_KEYWORDS.get(name, name)

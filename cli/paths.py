"""Paths as options and arguments.

A shell leaves `~` in `--dir=~/x` as it is, and PowerShell expands neither `~` nor patterns.
"""

from __future__ import annotations

import copy
import os
from collections.abc import Callable, Iterable
from typing import Any, Final

from raftlog.client.errors import ClientError

# The metavars of strings that are paths on this machine.
PATH_NAMES: Final = ("FILE", "DIR...", "PATH")


def accept_home(parameter: Any) -> None:
    """Let `~` at the start of a path mean the home directory.

    A path that exists as it is written keeps its meaning.
    """
    if parameter.type.name != "path" and parameter.metavar not in PATH_NAMES:
        return
    parameter.type = copy.copy(parameter.type)
    convert: Callable[..., Any] = parameter.type.convert

    def expanded(value: Any, param: Any, context: Any) -> Any:
        is_at_home = (
            isinstance(value, str)
            and (value == "~" or value.startswith(("~/", f"~{os.sep}")))
            and not os.path.lexists(value)
        )
        return convert(os.path.expanduser(value) if is_at_home else value, param, context)

    parameter.type.convert = expanded


def expand_patterns(paths: Iterable[str]) -> list[str]:
    """Replace each path that has `*` or `?` and does not exist with its matches.

    Raises ClientError if it has none.
    """
    import glob

    found: list[str] = []
    for path in paths:
        # The question mark in the prefix of a long Windows path is not a wildcard.
        has_wildcard = "*" in path or "?" in path.removeprefix("\\\\?\\")
        is_pattern = has_wildcard and not os.path.lexists(path)
        # Brackets are escaped, so that only `*` and `?` are wildcards.
        matches = sorted(glob.glob(path.replace("[", "[[]"))) if is_pattern else [path]
        if not matches:
            raise ClientError(f"{path}: no such file or directory")
        found += matches
    return found

"""Paths as options and arguments.

A shell leaves `~` in `--dir=~/x` as it is, and PowerShell expands neither `~` nor patterns.
"""

from __future__ import annotations

import copy
import os
from collections.abc import Callable, Container, Iterable
from typing import Any, Final

from raftlog.clients.connection.errors import ClientError

from .hints import DETACH

# The metavars of strings that are paths on this machine.
PATH_NAMES: Final = ("FILE", "DIR...", "PATH")
# Options that can be paths, but whose `~` is not ours to expand: a directory of a broker, a
# directory or a URL, a file or a name.
OTHER_PATH_NAMES: Final = ("DIRECTORY",)
OTHER_PATH_OPTIONS: Final = frozenset(("--archive", "--scenario"))
WORDS: Final = "raftlog.words"  # The key of the command line in click's `Context.meta`.


def is_local_path(parameter: Any) -> bool:
    return parameter.type.name == "path" or parameter.metavar in PATH_NAMES


def refuse_option_as_path(parameter: Any) -> None:
    """Do not let an option take the next option as its path, as in `up -d --secure`.

    `--dir=--x` and `--dir ./--x` name such a path.
    """
    is_path = (
        is_local_path(parameter)
        or parameter.metavar in OTHER_PATH_NAMES
        or not OTHER_PATH_OPTIONS.isdisjoint(parameter.opts)
    )
    if not is_path or parameter.param_type_name != "option":
        return
    parameter.type = copy.copy(parameter.type)
    convert: Callable[..., Any] = parameter.type.convert

    def checked(value: Any, param: Any, context: Any) -> Any:
        if context is not None and value in context.meta.get(WORDS, ()):
            own = {name for each in context.command.get_params(context) for name in each.opts}
            if value.startswith("--") or (value.startswith("-") and value[:2] in own):
                context.fail(_missing_path(parameter, value, own))
        return convert(value, param, context)

    parameter.type.convert = checked


def _missing_path(parameter: Any, value: str, own: Container[str]) -> str:
    problem = f"{'/'.join(parameter.opts)} needs a path, but the option {value} follows it."
    if "-d" in parameter.opts and "--detach" in own:
        return f"{problem} {DETACH}"
    return f"{problem} For a path with that name, write .{os.sep}{value}"


def accept_home(parameter: Any) -> None:
    """Let `~` at the start of a path mean the home directory.

    A path that exists as it is written keeps its meaning.
    """
    if not is_local_path(parameter):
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

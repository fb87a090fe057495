"""Reads jobs.toml. Each table is a job, and its keys are the options of a command."""

from __future__ import annotations

import os
import re
import tomllib
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, TypeAlias

from raftlog.client.errors import InvalidArgument, file_error
from raftlog.text.decoding import NotText, read_text

NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,199}")  # It is a part of a topic's name.
# `${NAME}` is a variable. `$${NAME}` is the text `${NAME}`.
VARIABLE: Final = re.compile(r"\$(\$?)\{([^}]*)\}")

# A flag, or the values of an option as they would be typed.
Value: TypeAlias = bool | list[str]


@dataclass(frozen=True)
class Job:
    """One table of the file. `kind` is the key that names the command, such as "sink".

    The variables in `values` are not replaced yet.
    """

    name: str
    kind: str
    values: Mapping[str, Value] = field(repr=False)

    def texts(self) -> list[str]:
        return [text for value in self.values.values() if isinstance(value, list) for text in value]


def read_jobs(path: Path, kinds: Collection[str]) -> list[Job]:
    """Return the jobs in a file. Raises InvalidArgument."""
    try:
        tables = tomllib.loads(read_text(path))
    except (OSError, NotText) as error:
        raise InvalidArgument(str(file_error(path, error))) from None
    except (ValueError, RecursionError) as error:
        raise InvalidArgument(f"{path} is not valid TOML: {error}") from None
    if not tables:
        raise InvalidArgument(f"{path} has no jobs; `raftlog docs run-jobs` has an example")
    try:
        return [_job_of(name, table, kinds) for name, table in tables.items()]
    except InvalidArgument as error:
        raise InvalidArgument(f"{path}: {error}") from None
    except RecursionError:
        raise InvalidArgument(f"{path} has a key that is nested too deeply") from None


def with_variables(text: str) -> str:
    """Replace the environment variables in a value. Raises InvalidArgument if one is not set."""

    def value_of(found: re.Match[str]) -> str:
        if found[1]:
            return found[0][1:]
        if found[2] not in os.environ:
            raise InvalidArgument(f"the variable {found[2]} is not set")
        return os.environ[found[2]]

    return VARIABLE.sub(value_of, text)


def _job_of(name: str, table: Any, kinds: Collection[str]) -> Job:
    if not isinstance(table, dict):
        raise InvalidArgument(f"the key {name!r} belongs to no job; begin each job with [NAME]")
    if not NAME.fullmatch(name):
        raise InvalidArgument(
            f"{name!r} can't be the name of a job: use up to 200 letters, digits, `.`, `_` and "
            "`-`, and begin with a letter or a digit"
        )
    found = [kind for kind in kinds if kind in table]
    if len(found) != 1:
        inner = [key for key, value in table.items() if isinstance(value, dict)]
        is_dotted = bool(inner) and len(inner) == len(table)
        hint = f'; a name with a dot needs quotes: ["{name}.{inner[0]}"]' if is_dotted else ""
        *others, last = kinds
        keys = f"{', '.join(others)} and {last}"
        raise InvalidArgument(f"job {name} needs exactly one of the keys {keys}{hint}")
    values = {key: _value_of(value, f"job {name}: {key}") for key, value in table.items()}
    return Job(name, found[0], values)


def _value_of(value: Any, subject: str) -> Value:
    if isinstance(value, bool):
        return value
    if isinstance(value, dict):
        return list(_pairs_of(value, subject))
    return [_text_of(item, subject) for item in (value if isinstance(value, list) else [value])]


def _pairs_of(table: Mapping[str, Any], subject: str) -> Iterator[str]:
    """Yield NAME=VALUE. TOML reads a name such as retention.ms as a table in a table."""
    for name, value in table.items():
        if isinstance(value, dict):
            yield from (f"{name}.{pair}" for pair in _pairs_of(value, subject))
        else:
            yield f"{name}={_text_of(value, subject)}"


def _text_of(value: Any, subject: str) -> str:
    if not isinstance(value, str | int | float):
        raise InvalidArgument(f"{subject} must have strings or numbers")
    return str(value).lower() if isinstance(value, bool) else str(value)

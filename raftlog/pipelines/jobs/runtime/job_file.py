"""Reads jobs.toml. Each table is a job, and its keys are the options of a command."""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final, NamedTuple

from raftlog.base.text.decoding import NotText, read_text
from raftlog.clients.connection.errors import InvalidArgument, file_error
from raftlog.pipelines.job_state.kinds import KINDS
from raftlog.pipelines.job_state.problems import Cause

from .sections import line_of, parse_sections

NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,199}")  # It is a part of a topic's name.
# `${NAME}` is a variable. `$${NAME}` is the text `${NAME}`.
VARIABLE: Final = re.compile(r"\$(\$?)\{([^}]*)\}")

# A flag, or the values of an option as they would be typed.
type Value = bool | list[str]


@dataclass(frozen=True)
class Job:
    """One table of the file. `kind` is the key that names the command, such as "sink".

    The variables in `values` are not replaced yet.
    """

    name: str
    kind: str
    values: Mapping[str, Value] = field(repr=False)
    file: str | None = None  # The absolute path of the file.

    def texts(self) -> list[str]:
        return [text for value in self.values.values() if isinstance(value, list) for text in value]


class Mistake(NamedTuple):
    name: str | None  # The job that can't start, if that is known.
    text: str
    code: Cause = Cause.CANNOT_START


@dataclass
class JobFile:
    """The jobs of a file that can start, and what is wrong with the rest."""

    jobs: list[Job] = field(default_factory=list)
    mistakes: list[Mistake] = field(default_factory=list)
    kinds: dict[str, str | None] = field(default_factory=dict)  # By name, also of wrong sections.
    is_empty: bool = False
    uses_home: bool = False  # True if one of `jobs` is known to report to its runner's cluster.
    # By name, a hash of what each checked job runs. A reload restarts the job if it differs.
    fingerprints: dict[str, str] = field(default_factory=dict, repr=False)
    queries: dict[str, str] = field(default_factory=dict, repr=False)  # By name, if checked.
    text: str = field(default="", repr=False)

    def with_line(self, name: str, reason: str) -> str:
        """Add the line to the reason why a section is wrong, unless the reason has it."""
        if "(at line " in reason:
            return reason
        return f"{reason} (at line {line_of(self.text, name, reason)})"

    def refuse_mistakes(self) -> None:
        """Raise InvalidArgument if there is a mistake."""
        if self.mistakes:
            raise InvalidArgument("; ".join(each.text for each in self.mistakes))


def is_removed(job: Job) -> bool:
    """True if the job's file no longer has its section. A file that can't be read shows nothing."""
    if job.file is None:
        return False
    file = read_file(Path(job.file))
    return file.is_empty or (bool(file.kinds) and job.name not in file.kinds)


def read_file(path: Path, kinds: Collection[str] = KINDS) -> JobFile:
    """Read all sections whose syntax and structure are right. This raises nothing."""
    try:
        content = read_text(path)
    except (OSError, NotText) as error:
        return JobFile(mistakes=[Mistake(None, str(file_error(path, error)))])
    tables, errors = parse_sections(content)
    if not tables and not errors:
        text = f"{path} has no jobs; `raftlog docs run-jobs` has an example"
        return JobFile(mistakes=[Mistake(None, text)], is_empty=True)

    file = JobFile(kinds=dict.fromkeys(filter(NAME.fullmatch, errors)), text=content)
    texts = {
        name: f"{path} is not valid TOML: {file.with_line(name, reason)}"
        for name, reason in errors.items()
    }
    for name, table in tables.items():
        if isinstance(table, dict) and NAME.fullmatch(name):
            file.kinds[name] = next((kind for kind in kinds if kind in table), None)
        try:
            file.jobs.append(replace(_job_of(name, table, kinds), file=os.path.abspath(path)))
        except InvalidArgument as error:
            texts[name] = f"{path}: {file.with_line(name, str(error))}"
        except RecursionError:
            texts[name] = f"{path} has a key that is nested too deeply"
    file.mistakes = [Mistake(name if name in file.kinds else None, texts[name]) for name in texts]
    return file


def read_jobs(path: Path, kinds: Collection[str]) -> list[Job]:
    """Return the jobs in a file. Raises InvalidArgument if any section is wrong."""
    file = read_file(path, kinds)
    file.refuse_mistakes()
    return file.jobs


def mistakes_in(file: Path) -> list[str]:
    """Return the mistakes of syntax and structure. Only the runner has the right variables."""
    found = read_file(file)
    return [] if found.is_empty else [each.text for each in found.mistakes]


def names_in(file: Path) -> list[str]:
    """Return the names of the jobs, also of those whose sections are wrong."""
    return list(read_file(file).kinds)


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

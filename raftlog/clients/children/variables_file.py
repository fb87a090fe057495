"""Reads jobs.env, so that a variable of jobs can change while their runner continues.

The units also give this file to systemd, so it has the syntax of EnvironmentFile.
Source: systemd.exec(5). A line may also begin with `export`, which systemd would skip.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from raftlog.base.text.decoding import NotText, read_text
from raftlog.clients.connection.errors import ClientError, InvalidArgument, file_error

QUOTED: Final = re.compile(r"""(?:'([^']*)'|"((?:[^"\\]|\\.)*)")[ \t]*""", re.DOTALL)
# Like systemd, this skips all other lines. Quotes count only at the start of a value.
ASSIGNMENT: Final = re.compile(
    r"^[ \t]*(?:export[ \t]+)?(?P<name>[A-Za-z_][A-Za-z0-9_]*)[ \t]*=[ \t]*"
    rf"(?P<quoted>(?:{QUOTED.pattern})*)(?P<bare>(?:[ \t]*(?:[^\\\n \t]|\\.))*)",
    re.DOTALL | re.MULTILINE,
)


def variables_path(jobs_file: Path) -> Path:
    return jobs_file.parent / f"{jobs_file.stem}.env"


class VariablesFile:
    """The variables beside a file of jobs.

    If this process was started with another value of a variable, that holds until its line changes.
    """

    def __init__(self, jobs_file: Path) -> None:
        self._path = variables_path(jobs_file.absolute())
        self._overridden: dict[str, str] = {}
        # The environment without this file. `raftlog up` and systemd have added its variables.
        self.inherited = dict(os.environ)
        for name, value in self.read_if_possible().items():
            if os.environ.get(name, value) == value:
                self.inherited.pop(name, None)
            else:
                self._overridden[name] = value

    def read(self) -> dict[str, str]:
        """Return the variables to add to the environment. Raises InvalidArgument."""
        try:
            text = read_text(self._path)
        except FileNotFoundError:
            return {}
        except PermissionError:
            raise InvalidArgument(
                f"no permission to read {self._path}; the runner's user must be its owner"
            ) from None
        except (OSError, NotText) as error:
            raise InvalidArgument(str(file_error(self._path, error))) from None
        found = dict(self._assignments(text))
        return {name: value for name, value in found.items() if self._overridden.get(name) != value}

    def read_if_possible(self, warn: Callable[[str], None] = lambda _: None) -> dict[str, str]:
        """Read for a start. If only root may read the file, systemd has set its variables."""
        try:
            return self.read()
        except ClientError as error:
            warn(f"using only the variables of the environment: {error}")
            return {}

    def _assignments(self, text: str) -> Iterator[tuple[str, str]]:
        for found in ASSIGNMENT.finditer(text):
            if found["bare"].startswith(("'", '"')) or "\0" in found[0]:
                line = text.count("\n", 0, found.start()) + 1
                raise InvalidArgument(
                    f"{self._path}: {found['name']} has an unclosed quote or a null character "
                    f"(at line {line})"
                )
            quoted = "".join(
                single or re.sub(r'\\(?:\n|(["\\`$]))', r"\1", double)
                for single, double in QUOTED.findall(found["quoted"])
            )
            yield found["name"], quoted + re.sub(r"\\(?:\n|(.))", r"\1", found["bare"])


def set_environment(variables: Mapping[str, str]) -> None:
    """Replace the environment of this process. Other threads never see it empty."""
    for name in os.environ.keys() - variables.keys():
        del os.environ[name]
    os.environ.update(variables.items() - os.environ.items())


@contextmanager
def variables_of(jobs_file: Path, warn: Callable[[str], None]) -> Iterator[None]:
    """Set the variables with which a new runner of this file would start."""
    before = dict(os.environ)
    os.environ.update(VariablesFile(jobs_file).read_if_possible(warn))
    try:
        yield
    finally:
        set_environment(before)

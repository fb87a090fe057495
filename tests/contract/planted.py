"""Takes one check out of raftlog, so that a test can see the contract fail."""

from __future__ import annotations

import os
import pkgutil
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from .processes import Program


class Bug(NamedTuple):
    """A function of raftlog that does nothing, and returns `result`."""

    function: str
    result: Any = None

    @contextmanager
    def planted(self) -> Iterator[None]:
        # Replacing the code also reaches the modules and tables that refer to the function.
        function = pkgutil.resolve_name(self.function)
        original = function.__code__, function.__kwdefaults__
        function.__code__ = _do_nothing.__code__
        function.__kwdefaults__ = {"result": self.result}
        try:
            yield
        finally:
            function.__code__, function.__kwdefaults__ = original

    def wrap(self, program: Program) -> Program:
        """Return a program that has the bug in its own process."""
        return partial(self._run, program)

    def environment(self, directory: Path) -> dict[str, str]:
        """Return the variables that give the bug to a new Python process, and to its children."""
        directory.mkdir()
        (directory / "sitecustomize.py").write_text(
            f"from {__name__} import Bug\nplanted = {self!r}.planted()\nplanted.__enter__()\n",
            encoding="utf-8",
        )
        return {"PYTHONPATH": f"{directory}{os.pathsep}{Path(__file__).parents[2]}"}

    def _run(self, program: Program) -> int | None:
        with self.planted():
            return program()


def _do_nothing(*_arguments: object, result: Any, **_keywords: object) -> Any:
    return result

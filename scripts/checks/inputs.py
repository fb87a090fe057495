"""Finds which tests a change in tests/ concerns, so that scripts/release-check repeats only these.

Usage, with scripts/ on the PYTHONPATH: python -m checks.inputs ACTION
  private       print the modules in tests/ that only test files use
  forget FILE   remove the results of each test file that has changed, or one of whose modules has

All other files concern all tests. It needs only the standard library.
"""

from __future__ import annotations

import ast
import hashlib
import json
import re
import sys
from collections import defaultdict
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

from checks import results

# A module that is started or loaded by its name: `tests.queues.handlers`, or `handlers.py`.
_NAMED_MODULE: Final = re.compile(r"\btests(?:\.\w+)+|\w+(?=\.py\b)")


class Modules:
    """The modules of tests/ and scripts/ in the current directory, and what each one uses."""

    def __init__(self) -> None:
        paths = [*Path("tests").rglob("*.py"), *Path("scripts").rglob("*.py")]
        self._texts = {path: path.read_text(encoding="utf-8") for path in paths}
        # Many folders get onto `sys.path`, so a name stands for each module that ends with it.
        self._by_name: defaultdict[str, set[Path]] = defaultdict(set)
        for path in paths:
            parts = (path.parent if path.stem == "__init__" else path.with_suffix("")).parts
            for first in range(len(parts)):
                self._by_name[".".join(parts[first:])].add(path)
        self._uses = {path: self._used_by(path) for path in paths}
        self.test_files = {path for path in paths if path.name.startswith("test_")}

    def _used_by(self, path: Path) -> set[Path]:
        used: set[Path] = set()
        for name in _names_in(path, self._texts[path]):
            parts = name.split(".")
            for count in range(len(parts)):  # An import also runs the packages above the module.
                used |= self._by_name[".".join(parts[: count + 1])]
        return used

    def _needed_by(self, paths: Iterable[Path]) -> set[Path]:
        needed: set[Path] = set()
        new = set(paths)
        while new:
            needed |= new
            new = {used for path in new for used in self._uses[path]} - needed
        return needed

    def private(self) -> set[Path]:
        """Return the test files and their helpers, unless anything else may use them."""
        candidates = {path for path in self._needed_by(self.test_files) if not self._is_entry(path)}
        return candidates - self._needed_by(self._texts.keys() - candidates)

    def _is_entry(self, path: Path) -> bool:
        """True if the module can run although no test file names it."""
        if not path.is_relative_to("tests") or path.stem in ("conftest", "__init__"):
            return True
        return path not in self.test_files and "__main__" in self._texts[path]

    def id_of(self, test_file: Path) -> str:
        """Return a hash of the file and of all modules that it needs."""
        texts = [self._texts[path] for path in sorted(self._needed_by([test_file]))]
        return hashlib.sha256("\0".join(texts).encode()).hexdigest()


def _names_in(path: Path, text: str) -> Iterator[str]:
    """Yield the dotted names that a module imports, or has in a string other than a docstring."""
    folders = {folder.name: folder for folder in path.parent.glob("*/")}
    docstrings = set()
    for node in ast.walk(ast.parse(text, path)):
        match node:
            case ast.Import():
                yield from (alias.name for alias in node.names)
            case ast.ImportFrom():
                package = path.parts[: -node.level] if node.level else ()
                module = (*package, node.module) if node.module else package
                yield from (".".join((*module, alias.name)) for alias in node.names)
            case ast.Expr(value=ast.Constant()):
                docstrings.add(node.value)
            case ast.Constant(value=str(string)) if node not in docstrings:
                yield from _NAMED_MODULE.findall(string)
                if string in folders:  # It may run pytest on a folder beside it.
                    yield from (each.stem for each in folders[string].rglob("test_*.py"))


def forget_changed(path: Path) -> None:
    """Remove the results in `path` whose modules have changed since the last call."""
    modules = Modules()
    ids = {file.as_posix(): modules.id_of(file) for file in modules.test_files}
    ids_path = path.with_name("inputs.json")
    old_ids = json.loads(ids_path.read_text(encoding="utf-8")) if ids_path.exists() else {}
    if ids == old_ids:
        return

    unchanged = {file for file in ids if ids[file] == old_ids.get(file)}
    kept = [each for each in results.read(path) if each.test.partition("::")[0] in unchanged]
    path.unlink(missing_ok=True)
    for result in kept:
        results.append(path, result)
    ids_path.write_text(json.dumps(ids), encoding="utf-8")


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["private"]:
            for module_path in sorted(Modules().private()):
                print(module_path.as_posix())
        case ["forget", file_name]:
            forget_changed(Path(file_name))
        case _:
            sys.exit(__doc__)

"""`python -m raftlog.compile`: compiles the modules on the request path with mypyc.

A node never sees a half-finished build, because a build takes these steps:

1. Copy the source into a temporary directory, and compile it there.
2. Write the checksums of the binaries, and check that a new process can import them.
3. Remove older builds, and rename the new one to the name that nodes look for.

compiled.py has the list of modules, and loads the build into a node.
"""

from __future__ import annotations

import argparse
import os
import shutil
import subprocess
import sys
import sysconfig
import tempfile
import time
from importlib.util import find_spec
from pathlib import Path
from typing import Final

from raftlog import compiled
from raftlog.errors import RaftlogError
from raftlog.extras import missing_text

_BUILD_S_MAX: Final = 3600  # An unfinished build that is older than this counts as killed.
_MYPY_INI: Final = """
[mypy]
ignore_missing_imports = True
follow_imports = silent
[mypy-google_crc32c.*]
follow_imports = skip
"""
_SETUP: Final = """
import sys
from mypyc.build import mypycify
from setuptools import setup
modules = mypycify(sys.argv[1:], opt_level="1", debug_level="0", group_name="raftlog_compiled")
arguments = ["-q", "build_ext", "--build-lib", "built"]
setup(name="raftlog", packages=[], ext_modules=modules, script_args=arguments)
"""
_IMPORT_CHECK: Final = (
    "from raftlog import compiled; assert compiled.use(); import raftlog.server.run, "
    "raftlog.server.broker_role"
)


def missing_tools() -> str | None:
    """Return an error message if the C compiler or Python's header files are missing, else None.

    On Windows, setuptools looks for the compiler itself.
    """
    compiler = (os.environ.get("CC") or sysconfig.get_config_var("CC") or "").split()[:1]
    has_compiler = all(map(shutil.which, compiler))
    if has_compiler and Path(sysconfig.get_path("include"), "Python.h").exists():
        return None
    return (
        "compiling needs a C compiler and Python's header files; on Debian and Ubuntu, "
        "install them with: apt install gcc python3-dev"
    )


def build(home: Path) -> Path:
    """Return the directory of the binaries in `home`.

    Build them if they are missing or damaged, and remove older ones. Raises RaftlogError.
    """
    existing = home / compiled.build_name()
    if compiled.is_whole(existing):
        return existing

    if problem := missing_tools():
        raise RaftlogError(problem)
    for module, package in (("mypyc", "mypy"), ("setuptools", "setuptools")):
        if find_spec(module) is None:
            raise RaftlogError(missing_text("compiling", package, extra="compile"))

    try:
        home.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(prefix="building-", dir=home) as directory:
            built = _build_copy(Path(directory))
            killed = [
                work
                for work in _unfinished(home)
                if time.time() - work.stat().st_mtime > _BUILD_S_MAX
            ]
            for outdated in (*compiled.builds(home), *killed):
                shutil.rmtree(outdated, ignore_errors=True)
            return built.rename(home / built.name)
    except OSError as error:
        raise RaftlogError(
            f"can't write to {home}: {error.strerror or error}; "
            f"set {compiled.VARIABLE} to another directory"
        ) from None


def _unfinished(home: Path) -> list[Path]:
    """Return the working directories of the builds that are running, or were killed."""
    return [copy.parent for copy in home.glob("building-*/raftlog")]


def _build_copy(work: Path) -> Path:
    """Compile a copy of the source in `work`, and check that the result can be imported.

    Return the directory of the binaries.
    """
    copy = shutil.copytree(
        compiled.PACKAGE, work / "raftlog", ignore=shutil.ignore_patterns("__pycache__")
    )
    built = work / compiled.build_name(copy)

    # `__init__.py` imports all tools for type checkers, and mypy would need half a minute to read
    # them. So the file is empty during the compilation.
    init_file = copy / "__init__.py"
    init_content = init_file.read_bytes()
    init_file.write_bytes(b"")
    (work / "mypy.ini").write_text(_MYPY_INI, encoding="utf-8")
    _run(
        work,
        "compiling failed",
        _SETUP,
        *(f"{name.replace('.', '/')}.py" for name in compiled.MODULES),
    )
    # The import check finds the build by a hash of the source, so it needs the original file.
    init_file.write_bytes(init_content)

    (work / "built").rename(built)
    (built / compiled.CHECKSUMS).write_bytes(compiled.checksums(built))
    _run(
        work,
        "the compiled modules can't be imported",
        f"import os; os.environ[{compiled.VARIABLE!r}] = os.getcwd(); {_IMPORT_CHECK}",
    )
    return built


def _run(work: Path, problem: str, program: str, *arguments: str) -> None:
    """Run a Python program in `work`. If it fails, raise a RaftlogError about `problem`."""
    done = subprocess.run(
        [sys.executable, "-c", program, *arguments],
        cwd=work,
        capture_output=True,
        text=True,
        errors="replace",
        check=False,
    )
    if done.returncode:
        lines = (done.stdout + done.stderr).splitlines() or [f"exit status {done.returncode}"]
        reason = next((line for line in lines if "error:" in line), lines[-1])
        raise RaftlogError(f"{problem}, so nodes run the source: {reason}")


def _outcome() -> str:
    """Say what a node would run now. Raises OSError."""
    found = compiled.find_build()
    if found is None:
        return "run the source"
    if found.parent == compiled.home():
        return f"use the compiled modules in {found.parent}"
    return f"use the compiled modules of the installed wheel, in {found.parent}"


def main() -> int:
    description = (
        "Compile the modules on the path of a request, for nodes that start afterwards. "
        "Needs a C compiler, and takes a few minutes."
    )
    parser = argparse.ArgumentParser(prog="python -m raftlog.compile", description=description)
    parser.add_argument("--remove", action="store_true", help="remove the compiled modules instead")
    try:
        removes = parser.parse_args().remove
        if (
            __name__ == "__main__"
            and not sys.flags.safe_path
            and Path.cwd() == compiled.PACKAGE.parent
        ):
            # Python has found this package in the working directory. Nodes do not look there, so
            # they may use another copy.
            return subprocess.call([sys.executable, "-P", "-m", "raftlog.compile", *sys.argv[1:]])
        if removes:
            for each in (*compiled.builds(compiled.home()), *_unfinished(compiled.home())):
                shutil.rmtree(each)
        elif compiled.find_build() is None:
            build(compiled.home())
        print(f"nodes that start from now on {_outcome()}")
    except (RaftlogError, OSError) as error:
        print(f"error: {error}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        return 130
    return 0


if __name__ == "__main__":
    sys.exit(main())

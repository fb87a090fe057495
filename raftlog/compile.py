"""`python -m raftlog.compile`: compiles the modules on the request path with mypyc.

A node never sees a half-finished build, because a build takes these steps:

1. Copy the source into a temporary directory, and compile it there.
2. Write the checksums of the binaries, and check that a new process can import them.
3. Remove the builds of other source that no node uses, and rename the new one to the name that
   nodes look for.

compiled.py has the lists of modules, and loads a build into a node. build_hooks.py imports this
module during an installation, when raftlog's dependencies are still missing.
"""

from __future__ import annotations

import argparse
import os
import shutil
import signal
import subprocess
import sys
import sysconfig
import tempfile
import time
from importlib.util import find_spec
from pathlib import Path
from typing import Final

from raftlog.base import compiled
from raftlog.base.extras import missing_text
from raftlog.base.system import locks, memory, processes, signals

# An unfinished build that is older than this counts as killed. One in the background can be slow.
_BUILD_S_MAX: Final = 24 * 3600
BACKGROUND_MEMORY_BYTES_MIN: Final = 2**30  # The full build takes about half of it.
_MYPY_INI: Final = """
[mypy]
ignore_missing_imports = True
follow_imports = silent
"""
_SETUP: Final = """
import sys
from mypyc.build import mypycify
from setuptools import setup
group, size, *paths = sys.argv[1:]
# With a C file for each module, the compiler needs far less memory, but a small build is slower.
modules = mypycify(
    paths, opt_level="1", debug_level="0", group_name=group, multi_file=size == "full"
)
arguments = ["-q", "build_ext", "--build-lib", "built"]
setup(name="raftlog", packages=[], ext_modules=modules, script_args=arguments)
"""
_IMPORT_CHECK: Final = """
import importlib, importlib.util, os, sys
from raftlog.base import compiled
os.environ[compiled.VARIABLE] = os.getcwd()
assert compiled.use()
if importlib.util.find_spec("kio"):  # During an installation, the dependencies are missing.
    for name in sys.argv[1:]:
        importlib.import_module(name)
"""
_NODE_MODULES: Final = ("raftlog.node.server.run", "raftlog.node.server.broker_role")


class CompileError(Exception):
    """Why there is no build, in one line. `raftlog.base.errors` would need the dependencies."""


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
        "install them with: apt install gcc python3.14-dev"
    )


def _require_tools() -> None:
    if problem := missing_tools():
        raise CompileError(problem)
    for module, package in (("mypyc", "mypy"), ("setuptools", "setuptools")):
        if find_spec(module) is None:
            raise CompileError(missing_text("compiling", package, extra="compile"))


def build(home: Path, *, is_small: bool = False) -> Path:
    """Return the directory of the binaries in `home`.

    Build them if they are missing or damaged, and remove outdated ones. Raises CompileError.
    """
    existing = _sized(home / compiled.build_name(), is_small)
    if compiled.is_whole(existing):
        return existing

    _require_tools()
    try:
        home.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(
            prefix="building-", dir=home, ignore_cleanup_errors=True
        ) as directory:
            built = _build_copy(compiled.PACKAGE, Path(directory), is_small)
            _remove_outdated(home)
            target = home / built.name
            if not compiled.is_whole(target):  # Another process may have built it meanwhile.
                shutil.rmtree(target, ignore_errors=True)
                built.rename(target)
            return target
    except OSError as error:
        raise CompileError(
            f"can't write to {home}: {error.strerror or error}; "
            f"set {compiled.VARIABLE} to another directory"
        ) from None


def ship_small_build(package: Path) -> None:
    """Add the small build to the folder `raftlog` of a new wheel. Raises CompileError, OSError."""
    _require_tools()
    with tempfile.TemporaryDirectory() as directory:
        built = _build_copy(package, Path(directory), True)
        shutil.copytree(built, compiled.small(compiled.shipped_build(package)))


def _sized(full_build: Path, is_small: bool) -> Path:
    return compiled.small(full_build) if is_small else full_build


def _remove_outdated(home: Path) -> None:
    """Remove what killed builds have left, and the builds of other source that no node uses."""
    current_name = compiled.build_name()
    for each in compiled.builds(home):
        is_current = each.name.startswith(current_name)
        if not is_current and not locks.is_locked(each / compiled.CHECKSUMS):
            shutil.rmtree(each, ignore_errors=True)
    for work in _unfinished(home):
        if time.time() - work.stat().st_mtime > _BUILD_S_MAX:
            shutil.rmtree(work, ignore_errors=True)


def _unfinished(home: Path) -> list[Path]:
    """Return the working directories of the builds that are running, or were killed."""
    return [copy.parent for copy in home.glob("building-*/raftlog")]


def _build_copy(package: Path, work: Path, is_small: bool) -> Path:
    """Compile a copy of the source in `work`, and check that the result can be imported.

    Return the directory of the binaries.
    """
    copy = shutil.copytree(package, work / "raftlog", ignore=shutil.ignore_patterns("__pycache__"))
    built = _sized(work / compiled.build_name(copy), is_small)
    modules = compiled.modules_of(built)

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
        compiled.GROUP,
        "small" if is_small else "full",
        *map(_path_of, modules),
    )
    # The import check finds the build by a hash of the source, so it needs the original file.
    init_file.write_bytes(init_content)

    (work / "built").rename(built)
    shutil.copyfile(work / _path_of(compiled.STANDALONE_MODULE), built / compiled.STANDALONE_SOURCE)
    (built / compiled.CHECKSUMS).write_bytes(compiled.checksums(built))
    _run(
        work,
        "the compiled modules can't be imported",
        _IMPORT_CHECK,
        *(modules if is_small else _NODE_MODULES),
    )
    return built


def _path_of(module: str) -> str:
    return f"{module.replace('.', '/')}.py"


def _run(work: Path, problem: str, program: str, *arguments: str) -> None:
    """Run a Python program in `work`. If it fails, raise a CompileError about `problem`."""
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
        raise CompileError(f"{problem}: {reason}")


def _outcome() -> str:
    """Say what a node would run now. Raises OSError."""
    found = compiled.find_build()
    if found is None:
        return "run the source"
    what = "the small build" if compiled.is_small(found) else "the compiled modules"
    if found.parent == compiled.home():
        return f"use {what} in {found.parent}"
    return f"use {what} of the installed wheel, in {found.parent}"


def _is_needed(*, is_small: bool) -> bool:
    """True unless nodes have such a build, or a better one. Raises OSError."""
    found = compiled.find_build()
    return found is None or (compiled.is_small(found) and not is_small)


def _build_in_background() -> None:
    """Make the full build for `raftlog up`, which shows the output. Raises as `build`."""

    def stop(*_: object) -> None:
        processes.terminate_descendants()
        raise KeyboardInterrupt

    signal.signal(signal.SIGTERM, stop)
    signals.listen_for_stop()
    processes.yield_to_all_others()
    if not _is_needed(is_small=False):
        return
    _require_tools()
    compiled.home().mkdir(parents=True, exist_ok=True)
    if locks.try_lock_directory(str(compiled.home())) is None:  # Another `up` makes it.
        return
    if memory.available_bytes() < BACKGROUND_MEMORY_BYTES_MIN:
        needed = f"{BACKGROUND_MEMORY_BYTES_MIN / 2**30:g} GiB"
        print(f"not compiling in the background, because less than {needed} of memory is available")
        return
    print("compiling all modules in the background, at the lowest priority")
    build(compiled.home())
    print("compiled all modules; the nodes use them from their next start on")


def main() -> int:
    description = (
        "Compile the modules on the path of a request, for nodes that start afterwards. "
        "Needs a C compiler, and takes a few minutes."
    )
    parser = argparse.ArgumentParser(prog="python -m raftlog.compile", description=description)
    choice = parser.add_mutually_exclusive_group()
    choice.add_argument(
        "--small", action="store_true", help="compile only the reading of records, in seconds"
    )
    choice.add_argument("--remove", action="store_true", help="remove the compiled modules instead")
    choice.add_argument("--background", action="store_true", help=argparse.SUPPRESS)
    try:
        options = parser.parse_args()
        if (
            __name__ == "__main__"
            and not sys.flags.safe_path
            and Path.cwd() == compiled.PACKAGE.parent
        ):
            # Python has found this package in the working directory. Nodes do not look there, so
            # they may use another copy.
            return subprocess.call([sys.executable, "-P", "-m", "raftlog.compile", *sys.argv[1:]])
        if compiled.is_turned_off():
            raise CompileError(f"{compiled.VARIABLE}={compiled.OFF} turns compiling off; unset it")
        if options.background:
            _build_in_background()
            return 0
        if options.remove:
            for each in (*compiled.builds(compiled.home()), *_unfinished(compiled.home())):
                shutil.rmtree(each)
        elif _is_needed(is_small=options.small):
            build(compiled.home(), is_small=options.small)
        print(f"nodes that start from now on {_outcome()}")
    except (CompileError, OSError) as error:
        print(f"error: {error}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        return 130
    return 0


if __name__ == "__main__":
    sys.exit(main())

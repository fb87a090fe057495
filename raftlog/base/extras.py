"""Packages that only some features need, and the command that adds them to this installation."""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from importlib.util import find_spec
from pathlib import Path
from types import ModuleType
from typing import Final

from raftlog.base.text.shell import shell_command
from raftlog.base.version import COMMIT, find_commit, is_source_tree

PROJECT: Final = "raftlog"
# The modules of each extra. A feature imports them late, so `require` checks them when it starts.
MODULES: Final[Mapping[str, tuple[str, ...]]] = {
    "console": ("starlette", "uvicorn", "jinja2", "confluent_kafka"),
    "http": ("httptools", "confluent_kafka"),
    "postgres": ("psycopg", "confluent_kafka"),
    "registry": (
        "starlette",
        "uvicorn",
        "confluent_kafka",
        "jsonschema_specifications",
        "google.protobuf",
        "google.type",
        "re2",
        "cachetools",
    ),
    "s3": ("obstore",),
    "tables": ("pyarrow", "numpy"),
}
# The package of each module whose package has a different name.
PACKAGES: Final = {
    "google": "protobuf",
    "google.protobuf": "protobuf",
    "google.type": "googleapis-common-protos",
    "re2": "google-re2",
}
# Older versions of these may load, and then fail in the middle of the work. pip checks the bounds
# of an extra only while it installs that extra, so a user's own version can be older.
VERSIONS_MIN: Final = {
    "deltalake": "1.7",
    "duckdb": "2.0.1",
    "obstore": "0.12.1",
    "pyarrow": "25",
    "pyiceberg": "0.12",
}


@contextmanager
def needed_for(feature: str, *, extra: str = "all") -> Iterator[None]:
    """Wrap the import of an optional package.

    If it is missing or can't be loaded, raise a ConfigError that says how to install it.
    """
    try:
        yield
    except ModuleNotFoundError as error:
        raise _config_error(missing_text(feature, error.name or "", extra=extra)) from None
    except Exception as error:  # protobuf and numpy have their own errors for versions that clash.
        module = _unloadable_module(error)
        if module is None:
            raise
        reason = str(error).strip().partition("\n")[0]
        raise _unusable(feature, module, f"{type(error).__name__}: {reason}", extra) from error


def require_version(feature: str, module: ModuleType, *, extra: str) -> None:
    """Raise ConfigError if a module is older than VERSIONS_MIN allows."""
    version_min = VERSIONS_MIN[module.__name__]
    if _numbers(module.__version__) < _numbers(version_min):
        reason = f"{module.__version__} is older than {version_min}"
        raise _unusable(feature, module.__name__, reason, extra)


def _numbers(version: str) -> list[int]:
    return [int(digits) for digits in re.findall(r"\d+", version)]


def _unloadable_module(error: Exception) -> str | None:
    """Return the module of another project whose import has raised this error, if there is one."""
    from traceback import walk_tb

    modules: list[str] = [
        frame.f_globals.get("__name__", "")
        for frame, _ in walk_tb(error.__traceback__)
        if frame.f_code.co_name == "<module>"
    ]
    if isinstance(error, ImportError) and error.name:
        modules.append(error.name)  # It has loaded, but lacks a name.
    for module in modules:
        if not module.startswith(PROJECT):
            return module
    return None


def _unusable(feature: str, module: str, reason: str, extra: str) -> Exception:
    package = _package_of(module)
    return _config_error(
        f"{feature} can't use the installed package {package} ({reason}); "
        f"install a suitable version with: {install_command(extra, package)}"
    )


def _config_error(message: str) -> Exception:
    from raftlog.base.errors import ConfigError  # The command line starts faster without it.

    return ConfigError(message)


def _package_of(module: str) -> str:
    top = module.partition(".")[0]
    return PACKAGES.get(module) or PACKAGES.get(top) or top.replace("_", "-")


def require(feature: str, *, extra: str, also: tuple[str, ...] = ()) -> None:
    """Raise ConfigError if a package of an extra is missing, or a module in `also`.

    Nothing large is imported.
    """
    with needed_for(feature, extra=extra):
        for name in MODULES[extra] + also:
            if sys.modules.get(name) is None and find_spec(name) is None:
                raise ModuleNotFoundError(name=name)


def missing_text(feature: str, module: str, *, extra: str = "all") -> str:
    """Return the message for a module that can't be imported."""
    package = _package_of(module)
    return (
        f"{feature} needs the package {package}; install it with: {install_command(extra, package)}"
    )


def install_command(extra: str, package: str) -> str:
    """Return the command that installs an extra into the running Python.

    raftlog is not on PyPI, so the command names the place that raftlog was installed from. If that
    is gone, it names the packages themselves. It names only `package` if some packages of the extra
    can't be installed on this system.
    """
    from raftlog.base.system.wheels import has_all_wheels

    if _is_run_by_uvx():
        return _uvx_command(extra, package, has_all_wheels=has_all_wheels())
    if not has_all_wheels():
        return pip_command(package)
    tree = Path(__file__).parents[2]
    if is_source_tree(tree):
        return pip_command("--editable", f"{tree}[{extra}]")
    origin = _origin()
    if origin is not None:
        return pip_command(f"{PROJECT}[{extra}] @ {origin}")
    if extra == "all":  # Its list is long, and each feature needs only one package of it.
        return pip_command(package)
    return pip_command(*(_requirements(extra) or [package]))


def _is_run_by_uvx() -> bool:
    """True if this environment is an entry of uv's cache, which only uv may change."""
    folder = Path(sys.prefix).resolve().parent
    return re.fullmatch(r"archive-v\d+", folder.name) is not None


def _uvx_command(extra: str, package: str, *, has_all_wheels: bool) -> str:
    """Return the `uvx` command that runs raftlog in an environment with the extra."""
    origin = _origin() or "SOURCE"
    if not has_all_wheels:
        return shell_command("uvx", "--from", origin, "--with", package, PROJECT, "COMMAND")
    # The new environment has nothing of this one. `all` keeps the usual features working.
    extras = "all" if extra == "all" else f"all,{extra}"
    return shell_command("uvx", "--from", f"{PROJECT}[{extras}] @ {origin}", PROJECT, "COMMAND")


def _origin() -> str | None:
    """Return a URL that installs the same raftlog again, or None if none is known."""
    try:
        return _recorded_origin()
    except OSError, LookupError, TypeError:
        # The record is damaged, or its path is in the home directory of another user.
        return None


def _recorded_origin() -> str | None:
    """Return the URL that raftlog was installed from, if it still has the same code.

    pip and uv record it in `direct_url.json` (PEP 610). Adding an extra must not change the code
    under a running cluster, so a git URL names the commit, and a directory must still be at it.
    """
    import json
    from importlib.metadata import PackageNotFoundError, distribution
    from urllib.parse import urlsplit
    from urllib.request import url2pathname

    try:
        record = json.loads(distribution(PROJECT).read_text("direct_url.json") or "")
    except PackageNotFoundError, ValueError:
        return None
    url: str = record["url"]
    if "subdirectory" in record:
        return None

    parts = urlsplit(url)
    if parts.scheme == "file":
        path = Path(url2pathname(parts.path))
        if not path.exists():
            return None
        if "dir_info" in record:
            if COMMIT is None:  # Without a commit, a change of the directory can't be detected.
                return None
            is_unchanged = is_source_tree(path) and find_commit(path / PROJECT) == COMMIT
            return url if is_unchanged else None
    if "vcs_info" in record:
        return f"{record['vcs_info']['vcs']}+{url}@{record['vcs_info']['commit_id']}"
    return url


def pip_command(*arguments: str) -> str:
    """Return `pip install` for the running Python. Environments that uv has made have no pip."""
    import shutil

    if find_spec("pip") is not None:
        return shell_command(sys.executable, "-m", "pip", "install", *arguments)
    if shutil.which("uv") is not None:
        return shell_command("uv", "pip", "install", "--python", sys.executable, *arguments)
    return shell_command("pip", "--python", sys.executable, "install", *arguments)


def _requirements(extra: str) -> list[str]:
    """Return the requirements of an extra, and those of the extras that it includes."""
    from importlib.metadata import PackageNotFoundError, requires

    try:
        lines = requires(PROJECT) or []
    except PackageNotFoundError:
        return []
    found: list[str] = []
    for line in lines:
        match = re.fullmatch(rf"""(?P<requirement>.*?)(?:;| and) extra == ["']{extra}["']""", line)
        if match is None:
            continue
        requirement = match["requirement"]
        included = re.fullmatch(rf"{PROJECT}\[(?P<extras>.*)\]", requirement)
        if included is None:
            found.append(requirement)
        else:
            for name in included["extras"].split(","):
                found += _requirements(name)
    return list(dict.fromkeys(found))

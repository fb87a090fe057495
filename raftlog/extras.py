"""Packages that only some features need, and the command that adds them to this installation."""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from importlib.util import find_spec
from pathlib import Path
from typing import Final

from raftlog.text.shell import shell_command

PROJECT: Final = "raftlog"
# What a feature imports only when it first needs it. `require` looks for these at its start.
MODULES: Final[Mapping[str, tuple[str, ...]]] = {
    "console": ("starlette", "uvicorn", "jinja2", "confluent_kafka"),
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
PACKAGES: Final = {
    "google": "protobuf",
    "google.protobuf": "protobuf",
    "google.type": "googleapis-common-protos",
    "re2": "google-re2",
}


@contextmanager
def needed_for(feature: str, *, extra: str = "all") -> Iterator[None]:
    """Surround the import of such a package.

    If it is missing, raise a ConfigError that says how to install it.
    """
    try:
        yield
    except ModuleNotFoundError as error:
        from raftlog.errors import ConfigError  # The command line starts faster without it.

        raise ConfigError(missing_text(feature, error.name or "", extra=extra)) from None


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
    top = module.partition(".")[0]
    package = PACKAGES.get(module) or PACKAGES.get(top) or top.replace("_", "-")
    return (
        f"{feature} needs the package {package}; install it with: {install_command(extra, package)}"
    )


def install_command(extra: str, package: str) -> str:
    """Return the command that installs an extra for the Python that runs.

    It installs only `package` if raftlog's own list is unknown, or if some packages of it can't be
    installed here. raftlog is not on PyPI, so the command names its source tree if it runs from
    there, and otherwise the packages themselves.
    """
    from raftlog.system.wheels import has_all_wheels

    if not has_all_wheels():
        return pip_command(package)
    tree = Path(__file__).parents[1]
    is_tree = (tree / "pyproject.toml").is_file() and (tree / "cli").is_dir()
    return pip_command(
        *(["--editable", f"{tree}[{extra}]"] if is_tree else _requirements(extra) or [package])
    )


def pip_command(*arguments: str) -> str:
    """Return `pip install` for the Python that runs. Environments that uv has made have no pip."""
    import shutil

    if find_spec("pip") is not None:
        return shell_command(sys.executable, "-m", "pip", "install", *arguments)
    if shutil.which("uv") is not None:
        return shell_command("uv", "pip", "install", "--python", sys.executable, *arguments)
    return shell_command("pip", "--python", sys.executable, "install", *arguments)


def _requirements(extra: str) -> list[str]:
    """Return the requirements of an extra of the installed raftlog, with those of the extras that
    it includes.
    """
    from importlib.metadata import PackageNotFoundError, requires

    try:
        lines = requires(PROJECT) or []
    except PackageNotFoundError:
        return []
    found: list[str] = []
    for line in lines:
        own = re.fullmatch(rf"""(.*?)(?:;| and) extra == ["']{extra}["']""", line)
        included = own and re.fullmatch(rf"{PROJECT}\[(.*)\]", own[1])
        if included:
            found += [one for name in included[1].split(",") for one in _requirements(name)]
        elif own:
            found.append(own[1])
    return list(dict.fromkeys(found))

"""The options that all commands have: where the cluster is, how to print, how long to wait.

They are accepted before and after the command's name. They are added to all commands at once, so
that no command can miss one. A command's own option overrides a common option of the same name.
A command's help hides the common options that it does not use.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple

import typer
from typer.core import TyperOption

from raftlog.clients.connection.default_cluster import BOOTSTRAP_VARIABLE, CONFIG_VARIABLE
from raftlog.clients.connection.session import BOOTSTRAP_DEFAULT, TIMEOUT_S_DEFAULT

from .numbers import SECONDS, accept_plain_numbers
from .paths import accept_home, refuse_option_as_path
from .terminal.output import print_text

UNUSED: Final = "unused_common_options"  # An attribute of the function of a command.

# The flags and the click settings of each option.
OPTIONS: Final[Mapping[str, tuple[tuple[str, ...], Mapping[str, Any]]]] = {
    "bootstrap_servers": (
        ("--bootstrap-server", "-b"),
        {
            "metavar": "HOST:PORT,…",
            "help": (
                f"The cluster's brokers, or some of them. Default: ${BOOTSTRAP_VARIABLE}, "
                f"or else {BOOTSTRAP_DEFAULT} and the other nodes of a `raftlog up` there."
            ),
        },
    ),
    "as_json": (
        ("--json",),
        {
            "is_flag": True,
            "help": "Print JSON. Records and the results of `describe` are one per line.",
        },
    ),
    "timeout_s": (
        ("--timeout",),
        {
            "metavar": SECONDS,
            "type": float,
            "help": (
                "Give up after this time without an answer. Default, also for 0: "
                f"{TIMEOUT_S_DEFAULT:g}."
            ),
        },
    ),
    "config": (
        ("--client-config",),
        {
            "metavar": "FILE",
            "help": (
                "Kafka's client properties: how to connect and log in. Default: "
                f"${CONFIG_VARIABLE}."
            ),
        },
    ),
    "profile": (
        ("--profile",),
        {
            "metavar": "NAME",
            "help": (
                "A cluster that `raftlog profile add` has named. Default: the one of `profile use`."
            ),
        },
    ),
    "version": (
        ("--version",),
        {"is_flag": True, "is_eager": True, "help": "Print the version and exit."},
    ),
    "traceback": (
        ("--traceback",),
        {"is_flag": True, "hidden": True, "help": "Print the traceback of an error."},
    ),
}
# The options that choose a cluster.
CLUSTER_CHOICE: Final = ("bootstrap_servers", "config", "profile")
# The options that matter only to a command that connects to a cluster.
CLUSTER_OPTIONS: Final = (*CLUSTER_CHOICE, "timeout_s")


class Given(NamedTuple):
    """The common options of a command line. None if an option was not given."""

    bootstrap_servers: str | None = None
    as_json: bool = False
    timeout_s: float | None = None
    config: Path | None = None
    profile: str | None = None


def add_common_options(command: Any) -> None:
    """Add the common options to a click command, and to all commands below it.

    This also gives all their path parameters the rules of paths.py.
    """
    taken = {
        flag
        for parameter in command.params
        for flag in (*parameter.opts, *parameter.secondary_opts)
    }
    unused = _unused_by(command)
    for name, (flags, settings) in OPTIONS.items():
        free = [flag for flag in flags if flag not in taken]
        if free:
            option = TyperOption(
                param_decls=[f"common_{name}", *free],
                expose_value=False,
                callback=_store_value,
                **{"hidden": name in unused, **settings},
            )
            accept_plain_numbers(option)
            command.params.append(option)
    for parameter in command.params:
        accept_home(parameter)
        refuse_option_as_path(parameter)
    for each in getattr(command, "commands", {}).values():
        add_common_options(each)


def _unused_by(command: Any) -> frozenset[str]:
    """Return the common options that a command does not use, or no command of a group."""
    members = getattr(command, "commands", {}).values()
    if members:
        return frozenset.intersection(*map(_unused_by, members))
    return frozenset(getattr(command.callback, UNUSED, ()))


def _store_value(context: Any, option: Any, value: Any) -> None:
    """Store the value of an option in the context. If it is repeated, the last value is used."""
    name = option.name.removeprefix("common_")
    if value in (None, False) or name == "traceback":  # `main` reads --traceback itself.
        return
    if name == "version":
        from raftlog.base.version import RELEASE

        print_text(RELEASE)
        raise typer.Exit
    changed: dict[str, Any] = {name: Path(value) if name == "config" else value}
    context.obj = given_to(context)._replace(**changed)


def given_to(context: Any) -> Given:
    """Return the common options of the command that runs in this context."""
    given: Given = context.obj or Given()
    return given


def ignores[Function: Callable[..., Any]](*names: str) -> Callable[[Function], Function]:
    """Return a decorator that hides these common options in a command's help.

    The command still accepts them, so that a script can give all commands the same options.
    """
    assert OPTIONS.keys() >= set(names)

    def mark(function: Function) -> Function:
        setattr(function, UNUSED, names)
        return function

    return mark

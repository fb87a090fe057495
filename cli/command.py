"""Turns a function into a command, and the common options into its session."""

from __future__ import annotations

import copy
import inspect
import os
import sys
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

import typer
from typer.core import TyperArgument, TyperCommand

from raftlog.base.text.passwords import without_passwords
from raftlog.clients.connection.default_cluster import (
    BOOTSTRAP_VARIABLE,
    choose_cluster,
    default_node_for,
)
from raftlog.clients.connection.session import TIMEOUT_S_DEFAULT, Session

from .common_options import CLUSTER_OPTIONS, Given, given_to, ignores
from .hints import hinting
from .numbers import accept_plain_numbers
from .terminal.output import StatusLine, print_text

# The commands that change nothing.
READ_ONLY_COMMANDS: Final = frozenset(
    (
        "list",
        "describe",
        "get",
        "status",
        "offsets",
        "find-hanging",
        "brokers",
        "apis",
        "can-stop",
        "log-dirs",
        "doctor",
        "consume",
        "sql",
    )
)
VALUE_NAMES: Final = {
    "str": "TEXT",
    "int": "N",
    "int range": "N",
    "float": "NUMBER",
    "float range": "NUMBER",
    "path": "PATH",
}


@dataclass(frozen=True, kw_only=True)
class CommandSession(Session):
    """The session of a command. `profile` is the name of the cluster if a profile chose it."""

    as_json: bool = False
    shows_waiting: bool = False
    profile: str | None = None
    is_chosen: bool = True  # False if nothing names a cluster, so the address is the default.

    def status(self) -> StatusLine:
        return StatusLine(enabled=self.shows_waiting)


class Command(TyperCommand):
    """A command whose help calls values TEXT or N, instead of naming their Python types."""

    def __init__(
        self, name: str | None, *, params: list[Any] | None = None, **settings: Any
    ) -> None:
        for parameter in params or ():
            if isinstance(parameter, TyperArgument):
                # The name of an argument describes its value, so the help needs no type.
                parameter.type = copy.copy(parameter.type)
                parameter.type.get_metavar = lambda *_, **__: ""  # type: ignore[method-assign]
            elif parameter.metavar is None:
                parameter.metavar = VALUE_NAMES.get(parameter.type.name)
            accept_plain_numbers(parameter)
        super().__init__(name, params=params, **settings)

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        with hinting(ctx, args):
            return super().parse_args(ctx, args)

    def collect_usage_pieces(self, ctx: Any) -> list[str]:
        """Write an argument as `TOPIC` in the usage line, where typer writes `{TOPIC}`."""
        return [piece.strip("{}") for piece in super().collect_usage_pieces(ctx)]


def command[Result](
    app: typer.Typer,
    name: str,
    *examples: str,
    is_local: bool = False,
    unused: tuple[str, ...] | None = None,
) -> Callable[[Callable[..., Result]], Callable[..., Result]]:
    """Return a decorator that registers a function as a command.

    The function's first argument is the CommandSession, which is made from the common options. Its
    other arguments are the command's own options. Its docstring is the help, and its result is the
    exit status.

    Args:
        app: The group that gets the command.
        name: The name that users type.
        examples: Command lines for the end of the help, without the word `raftlog`.
        is_local: True if the common options do not choose a cluster for the command.
        unused: The common options that its help hides. By default, a local command hides those
            of a cluster.
    """
    if unused is None:
        unused = CLUSTER_OPTIONS if is_local else ()
    shown = "".join(f"\n  raftlog {example}" for example in examples)

    def register(function: Callable[..., Result]) -> Callable[..., Result]:
        own = list(inspect.signature(function, eval_str=True).parameters.values())[1:]

        def run(context: typer.Context, **options: Any) -> Result:
            given = given_to(context)
            session = _without_cluster(given) if is_local else make_session(given)
            # Name the profile's cluster before a change, so that users notice a wrong one.
            if session.profile is not None and name not in READ_ONLY_COMMANDS:
                servers = without_passwords(session.bootstrap_servers, session.bootstrap_servers)
                print_text(f"cluster {session.profile}: {servers}", file=sys.stderr)
            return function(session, **options)

        # typer reads the options from the signature. So `run` gets the signature of the function,
        # with click's context in place of the session.
        context = inspect.Parameter(
            "context", inspect.Parameter.KEYWORD_ONLY, annotation=typer.Context
        )
        parameters = [
            context,
            *(parameter.replace(kind=inspect.Parameter.KEYWORD_ONLY) for parameter in own),
        ]
        run.__signature__ = inspect.Signature(parameters)  # type: ignore[attr-defined]
        run.__annotations__ = {parameter.name: parameter.annotation for parameter in parameters}
        run.__name__ = function.__name__

        documentation = inspect.cleandoc(function.__doc__ or "")
        if examples:
            # click does not rewrap a paragraph that starts with a backspace.
            documentation += f"\n\n\b\nExamples:{shown}"
        add_to_app = app.command(name, cls=Command, help=documentation)
        add_to_app(ignores(*unused)(run))
        return function

    return register


def _without_cluster(given: Given) -> CommandSession:
    timeout_s = TIMEOUT_S_DEFAULT if given.timeout_s is None else given.timeout_s
    return CommandSession("", as_json=given.as_json, timeout_s=timeout_s)


def make_session(given: Given) -> CommandSession:
    """Return the session that the common options describe. Raises ClientError."""
    servers, config, profile = choose_cluster(given.bootstrap_servers, given.config, given.profile)
    timeout_s = TIMEOUT_S_DEFAULT if given.timeout_s is None else given.timeout_s
    return CommandSession(
        str(servers),
        default_node=default_node_for(servers),
        as_json=given.as_json,
        timeout_s=timeout_s,
        config=config,
        config_profile=None if given.config else profile,
        shows_waiting=True,
        profile=profile,
        is_chosen=any((given.bootstrap_servers, config, profile, os.getenv(BOOTSTRAP_VARIABLE))),
    )

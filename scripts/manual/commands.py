"""The reference of the commands, from their help."""

from __future__ import annotations

import textwrap
from collections.abc import Iterable, Iterator
from typing import Any, Final

import typer
from raftlog_cli.main import TASKS, make_app

from manual.markdown import code, escaped, joined, table

COMMON: Final = "common_"  # The start of the names of the options that all commands have.


def overview() -> str:
    """Return a table of the commands by task, each with a link to its section."""
    commands = _root().command.commands
    rows = [
        (
            task if name == next(iter(names)) else "",
            f"[{name}](#raftlog-{name})",
            commands[name].help.partition("\n\n")[0],
        )
        for task, names in TASKS.items()
        for name in names
    ]
    return table(("task", "command", "purpose"), rows)


def common_options() -> str:
    root = _root()
    return _options(
        root, (parameter for parameter in root.command.params if parameter.name.startswith(COMMON))
    )


def sections() -> str:
    root = _root()
    return joined(
        block
        for names in TASKS.values()
        for name in names
        for block in _section(root, name, level=2)
    )


def _root() -> Any:
    return typer.Context(typer.main.get_command(make_app()), info_name="raftlog")


def _section(parent: Any, name: str, *, level: int) -> Iterator[str]:
    command = parent.command.commands[name]
    if command.hidden:
        return
    context = typer.Context(command, parent=parent, info_name=name)
    yield f"{'#' * level} {context.command_path}"
    subcommands = getattr(command, "commands", {})
    if not subcommands:
        yield (
            "Usage: `"
            + " ".join((context.command_path, *command.collect_usage_pieces(context)))
            + "`"
        )
    for paragraph in command.help.split("\n\n"):
        yield _paragraph(paragraph)
    yield _options(
        context,
        (parameter for parameter in command.params if not parameter.name.startswith(COMMON)),
    )
    for subcommand in subcommands:
        yield from _section(context, subcommand, level=level + 1)


def _paragraph(text: str) -> str:
    """Return a paragraph of a help text.

    One that starts with a backspace keeps its lines, as in the terminal.
    """
    if text.startswith("\b\nExamples:\n"):
        return code("sh", textwrap.dedent(text.split("\n", 2)[2]))
    return code("text", text.removeprefix("\b\n")) if text.startswith("\b") else escaped(text)


def _options(context: Any, parameters: Iterable[Any]) -> str:
    """Return a table of the options, and of the arguments that have a help text.

    It is empty if there are none.
    """
    shown = [
        parameter
        for parameter in parameters
        if not parameter.hidden and (parameter.help or parameter.param_type_name == "option")
    ]
    rows = [
        (f"`{names}`", meaning)
        for names, meaning in (parameter.get_help_record(context) for parameter in shown)
    ]
    return table(("option", "meaning"), rows) if rows else ""

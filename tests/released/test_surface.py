"""The public interface stays compatible.

It consists of the commands, options and settings, and the names and arguments of `raftlog` and
`raftlog.testing`. `surface.txt` has one line for each promise. A line goes only together with an
upgrade step in the changelog. If this test fails because something is new, add it with:

    PYTHONPATH=scripts python tests/released/test_surface.py
"""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import typer
from manual.python_names import Reference, is_public
from raftlog_cli.main import make_app

import raftlog.testing
import raftlog.types
from raftlog.base.config import client_metrics, group, ignored, node, topic
from raftlog.pipelines.job_state.problems import Cause
from raftlog.pipelines.jobs.sink.stores.store import TOPIC_ID
from raftlog.pipelines.tables.columns import OF_RECORD, TOPIC_PARTITION
from raftlog.testing import plugin

RECORD = Path(__file__).with_name("surface.txt")
SETTINGS = {
    "node": node.KEYS.keys() | ignored.NAMES.keys(),
    "topic": topic.KEYS,
    "group": group.KEYS,
    "client-metrics": client_metrics.KEYS,
}


def of_command(name: str, command: Any) -> Iterator[str]:
    yield f"command {name}"
    arguments = [
        parameter for parameter in command.params if parameter.param_type_name == "argument"
    ]
    for position, _ in enumerate(arguments, 1):
        yield f"command {name} <argument {position}>"
    for parameter in command.params:
        for option in (*parameter.opts, *parameter.secondary_opts):
            if option.startswith("-"):
                yield f"command {name} {option}"
    for part_name, part in getattr(command, "commands", {}).items():
        yield from of_command(f"{name} {part_name}", part)


def of_callable(name: str, function: Any) -> Iterator[str]:
    yield f"testing {name}"
    is_error = inspect.isclass(function) and issubclass(function, BaseException)
    for parameter in () if is_error else inspect.signature(function).parameters.values():
        if parameter.name != "self" and parameter.kind is not parameter.VAR_KEYWORD:
            yield f"testing {name} {parameter.name}"


def of_testing() -> Iterator[str]:
    for name in raftlog.testing.__all__:
        thing = getattr(raftlog.testing, name)
        yield from of_callable(name, thing)
        for member in dir(thing) if inspect.isclass(thing) else ():
            if member.startswith("_") or hasattr(BaseException, member) or hasattr(tuple, member):
                continue
            value = getattr(thing, member)
            yield from (
                of_callable(f"{name}.{member}", value)
                if inspect.isroutine(value)
                else (f"testing {name}.{member}",)
            )
    for name in vars(plugin):
        if name.startswith("raftlog_"):
            yield f"testing fixture {name}"


def of_library() -> Iterator[str]:
    """The names of `raftlog`, its functions and methods with their arguments, the fields of all
    that they take and return, and the columns.
    """
    yield from (f"python {name}" for name in raftlog.__all__)
    yield from (f"python types.{name}" for name in raftlog.types.__all__)
    yield from (f"problem {code}" for code in Cause)
    for function in (raftlog.awork, raftlog.read, raftlog.work, raftlog.write):
        yield from (
            f"python {function.__name__} {argument}"
            for argument in inspect.signature(function).parameters
        )
    yield from (f"column {name}" for name in (*OF_RECORD, TOPIC_ID, TOPIC_PARTITION))
    for name, method in inspect.getmembers(raftlog.Admin, inspect.isfunction):
        if name == "__init__" or not name.startswith("_"):
            yield f"python Admin.{name}"
            yield from (
                f"python Admin.{name} {argument}"
                for argument in list(inspect.signature(method).parameters)[1:]
            )
    reference = Reference(("raftlog.",), described=set())
    # Follows the annotations, as the manual does.
    list(reference.with_their_types([raftlog.Admin]))
    for kind in filter(inspect.isclass, reference.described):
        members = {
            *dir(kind),
            *(name for base in kind.__mro__ for name in vars(base).get("__annotations__", ())),
        } - {*dir(tuple), *dir(Exception)}
        if issubclass(kind, dict):
            members -= set(dir(dict))
        yield from (
            f"python result {kind.__name__}.{member}"
            for member in members
            if is_public(kind, member)
        )


def surface() -> set[str]:
    """Return all that the project offers to programs now."""
    lines = {f"setting {kind} {name}" for kind, keys in SETTINGS.items() for name in keys}
    return (
        lines
        | set(of_command("raftlog", typer.main.get_command(make_app())))
        | set(of_testing())
        | set(of_library())
    )


def recorded() -> set[str]:
    return set(RECORD.read_text(encoding="utf-8").splitlines())


def test_nothing_that_was_released_has_vanished() -> None:
    assert recorded() - surface() == set()


def test_everything_that_is_released_is_recorded() -> None:
    assert surface() - recorded() == set(), (
        "run: PYTHONPATH=scripts python tests/released/test_surface.py"
    )


if __name__ == "__main__":
    RECORD.write_text(
        "".join(f"{line}\n" for line in sorted(recorded() | surface())), encoding="utf-8"
    )

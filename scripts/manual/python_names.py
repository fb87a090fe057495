"""The reference of the public Python names, from their signatures and docstrings.

It follows the annotations of the exported names, so that each type that a program gets or passes is
described too.
"""

from __future__ import annotations

import ast
import inspect
import re
import textwrap
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from enum import Enum
from functools import cache, cached_property
from importlib import import_module
from importlib.util import resolve_name
from itertools import takewhile
from types import ModuleType
from typing import Any, Final

import raftlog
import raftlog.testing
from manual.markdown import code, escaped, joined, table
from raftlog.testing import plugin
from raftlog.testing.clock import ClusterClock

WIDTH: Final = 80  # The longest line of a signature. Longer ones must be scrolled on the site.
# The sections of a docstring that become lists. Each entry is an indented `name: text`.
LIST_SECTIONS: Final = ("Args:", "Attributes:", "Raises:")
SUBJECTS: Final = {
    "DeadLetterAdmin": "dead letters",
    "AclAdmin": "ACLs",
    "ClusterAdmin": "cluster",
    "QuorumAdmin": "quorum",
    "HistoryAdmin": "history",
    "Connected": "connections",
    "Admin": "apply, health and jobs",
}


def library() -> str:
    """Return the sections on `Admin`, on the other names of `raftlog`, and on their types."""
    exported = [getattr(raftlog, name) for name in raftlog.__all__]
    errors = [
        thing for thing in exported if inspect.isclass(thing) and issubclass(thing, Exception)
    ]
    reference = Reference(("raftlog.",), described=set(exported))
    blocks = ["## raftlog.Admin", *reference.constructor(raftlog.Admin)]
    families = {
        _title(family): _own_methods(family)
        for family in (*raftlog.Admin.__mro__[1:-1], raftlog.Admin)
    }
    links = [
        (title, ", ".join(f"[{name}](#admin{name})" for name in methods))
        for title, methods in families.items()
        if methods
    ]
    blocks.append(table(("subject", "methods"), links))
    for methods in families.values():
        blocks += reference.members(raftlog.Admin, methods, level=3)
    rows = [
        (f"`raftlog.{error.__name__}`", f"`{error.__base__.__name__}`", _doc(error))
        for error in errors
    ]
    functions = [thing for thing in exported if inspect.isfunction(thing)]
    blocks += [
        "## Topics as tables",
        *reference.section(raftlog.read),
        *reference.section(raftlog.write),
        "## Work queues",
        *reference.section(raftlog.work),
        *reference.section(raftlog.awork),
    ]
    blocks += [
        "## Errors",
        table(("error", "subclass of", "meaning"), rows),
        "## Results and arguments",
    ]
    others = [thing for thing in exported if thing not in (raftlog.Admin, *errors, *functions)]
    return joined([*blocks, *reference.with_their_types(others)])


def test_kit() -> str:
    """Return the sections on the names of `raftlog.testing`, and on its fixtures."""
    exported = [*(getattr(raftlog.testing, name) for name in raftlog.testing.__all__), ClusterClock]
    reference = Reference(("raftlog.testing.", "raftlog.base.ids"), described=set(exported))
    fixtures = [
        (f"`{name}`", _doc(fixture))
        for name, fixture in vars(plugin).items()
        if name.startswith("raftlog_")
    ]
    return joined(
        [
            "## raftlog.testing",
            "### Fixtures",
            table(("fixture", "gives"), fixtures),
            *reference.with_their_types(exported),
        ]
    )


def is_public(cls: type, member: str) -> bool:
    """False also for a field that raftlog's own modules share, and that its metadata marks so."""
    declared = getattr(cls, "__dataclass_fields__", {}).get(member)
    return not member.startswith("_") and not (declared and declared.metadata.get("is_internal"))


@dataclass
class Reference:
    """Describes classes and functions, and collects the types from `packages` that they name."""

    packages: tuple[str, ...]
    described: set[Any]
    waiting: list[Any] = field(default_factory=list)
    aliases: dict[str, str] = field(default_factory=dict)

    def with_their_types(self, things: Iterable[Any]) -> Iterator[str]:
        """Describe these things and all collected types, sorted by name, and then the aliases."""
        self.waiting += things
        sections = []
        while self.waiting:
            thing = self.waiting.pop()
            sections.append((thing.__name__, list(self.section(thing))))
        for _, blocks in sorted(sections):
            yield from blocks
        if self.aliases:
            yield "### Type aliases"
            yield code(
                "python",
                "\n".join(f"{name} = {value}" for name, value in sorted(self.aliases.items())),
            )

    def section(self, thing: Any) -> Iterator[str]:
        yield f"### {thing.__name__}"
        if inspect.isclass(thing):
            yield from self.constructor(thing)
            yield from self.members(
                thing,
                {
                    name: member
                    for base in reversed(_bases(thing))
                    for name, member in vars(base).items()
                },
                level=4,
            )
        else:
            yield from (code("python", self.signature(thing, thing.__name__)), _prose(thing))

    def constructor(self, cls: type) -> Iterator[str]:
        """Describe a class with its fields.

        If it is exported and has a documented constructor, describe that too.
        """
        fields = [line for base in reversed(_bases(cls)) for line in self.fields(base)]
        create = cls.__init__
        is_exported = cls.__name__ in (*raftlog.__all__, *raftlog.testing.__all__)
        is_created_by_users = is_exported and inspect.isfunction(create)
        if fields:
            yield code("python", "\n    ".join([f"class {cls.__name__}:", *fields]))
        yield _prose(cls)
        if is_created_by_users and create.__doc__ and create.__code__.co_filename.endswith(".py"):
            yield from (code("python", self.signature(create, cls.__name__)), _prose(create))

    def fields(self, cls: type) -> Iterator[str]:
        """Yield the lines that declare public fields or enum members, with their comments."""
        source = textwrap.dedent(inspect.getsource(cls))
        lines = source.splitlines()
        for statement in ast.parse(source).body[0].body:
            if isinstance(statement, ast.AnnAssign) and is_public(cls, statement.target.id):
                self.note(ast.unparse(statement.annotation), inspect.getmodule(cls))
                yield from _comment_above(lines, statement)
                _, hash_sign, comment = lines[statement.end_lineno - 1].partition("  # ")
                yield (
                    f"{statement.target.id}: "
                    f"{ast.unparse(statement.annotation)}{hash_sign}{comment}"
                )
            elif isinstance(statement, ast.Assign) and issubclass(cls, Enum):
                yield from _comment_above(lines, statement)
                yield lines[statement.lineno - 1].strip()

    def members(self, cls: type, declared: Mapping[str, Any], *, level: int) -> Iterator[str]:
        """Describe the public methods and properties, among `declared`.

        Methods that wrap another one are only listed.
        """
        wrapping = []
        for name, member in declared.items():
            is_property = isinstance(member, property | cached_property)
            function = (
                (getattr(member, "fget", None) or member.func)
                if is_property
                else getattr(member, "__func__", member)
            )
            if name.startswith("_") or not inspect.isfunction(function):
                continue
            owner, _, _ = function.__qualname__.partition(".")
            if owner not in {base.__name__ for base in _bases(cls)}:
                wrapping.append(f"`{function.__qualname__}`")
                continue
            signature = self.signature(function, name)
            if is_property:
                signature = f"{name}: {function.__annotations__['return']}"
            elif isinstance(member, classmethod | staticmethod):
                signature = f"@{type(member).__name__}\n{signature}"
            yield from (
                f"{'#' * level} {cls.__name__}.{name}",
                code("python", signature),
                _prose(function),
            )
        if wrapping:
            yield f"#### Other methods of {cls.__name__}"
            yield textwrap.fill(
                "These methods have the same names and arguments here, and are awaited: "
                f"{', '.join(wrapping)}.",
                WIDTH,
            )

    def signature(self, function: Any, name: str) -> str:
        """Return the signature as a stub, without `self`, and with the values of the defaults."""
        signature = inspect.signature(function)
        for annotation in function.__annotations__.values():
            self.note(annotation, inspect.getmodule(inspect.unwrap(function)))
        parameters = [
            parameter.replace(
                annotation=_Source.of_annotation(parameter.annotation),
                default=_Source.of_default(parameter.default),
            )
            for parameter in signature.parameters.values()
            if parameter.name not in ("self", "cls")
        ]
        start = f"{'async ' * inspect.iscoroutinefunction(function)}def {name}("
        end = (
            "): ..."
            if function.__name__ == "__init__"
            else f") -> {signature.return_annotation}: ..."
        )
        listed = str(inspect.Signature(parameters))[1:-1]
        if len(start + listed + end) <= WIDTH:
            return start + listed + end
        for parameter in parameters:  # Lines break only between parameters.
            listed = listed.replace(str(parameter), str(parameter).replace(" ", "\0"))
        lines = textwrap.fill(
            listed,
            WIDTH,
            initial_indent="    ",
            subsequent_indent="    ",
            break_long_words=False,
            break_on_hyphens=False,
        )
        return "\n".join((start, lines.replace("\0", " "), end))

    def note(self, annotation: str, module: ModuleType) -> None:
        """Collect the classes and type aliases that an annotation in this module names."""
        for name in re.findall(r"\b[A-Z]\w*", annotation):
            home, statement = _definition(name, module) or (None, None)
            if home is None or not home.__name__.startswith(self.packages) or name in self.aliases:
                continue
            if isinstance(statement, ast.ClassDef):
                if (cls := getattr(home, name)) not in self.described:
                    self.described.add(cls)
                    self.waiting.append(cls)
            elif not isinstance(statement.value, ast.Call):
                self.aliases[name] = ast.unparse(statement.value)
                self.note(self.aliases[name], home)


class _Source(str):
    """Text that a signature prints without quotes."""

    __repr__ = str.__str__

    @classmethod
    def of_annotation(cls, annotation: Any) -> Any:
        return cls(annotation) if isinstance(annotation, str) else annotation

    @classmethod
    def of_default(cls, value: Any) -> Any:
        """Return a default as source code, without memory addresses, which vary between runs."""
        if value is inspect.Parameter.empty:
            return value
        text = re.sub(r"<function (\w+) at \w+>", r"\1", repr(value))
        return cls("..." if text.startswith("<") else text.replace("mappingproxy({})", "{}"))


def _definition(name: str, module: ModuleType) -> tuple[ModuleType, Any] | None:
    """Return the module and the statement that define a name of raftlog.

    Imports only for type checkers count, too.
    """
    for statement in _statements(module):
        match statement:
            case (
                ast.ClassDef(name=defined)
                | ast.TypeAlias(name=ast.Name(id=defined))
                | ast.AnnAssign(target=ast.Name(id=defined))
                | ast.Assign(targets=[ast.Name(id=defined)])
            ):
                if defined == name:
                    return module, statement
            case ast.ImportFrom(names=imports):
                origin = resolve_name(
                    "." * statement.level + (statement.module or ""), module.__package__
                )
                for imported in imports:
                    if (imported.asname or imported.name) == name and origin.startswith("raftlog"):
                        return _definition(imported.name, import_module(origin))
    return None


@cache
def _statements(module: ModuleType) -> list[ast.stmt]:
    body = ast.parse(inspect.getsource(module)).body
    return [
        inner
        for statement in body
        for inner in (statement.body if isinstance(statement, ast.If) else [statement])
    ]


def _bases(cls: type) -> list[type]:
    return [base for base in cls.__mro__ if base.__module__.startswith("raftlog")]


def _title(family: type) -> str:
    """Return the subject of a family of methods: `topics` for `TopicAdmin`."""
    return SUBJECTS.get(family.__name__, f"{family.__name__.removesuffix('Admin').lower()}s")


def _own_methods(family: type) -> dict[str, Any]:
    """Return the public methods that a family adds to those of its bases."""
    return {
        name: member
        for name, member in vars(family).items()
        if not name.startswith("_") and not hasattr(family.__base__, name)
    }


def _doc(thing: Any) -> str:
    """Return the docstring that the source has.

    Dataclasses and named tuples make one up if there is none.
    """
    text = thing.__doc__ or ""
    return (
        ""
        if inspect.isclass(thing) and text.startswith(f"{thing.__name__}(")
        else inspect.cleandoc(text)
    )


def _prose(thing: Any) -> str:
    """Return a docstring as Markdown."""
    return "\n\n".join(_paragraph(text) for text in _doc(thing).split("\n\n"))


def _paragraph(text: str) -> str:
    """Return one paragraph of a docstring as Markdown.

    A section such as `Args:` becomes a list. Other paragraphs that are indented or have columns
    keep their layout.
    """
    heading, _, entries = text.partition("\n")
    if heading in LIST_SECTIONS:
        return f"**{heading}**\n\n{_bullet_list(entries)}"
    if "   " in text:
        return code("text", textwrap.dedent(text))
    return escaped(text)


def _bullet_list(entries: str) -> str:
    """Return a list with one line for each `name: text`. Deeper lines continue an entry."""
    items = []
    for entry in re.split(r"\n(?=\S)", textwrap.dedent(entries)):
        names, separator, text = " ".join(entry.split()).partition(": ")
        if separator:
            quoted = ", ".join(f"`{name.strip('`')}`" for name in names.split(", "))
            items.append(f"- {quoted}: {escaped(text)}")
        else:
            items.append(f"- {escaped(names)}")
    return "\n".join(items)


def _comment_above(lines: list[str], statement: ast.stmt) -> list[str]:
    """Return the lines of the comment that stands directly above a statement."""
    upwards = (line.strip() for line in reversed(lines[: statement.lineno - 1]))
    comment = list(takewhile(lambda line: line.startswith("#"), upwards))
    return comment[::-1]

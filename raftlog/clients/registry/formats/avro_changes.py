"""PURE. Compares two Avro schemas by the schema resolution rules of Avro for Java."""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache
from typing import Final

from raftlog.clients.registry.formats.avro_types import CONTAINERS, PRIMITIVES, AvroType
from raftlog.clients.registry.formats.limits import Work, quoted
from raftlog.clients.registry.formats.needs import Need, unmet

READERS: Final = {  # Type promotion: for each writer type, the other types that can read it.
    "int": ("long", "float", "double"),
    "long": ("float", "double"),
    "float": ("double",),
    "string": ("bytes",),
    "bytes": ("string",),
}
ITEM_STEPS: Final = 0.1  # The cost of looking at one field or branch.


def problems(*, reader: AvroType, writer: AvroType, work: Work) -> list[str]:
    """Return why the reader can't read all data of the writer.

    Raises ValueError if `work` is used up.
    """
    return [
        f"{problem} (at {path or '/'})"
        for path, problem in unmet((reader, writer), _Comparison(work).needs_of, work)
    ]


class _Comparison:
    """A question (see needs.py) is a pair of types: can the reader read the writer's data?"""

    def __init__(self, work: Work) -> None:
        self._work = work
        self._branches = cache(_branches_by_name)
        self._aliases = cache(lambda kind: frozenset(kind.aliases))

    def needs_of(self, pair: tuple[AvroType, AvroType]) -> Iterator[Need]:
        reader, writer = pair
        if writer.kind == "union":
            self._work.spend(len(writer.branches) * ITEM_STEPS)
            for index, branch in enumerate(writer.branches):
                if reader.kind == "union":
                    yield from self._of_union(reader, branch, f"/{index}")
                else:
                    yield Need(f"/{index}", [(reader, branch)])
        elif reader.kind == "union":
            yield from self._of_union(reader, writer, "")
        elif reader.kind != writer.kind:
            if reader.kind not in READERS.get(writer.kind, ()):
                yield Need(
                    problem=(
                        f"type mismatch: reader type {reader.kind} is not compatible with writer "
                        f"type {writer.kind}"
                    )
                )
        elif reader.kind in CONTAINERS:
            yield Need(f"/{CONTAINERS[reader.kind]}", [(reader.items, writer.items)])
        elif reader.short_name != writer.short_name and writer.name not in self._aliases(reader):
            yield Need(
                "/name", problem=f"name mismatch: expected {writer.name}, or an alias for it"
            )
        elif reader.kind == "record":
            yield from self._of_record(reader, writer)
        elif reader.kind == "fixed" and reader.size != writer.size:
            yield Need(
                "/size", problem=f"fixed size mismatch: expected {writer.size}, found {reader.size}"
            )
        elif reader.kind == "enum" and not isinstance(reader.source.get("default"), str):
            # An enum with a default can read unknown symbols, so only others are checked.
            self._work.spend((len(reader.symbols) + len(writer.symbols)) * ITEM_STEPS / 10)
            if missing := set(writer.symbols).difference(reader.symbols):
                yield Need("/symbols", problem=f"missing enum symbols: {quoted(sorted(missing))}")

    def _of_union(self, reader: AvroType, writer: AvroType, place: str) -> Iterator[Need]:
        branches = self._branches(reader)
        # The keys are those of `_branches_by_name`.
        if writer.name:
            names = [f"={writer.name}", f"*{writer.short_name}"]
        else:
            names = [writer.kind, *READERS.get(writer.kind, ())]
        found = [branches[name] for name in names if name in branches]
        if not found:
            yield Need(
                place,
                problem=(
                    "missing union branch: the reader lacks the writer's type "
                    f"{writer.name or writer.kind}"
                ),
            )
        elif writer.kind not in PRIMITIVES:
            yield Need(place, ((branch, writer) for similar in found for branch in similar))

    def _of_record(self, reader: AvroType, writer: AvroType) -> Iterator[Need]:
        self._work.spend((len(reader.fields) + len(writer.fields)) * ITEM_STEPS)
        written = {field.name: field for field in writer.fields}
        for index, field in enumerate(reader.fields):
            names = (field.name, *field.aliases)
            self._work.spend((len(names) - 1) * ITEM_STEPS)
            found = [written[name] for name in dict.fromkeys(names) if name in written]
            if len(found) > 1:
                first, second, *_ = found
                yield Need(
                    f"/fields/{index}",
                    problem=(
                        f"ambiguous alias: {field.name} matches both {first.name} and {second.name}"
                    ),
                )
            elif not found:
                if not field.has_default:
                    yield Need(
                        f"/fields/{index}",
                        problem=f"reader field missing default value: {field.name}",
                    )
            elif field.type.kind not in PRIMITIVES or field.type.kind != found[0].type.kind:
                yield Need(f"/fields/{index}/type", [(field.type, found[0].type)])


def _branches_by_name(union: AvroType) -> dict[str, list[AvroType]]:
    """Index the branches of a union by what they can read.

    A key is the kind of an unnamed type, `=` and a full name, or `*` and a name in any namespace.
    """
    found: dict[str, list[AvroType]] = {}
    for branch in union.branches:
        names = [branch.kind]
        if branch.name:
            full_names = (branch.name, *branch.aliases)
            names = [f"*{branch.short_name}", *(f"={name}" for name in full_names)]
        for name in names:
            found.setdefault(name, []).append(branch)
    return found

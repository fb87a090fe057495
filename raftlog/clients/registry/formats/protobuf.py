"""PURE. Protobuf schemas.

confluent-kafka registers a schema as a compiled descriptor in base64. The registry stores every
schema as text, because people and Java's clients read text.
"""

from __future__ import annotations

import base64
import hashlib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Final

from google.protobuf.descriptor_pb2 import FileDescriptorProto
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.message import DecodeError

from raftlog.clients.registry.formats import FOLDED, ParsedSchema
from raftlog.clients.registry.formats.limits import (
    Work,
    checked_size,
    quoted,
    refusing_deep_nesting,
)
from raftlog.clients.registry.formats.protobuf_changes import problems
from raftlog.clients.registry.formats.protobuf_imports import file_defining, well_known
from raftlog.clients.registry.formats.protobuf_names import (
    Names,
    check_compiled,
    check_maps,
    check_new,
    resolve,
)
from raftlog.clients.registry.formats.protobuf_options import Options, pool_of
from raftlog.clients.registry.formats.protobuf_parser import parse_file
from raftlog.clients.registry.formats.protobuf_text import Writer
from raftlog.clients.registry.formats.protobuf_tokens import check_definitions

MAIN_FILE: Final = "schema.proto"  # The name of the schema among its imports.
SERIALIZED: Final = "serialized"
# The memory per byte of a compiled file. Its names may be much longer than in the text.
MEMORY_PER_BYTE: Final = 4
MEMORY_PER_WELL_KNOWN_BYTE: Final = 30


class Protobuf:
    """A parsed Protobuf schema.

    `files` has the descriptors of the imports, each after its own imports, and then the schema's.
    """

    @refusing_deep_nesting()
    def __init__(self, text: str, references: Mapping[str, str], *, is_new: bool = True) -> None:
        """Raises ValueError.

        A schema that is not new may have mistakes and missing imports.
        """
        self._size_bytes = checked_size(text, references)
        if is_new:
            check_definitions(text, MAIN_FILE)
        self._linked = _Linked(text, references, is_strict=is_new)
        self.files = self._linked.files
        self.text = self._linked.written()
        if is_new:
            checked_size(self.text, references)

        # A compiled schema or an explicit map entry may change when it is written as text. So parse
        # the written text again: that is what will be stored.
        if self._linked.is_compiled or "map_entry" in text:
            try:
                self._linked = _Linked(self.text, references, is_strict=is_new)
                self.text = self._linked.written()
            except ValueError:
                if is_new:
                    raise

        self.extra_bytes = sum(
            file.ByteSize()
            * (
                MEMORY_PER_BYTE
                if file is self.files[-1] or file.name in references
                else MEMORY_PER_WELL_KNOWN_BYTE
            )
            for file in self.files
        )

    @property
    def _record_file(self) -> FileDescriptorProto:
        """The file whose messages the message indexes in records refer to.

        If the schema is only one `import public`, that is the imported file.
        """
        own = self.files[-1]
        has_definitions = own.message_type or own.enum_type or own.service or own.extension
        if has_definitions or not len(own.dependency) == len(own.public_dependency) == 1:
            return own
        (imported,) = own.dependency
        for file in self.files:
            if file.name == imported and (file.message_type or file.enum_type):
                return file
        return own

    def pool(self) -> DescriptorPool:
        """Return the schema and its imports in Protobuf's library, for reading and writing records.

        Raises ValueError.
        """
        return pool_of(self.files)

    def normalized(self) -> str:
        """Return the text with sorted imports, fields and enum values."""
        return self._linked.written(normalize=True)

    def fingerprint(self) -> bytes:
        return hashlib.sha256(self.text.encode()).digest()

    def problems_reading(self, older: ParsedSchema) -> list[str]:
        assert isinstance(older, Protobuf)
        work = Work("the comparison", self._size_bytes + older._size_bytes)
        return problems([*older.files, older._record_file], [*self.files, self._record_file], work)

    def formatted(self, name: str) -> str:
        if name == FOLDED:
            return self._linked.written(folds_maps=True)
        if name != SERIALIZED:
            return self.text

        file = FileDescriptorProto()
        file.CopyFrom(self.files[-1])
        file.name = "default"  # As Confluent's registry calls it.
        return base64.b64encode(file.SerializePartialToString()).decode()


class _Linked:
    """A schema and its imports, with the full names of types and the values of options."""

    def __init__(self, text: str, references: Mapping[str, str], *, is_strict: bool) -> None:
        loader = _Loader(references, is_strict=is_strict)
        main = loader.load(text)
        self.is_compiled = not any(file is main for file in loader.parsed)
        self._names = loader.names()
        self._maps = loader.maps
        self._add_omitted_imports(loader, main)

        self.files: Sequence[FileDescriptorProto] = list(loader.files.values())
        self._options = Options(self.files, self._names)
        unchecked = [file for file in self.files if file.name not in loader.linked]
        for file in unchecked:
            self._names.link(file, is_strict=is_strict and file is main)
        for file in loader.parsed:
            self._options.interpret(file, custom=False)
        for file in unchecked:
            check_maps(file)
        if is_strict:
            check_new(main, self._names)

        # Custom options need Protobuf's library, which refuses files with missing imports.
        imports = list(main.dependency)
        public_imports = list(main.public_dependency)
        loader.drop_missing_imports()
        for file in loader.parsed:
            self._options.interpret(file, custom=True)

        # The written text keeps all imports, including the missing ones.
        self._file = main
        if main.dependency != imports:
            self._file = FileDescriptorProto()
            self._file.CopyFrom(main)
            self._file.dependency[:] = imports
            self._file.public_dependency[:] = public_imports

    def _add_omitted_imports(self, loader: _Loader, main: FileDescriptorProto) -> None:
        """Add the imports that the schema needs but omits, as Confluent's registry allows."""
        omitted = dict.fromkeys(loader.files_defining(list(self._names.unknown(main))))
        if not omitted.keys() <= loader.files.keys():
            main.dependency.extend(name for name in omitted if name not in loader.files)
            loader.add(main)
            self._names = loader.names()

    @refusing_deep_nesting()
    def written(self, *, normalize: bool = False, folds_maps: bool = False) -> str:
        return Writer(
            self._file,
            self._names,
            self._options,
            self._maps,
            normalize=normalize,
            folds_maps=folds_maps,
        ).text()


class _Loader:
    """Reads a schema, and the files that it imports."""

    def __init__(self, references: Mapping[str, str], *, is_strict: bool) -> None:
        self._references = references
        self._is_strict = is_strict
        self.files: dict[str, FileDescriptorProto] = {}
        self.parsed: list[FileDescriptorProto] = []  # The files that were parsed from text.
        self.maps: set[str] = set()  # The messages that stand for a `map<…>` in a text.
        self.linked: set[str] = set()  # The well-known files that came compiled and linked.

    def load(self, text: str) -> FileDescriptorProto:
        """Read a schema and its imports, and return the schema's file. Raises ValueError."""
        name = MAIN_FILE
        while name in self._references:
            name = f"_{name}"
        main = self._read(text, name)
        self.add(main)
        return main

    def add(self, main: FileDescriptorProto) -> None:
        """Read the imports that are not read yet, and put the schema after them.

        Raises ValueError.
        """
        self.files.pop(main.name, None)
        # A depth-first search. `path` has the open files, each with its remaining imports.
        path: dict[str, tuple[FileDescriptorProto, Iterator[str]]] = {
            main.name: (main, iter(main.dependency))
        }
        while path:
            file, imports = path[next(reversed(path))]
            needed = next((one for one in imports if one not in self.files), None)
            if needed is None:
                name, _ = path.popitem()
                self.files[name] = file
            elif needed in path:
                raise ValueError(f"{quoted(needed)} imports itself")
            elif (found := self._imported(needed)) is not None:
                path[needed] = (found, iter(found.dependency))
            elif self._is_strict and file is main:
                raise ValueError(
                    f"import {quoted(needed)}: File not found. It must be in `references`, "
                    "unless it is one of the well-known files"
                )

    def files_defining(self, unknown: Sequence[tuple[str, str]]) -> Iterator[str]:
        """Yield the files that define these names in their scopes.

        Confluent's registry finds these files even without an import.
        """
        files_by_type = self._types_not_imported() if unknown else {}
        for name, scope in unknown:
            full_name = resolve(name, scope, files_by_type)
            file = file_defining(name) if full_name is None else files_by_type[full_name]
            if file is not None:
                yield file

    def _types_not_imported(self) -> dict[str, str]:
        """Return the reference that defines each type, among those that no file imports."""
        found: dict[str, str] = {}
        for reference, text in self._references.items():
            if reference not in self.files:
                names = Names()
                with suppress(ValueError):  # A damaged reference matters only if it is needed.
                    names.define(_Loader({}, is_strict=False)._read(text, reference))
                for name in names.types:
                    found.setdefault(name, reference)
        return found

    def names(self) -> Names:
        found = Names()
        for file in self.files.values():
            found.define(file)
        return found

    def drop_missing_imports(self) -> None:
        for file in self.files.values():
            if not all(name in self.files for name in file.dependency):
                file.dependency[:] = [name for name in file.dependency if name in self.files]
                file.ClearField("public_dependency")
                file.ClearField("weak_dependency")

    def _imported(self, name: str) -> FileDescriptorProto | None:
        source = self._references.get(name, None) or well_known(name)
        if isinstance(source, bytes):
            self.linked.add(name)
            file = FileDescriptorProto.FromString(source)
            file.name = name
            return file
        return None if source is None else self._read(source, name)

    def _read(self, text: str, name: str) -> FileDescriptorProto:
        """Read a file that is either a descriptor in base64, or text."""
        try:
            file = FileDescriptorProto.FromString(base64.b64decode(text, validate=True))
        except DecodeError, ValueError:
            file, maps = parse_file(text, name)
            self.parsed.append(file)
            self.maps |= maps
            return file
        file.name = name
        file.ClearField("source_code_info")
        check_compiled(file)
        return file

"""PURE. Resolves the type names in Protobuf files, and refuses files that no program could use."""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator, Sequence
from functools import cache
from itertools import accumulate
from typing import Any, Final

from google.protobuf.descriptor_pb2 import (
    DescriptorProto,
    EnumDescriptorProto,
    FieldDescriptorProto,
    FileDescriptorProto,
)

from raftlog.clients.registry.formats.limits import (
    MESSAGE_DEPTH_MAX,
    NAME_LENGTH_MAX,
    NAMES_BYTES_MAX,
    TooLarge,
    quoted,
)
from raftlog.clients.registry.formats.protobuf_parser import (
    EDITIONS,
    KNOWN_EDITIONS,
    NAMED,
    PROTO2,
    PROTO3,
    TAG_MAX,
)
from raftlog.clients.registry.formats.protobuf_tokens import NAME, WORD

Field = FieldDescriptorProto

TAGS_OF_PROTOBUF: Final = range(19_000, 20_000)  # The field numbers that Protobuf reserves.
# The types that the key of a map can't have.
NO_KEYS: Final = (Field.TYPE_FLOAT, Field.TYPE_DOUBLE, Field.TYPE_BYTES, *NAMED)


def joined(scope: str, name: str) -> str:
    return f"{scope}.{name}" if scope else name


def scopes_of(file: FileDescriptorProto) -> Iterator[tuple[str, Any]]:
    """Yield the file with its package, and each message with its full name. Raises ValueError."""
    yield file.package, file
    waiting = [(file.package, message, 1) for message in reversed(file.message_type)]
    while waiting:
        scope, message, depth = waiting.pop()
        name = joined(scope, message.name)
        if depth > MESSAGE_DEPTH_MAX + 1:  # The entries of a map add one.
            raise ValueError(
                "the schema is nested too deeply; "
                f"the limit is {MESSAGE_DEPTH_MAX} messages within each other"
            )
        yield name, message
        waiting += [(name, nested, depth + 1) for nested in reversed(message.nested_type)]


def resolve(name: str, scope: str, known: Container[str]) -> str | None:
    """Return the full name that a name refers to in a scope, or None.

    If only the first part of the name exists in an inner scope, the search continues in the outer
    scope, as in Confluent's registry. protoc stops there.
    """
    if name.startswith("."):
        return name[1:] if name[1:] in known else None
    while (full := joined(scope, name)) not in known:
        if not scope:
            return None
        scope = scope.rpartition(".")[0]
    return full


class Names:
    """What a schema and its imports define, by full names. The methods raise ValueError."""

    def __init__(self) -> None:
        self.types: dict[str, DescriptorProto | EnumDescriptorProto] = {}
        self.extensions: dict[str, str] = {}  # The value is the name of the defining file.
        self.packages: set[str] = set()
        self._bytes = 0

    def define(self, file: FileDescriptorProto) -> None:
        """Add the package, types and extensions of a file."""
        if file.package and (
            not _is_name(file.package)
            or file.package.startswith(".")
            or file.package.count(".") >= MESSAGE_DEPTH_MAX
        ):
            raise ValueError(f"{quoted(file.package)} is no valid name of a package")
        self.packages.update(accumulate(file.package.split("."), joined))
        for scope, owner in scopes_of(file):
            messages = owner.message_type if owner is file else owner.nested_type
            for one in (*messages, *owner.enum_type):
                self.types[self._new_name(scope, one.name)] = one
            for one in owner.extension:
                self.extensions[self._new_name(scope, one.name)] = file.name

    def unknown(self, file: FileDescriptorProto) -> Iterator[tuple[str, str]]:
        """Yield the type names that a file uses but that are not defined, each with its scope."""
        for name, scope in _used_names(file):
            if resolve(self._counted(name), scope, self.types) is None:
                yield name, scope

    def link(self, file: FileDescriptorProto, *, is_strict: bool) -> None:
        """Replace the names of types by their full names.

        If not `is_strict`, an unknown name is assumed to be a message.
        """
        for scope, owner in scopes_of(file):
            for field in _fields_and_extensions(owner, file):
                if field.extendee:
                    field.extendee = self._full(field.extendee, scope, is_strict=is_strict)
                if field.type_name:
                    field.type_name = self._full(field.type_name, scope, is_strict=is_strict)
                    if isinstance(self.types.get(field.type_name[1:]), EnumDescriptorProto):
                        field.type = Field.TYPE_ENUM
                    elif field.type != Field.TYPE_GROUP:
                        field.type = Field.TYPE_MESSAGE
        for service in file.service:
            for method in service.method:
                method.input_type = self._full(method.input_type, file.package, is_strict=is_strict)
                method.output_type = self._full(
                    method.output_type, file.package, is_strict=is_strict
                )

    def _new_name(self, scope: str, name: str) -> str:
        full = self._counted(joined(scope, name))
        if not _is_word(name):
            raise ValueError(f"{quoted(name)} is no valid name")
        if full in self.types or full in self.extensions:
            raise ValueError(f'"{full}" is already defined')
        return full

    def _full(self, name: str, scope: str, *, is_strict: bool) -> str:
        found = resolve(self._counted(name), scope, self.types) if _is_name(name) else None
        if found is None and (is_strict or not _is_name(name)):
            raise ValueError(
                f"{quoted(name)} in {scope or 'the file'} is not defined; "
                "the schema that defines it must be in `references`"
            )
        return f".{self._counted(found or name.removeprefix('.'))}"

    def _counted(self, name: str) -> str:
        """Count a name towards the size limits, and return it."""
        self._bytes += len(name)
        if len(name) > NAME_LENGTH_MAX:
            raise ValueError(
                f"the name {quoted(name)} has more than {NAME_LENGTH_MAX:,} characters"
            )
        if self._bytes > NAMES_BYTES_MAX:
            raise TooLarge(
                "the full names of the types and their uses have more than "
                f"{NAMES_BYTES_MAX:,} bytes"
            )
        return name


def _fields_and_extensions(owner: Any, file: FileDescriptorProto) -> tuple[Any, ...]:
    """Return the fields and extensions of a message, or the extensions of the file itself."""
    fields = () if owner is file else owner.field
    return (*fields, *owner.extension)


def _used_names(file: FileDescriptorProto) -> Iterator[tuple[str, str]]:
    """Yield each name of a type in a file, with its scope."""
    for scope, owner in scopes_of(file):
        for field in _fields_and_extensions(owner, file):
            yield from ((name, scope) for name in (field.type_name, field.extendee) if name)
    for service in file.service:
        for method in service.method:
            yield method.input_type, file.package
            yield method.output_type, file.package


def check_compiled(file: FileDescriptorProto) -> None:
    """Raise ValueError if a file that was sent compiled is one that the parser could not produce.

    The other modules rely on the form of the parser's output.
    """
    if file.syntax not in ("", PROTO2, PROTO3, EDITIONS) or (
        file.syntax == EDITIONS and file.edition not in KNOWN_EDITIONS.values()
    ):
        raise ValueError("the syntax or edition of the compiled schema is not known")
    has_valid_indexes = all(0 <= index < len(file.dependency) for index in file.public_dependency)
    if not has_valid_indexes or not all(isinstance(one, str) for one in file.dependency):
        raise ValueError("the imports of the compiled schema are damaged")
    # The library returns bytes for strings that are not UTF-8.
    if not isinstance(file.package, str):
        raise ValueError("the package of the compiled schema is damaged")

    words = [one.name for service in file.service for one in (service, *service.method)]
    for _, owner in scopes_of(file):
        fields, oneofs = ((), ()) if owner is file else (owner.field, owner.oneof_decl)
        enums = owner.enum_type
        values = [value for enum in enums for value in enum.value]
        words += [one.name for one in (*fields, *owner.extension, *oneofs, *values)]
        texts = [
            name
            for one in (*enums, *(() if owner is file else [owner]))
            for name in one.reserved_name
        ]
        for field in (*fields, *owner.extension):
            texts += (field.json_name, field.default_value, field.type_name, field.extendee)
            has_type = (
                bool(field.type_name) == (field.type in NAMED)
                if field.HasField("type")
                else bool(field.type_name)
            )
            if not has_type or (
                field.HasField("oneof_index") and not 0 <= field.oneof_index < len(oneofs)
            ):
                raise ValueError(
                    f"the field {quoted(field.name)} of the compiled schema is damaged"
                )
        has_extendees = all(field.extendee for field in owner.extension)
        if not has_extendees or not all(isinstance(text, str) for text in texts):
            raise ValueError(f"{quoted(owner.name)} in the compiled schema is damaged")

    for word in words:
        if not _is_word(word):
            raise ValueError(f"{quoted(word)} is no valid name")


def check_maps(file: FileDescriptorProto) -> None:
    """Raise ValueError if a map entry lacks the form that Protobuf's library relies on."""
    for name, owner in scopes_of(file):
        if owner is not file and owner.options.map_entry:
            fields = {
                field.number: field for field in owner.field if field.label == Field.LABEL_OPTIONAL
            }
            # The key is field 1, and the value is field 2.
            if len(owner.field) != 2 or fields.keys() != {1, 2} or fields[1].type in NO_KEYS:
                raise ValueError(
                    f"the map {name} needs a key that is an integer, a bool or a string, "
                    "and a value"
                )


def check_new(file: FileDescriptorProto, names: Names) -> None:
    """Raise ValueError for mistakes in a linked file.

    Converters write schemas that only Java can load, and Confluent's registry accepts them. So
    these are allowed: enums with the same value in one scope, an enum that does not begin with 0,
    fields with the same JSON name, and the use of reserved names and numbers.
    """
    values = cache(lambda enum: frozenset(value.name for value in names.types[enum].value))
    for scope, owner in scopes_of(file):
        for enum in owner.enum_type:
            place = joined(scope, enum.name)
            if not enum.value:
                raise ValueError(f"the enum {place} has no values")
            _check_members(enum.value, place, has_aliases=enum.options.allow_alias)
        if owner is not file:
            _check_message(owner, scope)
        for field in _fields_and_extensions(owner, file):
            place = joined(scope, field.name)
            if (
                field.number in TAGS_OF_PROTOBUF
                or field.number < 1
                or (field.number > TAG_MAX and not field.extendee)
            ):
                raise ValueError(f"{place} can't have the number {field.number}")
            if not field.HasField("default_value"):
                continue
            if (
                file.syntax == PROTO3
                or field.label == Field.LABEL_REPEATED
                or field.type in (Field.TYPE_MESSAGE, Field.TYPE_GROUP)
            ):
                raise ValueError(f"{place} can't have a default")
            type_name = field.type_name[1:]
            if field.type == Field.TYPE_ENUM and field.default_value not in values(type_name):
                raise ValueError(f"the default of {place} is no value of {type_name}")


def _check_message(message: DescriptorProto, place: str) -> None:
    _check_members(message.field, place, has_aliases=False)
    members = (*message.field, *message.oneof_decl, *message.nested_type, *message.enum_type)
    _check_unique((one.name for one in members), place)
    used_oneofs = {field.oneof_index for field in message.field if field.HasField("oneof_index")}
    if len(used_oneofs) < len(message.oneof_decl):
        raise ValueError(f"a oneof of {place} has no fields")


def _check_members(members: Sequence[Any], place: str, *, has_aliases: bool) -> None:
    """Check the names and numbers of the fields of a message, or of the values of an enum."""
    _check_unique((one.name for one in members), place)
    if not has_aliases:
        _check_unique((f"number {one.number}" for one in members), place)


def _check_unique(names: Iterable[str], place: str) -> None:
    seen: set[str] = set()
    for name in names:
        if name in seen:
            raise ValueError(f"{quoted(name)} is already defined in {place}")
        seen.add(name)


def _is_word(name: object) -> bool:
    return isinstance(name, str) and WORD.fullmatch(name) is not None


def _is_name(name: object) -> bool:
    return isinstance(name, str) and NAME.fullmatch(name) is not None

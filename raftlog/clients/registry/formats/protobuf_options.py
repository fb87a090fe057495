"""PURE. Interprets the options of Protobuf files, and writes them as text.

An option that Protobuf or an import defines is written in one canonical way. Any other option
stays as it was written, because Confluent's registry does not require a definition.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator, Sequence
from functools import cached_property
from typing import Any, Final

from google.protobuf import text_format
from google.protobuf.descriptor_pb2 import FileDescriptorProto
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.message import DecodeError, Message
from google.protobuf.message_factory import GetMessageClass
from google.protobuf.text_encoding import CEscape
from google.protobuf.unknown_fields import UnknownFieldSet

from raftlog.clients.registry.formats.protobuf_names import Names, resolve, scopes_of
from raftlog.clients.registry.formats.protobuf_parser import shortest
from raftlog.clients.registry.formats.protobuf_tokens import NAME, STRING

UNINTERPRETED: Final = "uninterpreted_option"
# Matches `[ name ]` as a field name in a value (group 1). Strings are matched only to skip them.
EXTENSION: Final = re.compile(rf"{STRING.pattern}|(?<!: )\[ ({NAME.pattern}) \]")
# The exceptions that Protobuf's library raises for an invalid value.
NO_VALUE: Final = (text_format.Error, DecodeError, ValueError, TypeError, KeyError, OverflowError)


def pool_of(files: Iterable[FileDescriptorProto]) -> DescriptorPool:
    """Load linked files, each after its imports, into Protobuf's library. Raises ValueError."""
    pool = DescriptorPool()
    for file in files:
        try:
            pool.AddSerializedFile(file.SerializePartialToString())
        except (TypeError, KeyError, DecodeError) as error:
            raise ValueError(f"Protobuf's library can't load {file.name}: {error}") from None
    return pool


class Options:
    """The options of linked files, each of which comes after its imports."""

    def __init__(self, files: Sequence[FileDescriptorProto], names: Names) -> None:
        self._files = files
        self._names = names

    def interpret(self, file: FileDescriptorProto, *, custom: bool) -> None:
        """Interpret either Protobuf's built-in options or the `custom` ones.

        Interpret the built-in options of all files first, because the custom ones need them.
        """
        for scope, options in _options_in(file):
            left = [
                one
                for one in options.uninterpreted_option
                if _is_custom(one) != custom or not self._set(options, one, scope)
            ]
            if len(left) < len(options.uninterpreted_option):
                kept = type(options)(uninterpreted_option=left)
                options.ClearField(UNINTERPRETED)
                options.MergeFrom(kept)

    def written(self, owner: Any, scope: str) -> list[str]:
        """Return the options of an element as `name = value`. Raises ValueError."""
        if not owner.HasField("options"):
            return []
        options = owner.options
        has_custom = len(UnknownFieldSet(options)) or any(
            field.is_extension or field.message_type for field, _ in options.ListFields()
        )
        known = (self._with_extensions(options) if has_custom else None) or options
        try:
            if known is not options:
                known.ParseFromString(options.SerializePartialToString())
        except DecodeError:
            raise ValueError(
                f"an option in {scope or 'the file'} does not fit its definition"
            ) from None

        found = []
        for field, value in known.ListFields():
            name = field.name
            if field.is_extension:
                # A module that this process has imported defines it, but the schema does not.
                if known is options:
                    continue
                # The leading dot is needed if the name would mean another extension in this scope.
                resolved = resolve(field.full_name, scope, self._names.extensions)
                dot = "" if resolved == field.full_name else "."
                name = f"({dot}{field.full_name})"
            if name != UNINTERPRETED:
                found += [f"{name} = {one}" for one in _values(field, value)]
        return found + [
            f"{_name_as_written(one)} = {_value_as_written(one)}"
            for one in options.uninterpreted_option
        ]

    @cached_property
    def _pool(self) -> DescriptorPool | None:
        """The files that define extensions, and their imports. None if the library refuses them."""
        needed = set(self._names.extensions.values())
        for file in reversed(self._files):
            if file.name in needed:
                needed.update(file.dependency)
        try:
            return pool_of(file for file in self._files if file.name in needed)
        except ValueError:
            return None

    def _with_extensions(self, options: Message) -> Any:
        """Return empty options of the same type that know the extensions, or None."""
        try:
            if self._pool is None:
                return None
            descriptor = self._pool.FindMessageTypeByName(options.DESCRIPTOR.full_name)
            return GetMessageClass(descriptor)()
        except KeyError, TypeError:
            return None

    def _set(self, options: Message, option: Any, scope: str) -> bool:
        """Merge one uninterpreted option into `options`.

        Return False if the option is not defined, or if its value does not fit.
        """
        path = []
        for part in option.name:
            name = (
                resolve(part.name_part, scope, self._names.extensions)
                if part.is_extension
                else part.name_part
            )
            if name in (None, UNINTERPRETED):
                return False
            path.append(f"[{name}]" if part.is_extension else name)
        value = self._with_extensions(options) if _is_custom(option) else type(options)()
        if value is None:
            return False

        def with_full_name(found: re.Match[str]) -> str:
            name = found.group(1)
            if not name:
                return found.group()
            return f"[{resolve(name, scope, self._names.extensions) or name}]"

        try:
            # In Protobuf's text format, `a.b = 1` is written as `a { b: 1 }`.
            given = EXTENSION.sub(with_full_name, _value_as_written(option))
            text = " { ".join(path) + f": {given}" + " }" * (len(path) - 1)
            text_format.Merge(text, value, descriptor_pool=value.DESCRIPTOR.file.pool)
            data = value.SerializePartialToString()
            # Parse the data separately first, because a failed merge leaves partial changes.
            type(options).FromString(data)
            options.MergeFromString(data)
        except NO_VALUE:
            return False
        return True


def _options_in(file: FileDescriptorProto) -> Iterator[tuple[str, Any]]:
    """Yield each options message that has uninterpreted options, with the scope of its names."""
    for scope, owner in scopes_of(file):
        inner = (
            (one for service in file.service for one in (service, *service.method))
            if owner is file
            else (*owner.field, *owner.oneof_decl, *owner.extension_range)
        )
        enums_and_values = (one for enum in owner.enum_type for one in (enum, *enum.value))
        for one in (owner, *inner, *owner.extension, *enums_and_values):
            if one.HasField("options") and one.options.uninterpreted_option:
                yield scope, one.options


def _is_custom(option: Any) -> bool:
    return any(part.is_extension for part in option.name) or (
        option.name[0].name_part == "features" and "[" in option.aggregate_value
    )


def _values(field: Any, value: Any) -> list[str]:
    """Return the text of each value of a field.

    Lists and colons are as Confluent's registry writes them.
    """
    if field.message_type is not None and field.message_type.GetOptions().map_entry:
        keys, items = (field.message_type.fields_by_number[number] for number in (1, 2))
        return [
            f"{{ {keys.name}: {_value(keys, key)}, {items.name}: {_value(items, value[key])} }}"
            for key in sorted(value)
        ]
    return [_value(field, one) for one in (value if _is_list(value) else [value])]


def _value(field: Any, value: Any) -> str:
    if isinstance(value, Message):
        parts = []
        for inner, given in value.ListFields():
            if inner.is_extension:
                name = f"[{inner.full_name}]"
            elif inner.type == inner.TYPE_GROUP:
                name = inner.message_type.name
            else:
                name = inner.name
            values = ", ".join(_values(inner, given))
            parts.append(f"{name}: [{values}]" if _is_list(given) else f"{name}: {values}")
        return f"{{ {', '.join(parts)} }}" if parts else "{}"
    if field.enum_type is not None and value in field.enum_type.values_by_number:
        return str(field.enum_type.values_by_number[value].name)
    if isinstance(value, bytes):
        return f'"{CEscape(value, as_utf8=False)}"'
    if isinstance(value, float):
        return shortest(value, is_single=field.type == field.TYPE_FLOAT)
    return json.dumps(value, ensure_ascii=False)


def _is_list(value: Any) -> bool:
    return not isinstance(value, (Message, str, bytes, int, float))


def _name_as_written(option: Any) -> str:
    return ".".join(
        f"({part.name_part})" if part.is_extension else str(part.name_part) for part in option.name
    )


def _value_as_written(option: Any) -> str:
    # The library returns bytes for strings that are not UTF-8.
    if not all(isinstance(text, str) for text in (option.aggregate_value, option.identifier_value)):
        raise ValueError("an option of the compiled schema is not UTF-8")
    if option.HasField("string_value"):
        return f'"{CEscape(option.string_value, as_utf8=False)}"'
    if option.HasField("aggregate_value"):
        return f"{{ {option.aggregate_value} }}"
    numbers = (
        getattr(option, name)
        for name in ("positive_int_value", "negative_int_value", "double_value")
        if option.HasField(name)
    )
    return str(next(numbers, option.identifier_value))

"""PURE. Writes a linked Protobuf file as text, in the layout of Confluent's registry.

Comments are lost, because descriptors do not contain them.
"""

from __future__ import annotations

import json
from collections import deque
from collections.abc import Callable, Container, Iterable, Sequence
from typing import Any, Final

from google.protobuf.descriptor_pb2 import (
    DescriptorProto,
    EnumDescriptorProto,
    FieldDescriptorProto,
    FileDescriptorProto,
    ServiceDescriptorProto,
)

from raftlog.base.grouping import grouped
from raftlog.clients.registry.formats.protobuf_names import Names, joined
from raftlog.clients.registry.formats.protobuf_options import Options
from raftlog.clients.registry.formats.protobuf_parser import (
    EDITIONS,
    INT32_MAX,
    KNOWN_EDITIONS,
    LABELS,
    PROTO2,
    SCALARS,
    TAG_MAX,
    VISIBILITIES,
    json_name_of,
)
from raftlog.clients.registry.formats.protobuf_tokens import WORD

Field = FieldDescriptorProto

INDENT: Final = "  "
SCALAR_NAMES: Final = {number: name for name, number in SCALARS.items()}
LABEL_NAMES: Final = {number: name for name, number in LABELS.items()}
KEYWORDS: Final = frozenset(
    (
        *SCALARS,
        *LABELS,
        "message",
        "enum",
        "extend",
        "extensions",
        "reserved",
        "option",
        "oneof",
        "group",
        "stream",
    )
)


class Writer:
    """Writes one file as text.

    The order of messages is always kept, because a record names its type by its index.

    The implicit message of a map or a group has an index, too. To keep that index, a nested message
    may have to be written before a field. Java counts the entry of a map only if it is an explicit
    message. So an entry that was sent as a message remains one if other messages follow it.

    Args:
        maps: The full names of the entries that were sent as `map<…>`.
        normalize: Sort imports, fields, values and ranges.
        folds_maps: Write all maps as `map<…>`, before the nested messages.
    """

    def __init__(
        self,
        file: FileDescriptorProto,
        names: Names,
        options: Options,
        maps: Container[str],
        *,
        normalize: bool = False,
        folds_maps: bool = False,
    ) -> None:
        self._file = file
        self._names = names
        self._options = options
        self._normalize = normalize
        self.maps = maps
        self.folds_maps = folds_maps
        self._syntax = file.syntax or PROTO2

    def text(self) -> str:
        """Return the file as text. Raises ValueError."""
        file = self._file
        public = dict.fromkeys(file.dependency[index] for index in file.public_dependency)
        editions = [
            f'edition = "{name}";'
            for name, number in KNOWN_EDITIONS.items()
            if self._syntax == EDITIONS and file.edition == number
        ]
        nested = _Nested(self, file.package, file.message_type, file.extension)
        # An extension that is a group defines a message, so it must be written among the messages.
        early = self._extensions(file.extension, file.package, nested) if nested.implied else []
        blocks = [
            [
                *(editions or [f'syntax = "{self._syntax}";']),
                *([f"package {file.package};"] if file.package else []),
            ],
            [
                *(
                    f"import {_string(name)};"
                    for name in self._sorted(dict.fromkeys(file.dependency), str)
                    if name not in public
                ),
                *(f"import public {_string(name)};" for name in self._sorted(public, str)),
            ],
            self._statements(file, file.package),
            early,
            nested.rest(),
            [line for enum in file.enum_type for line in self._enum(enum, file.package)],
            [] if early else self._extensions(file.extension, file.package, nested),
            [line for service in file.service for line in self._service(service, file.package)],
        ]
        return "\n\n".join("\n".join(block) for block in blocks if block) + "\n"

    def message(self, message: DescriptorProto, scope: str, heading: str = "") -> list[str]:
        """Return the lines of a message. A group passes its own `heading`."""
        inner = joined(scope, message.name)
        nested = _Nested(self, inner, message.nested_type, (*message.field, *message.extension))
        members: dict[int, list[FieldDescriptorProto]] = (
            {} if self._normalize else {index: [] for index in range(len(message.oneof_decl))}
        )

        fields: list[str] = []
        for field in self._sorted(message.field, _number):
            if field.HasField("oneof_index") and not field.proto3_optional:
                members.setdefault(field.oneof_index, []).append(field)
            else:
                fields += nested.before([field]) + self._field(field, inner, nested)

        oneofs: list[str] = []
        for index, own in members.items():
            if own:
                oneof = message.oneof_decl[index]
                oneofs += nested.before(own)
                lines = [line for field in own for line in self._field(field, inner, nested)]
                oneofs += _braces(f"oneof {oneof.name}", [self._statements(oneof, inner), lines])

        extension_ranges = []
        for one in self._sorted(message.extension_range, _start):
            numbers = _range(one.start, one.end - 1, TAG_MAX)
            options = _in_brackets(self._options.written(one, inner))
            extension_ranges.append(f"extensions {numbers}{options};")

        blocks = [
            self._reserved(message, end_offset=1),
            self._statements(message, inner),
            fields,
            oneofs,
            extension_ranges,
            self._extensions(message.extension, inner, nested),
            nested.rest(),
            [line for enum in message.enum_type for line in self._enum(enum, inner)],
        ]
        return _braces(heading or f"{_visibility(message)}message {message.name}", blocks)

    def _enum(self, enum: EnumDescriptorProto, scope: str) -> list[str]:
        is_open = self._syntax != PROTO2  # The first value of an open enum must be 0.
        ordered = self._sorted(
            enum.value, lambda value: (is_open and value.number != 0, value.number, value.name)
        )
        values = [
            f"{value.name} = {value.number}{_in_brackets(self._options.written(value, scope))};"
            for value in ordered
        ]
        return _braces(
            f"{_visibility(enum)}enum {enum.name}",
            [self._reserved(enum, end_offset=0) + self._statements(enum, scope) + values],
        )

    def _service(self, service: ServiceDescriptorProto, scope: str) -> list[str]:
        calls = []
        for method in service.method:
            request, response = (
                ("stream " if streams else "") + self._name(name, scope)
                for streams, name in (
                    (method.client_streaming, method.input_type),
                    (method.server_streaming, method.output_type),
                )
            )
            heading = f"rpc {method.name} ({request}) returns ({response})"
            options = self._statements(method, scope)
            calls += _braces(heading, [options]) if options else [f"{heading};"]
        return _braces(f"service {service.name}", [self._statements(service, scope), calls])

    def _extensions(
        self, fields: Iterable[FieldDescriptorProto], scope: str, nested: _Nested
    ) -> list[str]:
        by_message = grouped((field.extendee, field) for field in fields)
        found: list[str] = []
        for name, own in by_message.items():
            found += nested.before(own)
            heading = f"extend {self._name(name, scope)}"
            ordered = self._sorted(own, _number)
            lines = [line for one in ordered for line in self._field(one, scope, nested)]
            found += _braces(heading, [lines])
        return found

    def _field(self, field: FieldDescriptorProto, scope: str, nested: _Nested) -> list[str]:
        options = self._options.written(field, scope)
        if field.HasField("default_value"):
            options.append(f"default = {_default(field)}")
        if field.json_name and field.json_name != json_name_of(field.name):
            options.append(f"json_name = {_string(field.json_name)}")
        ending = f" = {field.number}{_in_brackets(options)}"
        has_label = (
            field.label == Field.LABEL_REPEATED
            or field.proto3_optional
            or (self._syntax == PROTO2 and not field.HasField("oneof_index"))
        )
        label = f"{LABEL_NAMES[field.label]} " if has_label else ""

        implied = nested.implied_by(field)
        if implied is None:
            return [f"{label}{self._type(field, scope)} {field.name}{ending};"]
        if field.type == Field.TYPE_GROUP:
            return self.message(implied, scope, f"{label}group {implied.name}{ending}")
        key, item = (self._type(one, scope) for one in sorted(implied.field, key=_number))
        return [f"map<{key}, {item}> {field.name}{ending};"]

    def _type(self, field: FieldDescriptorProto, scope: str) -> str:
        return self._name(field.type_name, scope) if field.type_name else SCALAR_NAMES[field.type]

    def _name(self, full: str, scope: str) -> str:
        """Return the shortest form of a name that is unambiguous in a scope, even for protoc."""
        name = full.removeprefix(".")
        outer = scope
        hiding = []
        while outer and not name.startswith(f"{outer}."):
            hiding.append(outer)
            outer = outer.rpartition(".")[0]

        short = name[len(outer) + 1 :] if outer else name
        first, has_parts, _ = short.partition(".")
        others = (f"{place}.{first}" for place in hiding)
        is_hidden = any(
            other in self._names.types or (has_parts and other in self._names.packages)
            for other in others
        )
        return full if is_hidden or short in KEYWORDS else short

    def _statements(self, owner: Any, scope: str) -> list[str]:
        return [f"option {option};" for option in self._options.written(owner, scope)]

    def _reserved(
        self, owner: DescriptorProto | EnumDescriptorProto, *, end_offset: int
    ) -> list[str]:
        highest = TAG_MAX if end_offset else INT32_MAX
        numbers = [
            _range(one.start, one.end - end_offset, highest)
            for one in self._sorted(owner.reserved_range, _start)
        ]
        names = [
            name if self._syntax == EDITIONS and WORD.fullmatch(name) else _string(name)
            for name in self._sorted(owner.reserved_name, str)
        ]
        return [f"reserved {one};" for one in numbers + names]

    def _sorted[Item](self, items: Iterable[Item], key: Callable[[Item], Any]) -> Iterable[Item]:
        return sorted(items, key=key) if self._normalize else items


class _Nested:
    """The messages of one scope that are not written yet.

    The messages of maps and groups are `implied`: writing their fields defines them.
    """

    def __init__(
        self,
        writer: Writer,
        scope: str,
        messages: Sequence[DescriptorProto],
        fields: Iterable[FieldDescriptorProto],
    ) -> None:
        self._writer = writer
        self._scope = scope
        # An explicit map entry before the last ordinary message must stay explicit. See `Writer`.
        last = max(
            (index for index, message in enumerate(messages) if not message.options.map_entry),
            default=0,
        )
        by_name = {
            f".{joined(scope, message.name)}": message
            for index, message in enumerate(messages)
            if writer.folds_maps
            or index >= last
            or not message.options.map_entry
            or joined(scope, message.name) in writer.maps
        }

        self.implied: dict[str, DescriptorProto] = {}  # By the name of the field.
        for field in fields if by_name else ():
            message = by_name.get(field.type_name)
            if message is not None and (
                _is_map(field, message)
                or (field.type == Field.TYPE_GROUP and field.name == message.name.lower())
            ):
                self.implied[field.name] = message
                if field.type == Field.TYPE_GROUP:
                    del by_name[field.type_name]  # It is written only once.

        self._implied_names = {message.name for message in self.implied.values()}
        self._waiting = deque(
            one
            for one in messages
            if not (writer.folds_maps and one.options.map_entry and one.name in self._implied_names)
        )

    def implied_by(self, field: FieldDescriptorProto) -> DescriptorProto | None:
        return self.implied.pop(field.name, None)

    def before(self, fields: Iterable[FieldDescriptorProto]) -> list[str]:
        """Return the messages that must be written before these fields."""
        lines: list[str] = []
        for field in fields:
            # A folded map does not keep its index among the messages.
            if self._writer.folds_maps and field.type != Field.TYPE_GROUP:
                continue
            while field.name in self.implied and self._waiting:
                message = self._waiting.popleft()
                if message.name in self._implied_names:
                    break
                lines += self._writer.message(message, self._scope)
        return lines

    def rest(self) -> list[str]:
        """Return the lines of the remaining messages that are not implied."""
        return [
            line
            for message in self._waiting
            if message.name not in self._implied_names
            for line in self._writer.message(message, self._scope)
        ]


def _is_map(field: FieldDescriptorProto, entry: DescriptorProto) -> bool:
    is_list = (
        field.label == Field.LABEL_REPEATED
        and field.type == Field.TYPE_MESSAGE
        and not field.extendee
    )
    return bool(is_list and entry.options.map_entry and len(entry.field) == 2)


def _default(field: FieldDescriptorProto) -> str:
    """Return the default of a field as it is written in a .proto file."""
    if field.type == Field.TYPE_STRING:
        return _string(field.default_value)
    if field.type == Field.TYPE_BYTES:
        return f'"{field.default_value}"'  # A descriptor has it in escaped form.
    return str(field.default_value)


def _braces(heading: str, blocks: Sequence[Sequence[str]]) -> list[str]:
    """Return a heading with its blocks in braces, and an empty line between them."""
    lines: list[str] = []
    for block in filter(None, blocks):
        lines += ([""] if lines else []) + [f"{INDENT}{line}" if line else line for line in block]
    return [f"{heading} {{", *lines, "}"]


def _in_brackets(options: Sequence[str]) -> str:
    return f" [{', '.join(options)}]" if options else ""


def _range(first: int, last: int, highest: int) -> str:
    if first == last:
        return str(first)
    return f"{first} to {'max' if last == highest else last}"


def _visibility(definition: Any) -> str:
    return next(
        (f"{word} " for word, number in VISIBILITIES.items() if definition.visibility == number), ""
    )


def _string(text: str) -> str:
    return json.dumps(text, ensure_ascii=False)


def _number(field: FieldDescriptorProto) -> int:
    return int(field.number)


def _start(numbers: Any) -> int:
    return int(numbers.start)

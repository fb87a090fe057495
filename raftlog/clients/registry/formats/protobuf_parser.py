"""PURE. Parses the text of a .proto file into a descriptor, as the first step of protoc does.

Names of types stay as they are written, for `protobuf_names.py`. Options stay uninterpreted, for
`protobuf_options.py`. protoc itself is not used: it needs a process for each schema, reads files,
and refuses schemas that Confluent's registry accepts.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Iterator
from typing import Any, Final

from google.protobuf import descriptor_pb2
from google.protobuf.descriptor_pb2 import (
    DescriptorProto,
    FieldDescriptorProto,
    FileDescriptorProto,
)
from google.protobuf.text_encoding import CEscape

from raftlog.clients.registry.formats.limits import MESSAGE_DEPTH_MAX, NAME_LENGTH_MAX
from raftlog.clients.registry.formats.protobuf_tokens import INTEGER, NAME, STRING, WORD, Tokens

Field = FieldDescriptorProto

PROTO2: Final = "proto2"
PROTO3: Final = "proto3"
EDITIONS: Final = "editions"
KNOWN_EDITIONS: Final = {
    name: getattr(descriptor_pb2, f"EDITION_{name}")
    for name in ("2023", "2024")
    if hasattr(descriptor_pb2, f"EDITION_{name}")
}
VISIBILITIES: Final = (
    {"local": 1, "export": 2} if "visibility" in DescriptorProto.DESCRIPTOR.fields_by_name else {}
)
NAMED: Final = (Field.TYPE_MESSAGE, Field.TYPE_ENUM, Field.TYPE_GROUP)
SCALARS: Final = {
    name.removeprefix("TYPE_").lower(): number
    for name, number in Field.Type.items()
    if number not in NAMED
}
LABELS: Final = {
    "optional": Field.LABEL_OPTIONAL,
    "required": Field.LABEL_REQUIRED,
    "repeated": Field.LABEL_REPEATED,
}
TAG_MAX: Final = 2**29 - 1
INT32_MAX: Final = 2**31 - 1
BRACKETS: Final = {"{": "}", "[": "]", "<": ">"}


def parse_file(text: str, name: str) -> tuple[FileDescriptorProto, set[str]]:
    """Return the file, and the full names of the messages that stand for a `map<…>`.

    Raises ValueError.
    """
    parser = _Parser(Tokens(text, name))
    file = parser.file(name)
    package = [file.package] if file.package else []
    return file, {
        ".".join((*package, *path))
        for path in parser.maps
        if sum(map(len, (*package, *path))) <= NAME_LENGTH_MAX
    }


def json_name_of(name: str) -> str:
    """Return the name that a field has in JSON, unless an option gives another."""
    first, *others = name.split("_")
    return first + "".join(part[:1].upper() + part[1:] for part in others)


class _Parser:
    """A recursive descent parser. Each method takes one construct, and adds it to a descriptor."""

    def __init__(self, tokens: Tokens) -> None:
        self._tokens = tokens
        self._syntax = PROTO2
        self._path: list[str] = []  # The names of the open messages.
        self.maps: list[tuple[str, ...]] = []

    def file(self, name: str) -> FileDescriptorProto:
        tokens = self._tokens
        file = FileDescriptorProto(name=name)
        self._heading(file)
        imports: dict[str, bool] = {}  # True if it is public.
        while tokens.next:
            if tokens.skip("import"):
                is_public = tokens.skip("public")
                if tokens.next in ("weak", "option"):
                    tokens.take()
                path = tokens.string()
                imports[path] = is_public or imports.get(path, False)
                tokens.expect(";")
            elif not file.package and tokens.skip("package"):
                file.package = tokens.name()
                tokens.expect(";")
            elif tokens.skip("service"):
                self._service(file.service.add(name=tokens.word()))
            elif not (
                tokens.skip(";")
                or self._option_statement(file)
                or self._definition(file, file.message_type)
            ):
                raise tokens.expected("a statement such as `message`")
        file.dependency.extend(imports)
        file.public_dependency.extend(
            index for index, is_public in enumerate(imports.values()) if is_public
        )
        return file

    def _heading(self, file: FileDescriptorProto) -> None:
        """Take the `syntax` or `edition` statement, if there is one."""
        tokens = self._tokens
        if tokens.next not in ("syntax", "edition"):
            return
        keyword = tokens.take()
        tokens.expect("=")
        known = (PROTO2, PROTO3) if keyword == "syntax" else KNOWN_EDITIONS
        given = tokens.string()
        if given not in known:
            raise tokens.error(f"the {keyword} must be {' or '.join(known)}")
        tokens.expect(";")
        self._syntax = given if keyword == "syntax" else EDITIONS
        if self._syntax != PROTO2:
            file.syntax = self._syntax
        if self._syntax == EDITIONS:
            file.edition = KNOWN_EDITIONS[given]

    def _block(self) -> Iterator[None]:
        """Yield once for each statement in braces."""
        self._tokens.expect("{")
        while not self._tokens.skip("}"):
            if not self._tokens.skip(";"):
                yield

    def _definition(self, owner: Any, messages: Any) -> bool:
        """Take a message, an enum or an `extend` block. Return False if something else is next."""
        tokens = self._tokens
        more = {}
        if (
            self._syntax == EDITIONS
            and tokens.next in VISIBILITIES
            and tokens.peek(1) in ("message", "enum")
            and tokens.peek(2) != "="
        ):
            more["visibility"] = VISIBILITIES[tokens.take()]
        if tokens.skip("message"):
            self._message(messages.add(name=tokens.word(), **more))
        elif tokens.skip("enum"):
            self._enum(owner.enum_type.add(name=tokens.word(), **more))
        elif tokens.skip("extend"):
            extendee = tokens.name()
            for _ in self._block():
                self._field(owner.extension.add(extendee=extendee), messages)
        else:
            return False
        return True

    def _message(self, message: DescriptorProto) -> None:
        tokens = self._tokens
        self._path.append(message.name)
        if len(self._path) > MESSAGE_DEPTH_MAX:
            raise tokens.error(
                "the schema is nested too deeply; "
                f"the limit is {MESSAGE_DEPTH_MAX} messages within each other"
            )
        for _ in self._block():
            if tokens.skip("oneof"):
                oneof = message.oneof_decl.add(name=tokens.word())
                for _ in self._block():
                    if not self._option_statement(oneof):
                        self._field(
                            message.field.add(oneof_index=len(message.oneof_decl) - 1),
                            message.nested_type,
                        )
            elif tokens.skip("reserved"):
                self._reserved(message, 1, TAG_MAX, end_offset=1)
            elif tokens.skip("extensions"):
                self._extension_ranges(message)
            elif not (
                self._option_statement(message) or self._definition(message, message.nested_type)
            ):
                self._field(message.field.add(), message.nested_type)
        self._path.pop()
        if self._syntax == PROTO3:
            self._add_synthetic_oneofs(message)

    def _add_synthetic_oneofs(self, message: DescriptorProto) -> None:
        """Put each `optional` field of proto3 into a oneof of its own, as protoc does."""
        optional = [field for field in message.field if field.proto3_optional]
        names = {one.name for one in (*message.field, *message.oneof_decl)} if optional else set()
        for field in optional:
            name = field.name if field.name.startswith("_") else f"_{field.name}"
            while name in names:
                name = f"X{name}"
            names.add(name)
            field.oneof_index = len(message.oneof_decl)
            message.oneof_decl.add(name=name)

    def _field(self, field: FieldDescriptorProto, messages: Any) -> None:
        """Take a field. A map or a group also adds its message type to `messages`."""
        tokens = self._tokens
        is_member = field.HasField("oneof_index")
        label = self._label(field, is_member=is_member)

        group = None
        if tokens.next == "map" and tokens.peek(1) == "<":
            if label or is_member or field.extendee:
                raise tokens.error("a map can't have a label, be in a oneof, or be an extension")
            self._map(field, messages.add())
        elif not label and not is_member and self._syntax == PROTO2:
            raise tokens.expected("`required`, `optional` or `repeated`")
        elif self._syntax == PROTO2 and tokens.skip("group"):
            group = messages.add(name=tokens.word())
            field.type = Field.TYPE_GROUP
            field.type_name = group.name
            field.name = group.name.lower()
        else:
            self._type(field)
            field.name = tokens.word()

        field.json_name = json_name_of(field.name)
        tokens.expect("=")
        field.number = tokens.integer(1, INT32_MAX if field.extendee else TAG_MAX)
        self._options_in_brackets(field)
        if group is None:
            tokens.expect(";")
        else:
            self._message(group)

    def _label(self, field: FieldDescriptorProto, *, is_member: bool) -> str:
        """Take the label of a field, and return it, or "". `is_member` is True inside a oneof."""
        tokens = self._tokens
        label = tokens.take() if tokens.next in LABELS else ""
        field.label = LABELS.get(label, Field.LABEL_OPTIONAL)
        if label == "optional" and self._syntax == PROTO3 and not is_member:
            field.proto3_optional = True
        if is_member and label not in ("", "optional"):  # Earlier releases stored `optional` there.
            raise tokens.error(f"a field in a oneof can't be {label}")
        if label == "required" and self._syntax != PROTO2:
            raise tokens.error("only proto2 has required fields")
        return label

    def _type(self, field: FieldDescriptorProto) -> None:
        if self._tokens.next in SCALARS:
            field.type = SCALARS[self._tokens.take()]
        else:
            field.type_name = self._tokens.name()

    def _map(self, field: FieldDescriptorProto, entry: DescriptorProto) -> None:
        tokens = self._tokens
        tokens.take()
        for number, (sign, name) in enumerate((("<", "key"), (",", "value")), 1):
            tokens.expect(sign)
            self._type(
                entry.field.add(
                    name=name, json_name=name, number=number, label=Field.LABEL_OPTIONAL
                )
            )
        tokens.expect(">")
        field.name = tokens.word()
        field.label = Field.LABEL_REPEATED
        entry.name = field.type_name = json_name_of(f"_{field.name}") + "Entry"
        entry.options.map_entry = True
        self.maps.append((*self._path, entry.name))

    def _enum(self, enum: Any) -> None:
        tokens = self._tokens
        for _ in self._block():
            # A value may be named `reserved` or `option`. Then a `=` follows it.
            if tokens.peek(1) != "=" and tokens.skip("reserved"):
                self._reserved(enum, -INT32_MAX - 1, INT32_MAX, end_offset=0)
            elif tokens.peek(1) == "=" or not self._option_statement(enum):
                value = enum.value.add(name=tokens.word())
                tokens.expect("=")
                value.number = tokens.integer(-INT32_MAX - 1, INT32_MAX)
                self._options_in_brackets(value)
                tokens.expect(";")

    def _service(self, service: Any) -> None:
        tokens = self._tokens
        for _ in self._block():
            if self._option_statement(service):
                continue
            tokens.expect("rpc")
            method = service.method.add(name=tokens.word())
            for type_name, streaming in (
                ("input_type", "client_streaming"),
                ("output_type", "server_streaming"),
            ):
                if type_name == "output_type":
                    tokens.expect("returns")
                tokens.expect("(")
                if tokens.skip("stream"):
                    setattr(method, streaming, True)
                setattr(method, type_name, tokens.name())
                tokens.expect(")")
            if not tokens.skip(";"):
                for _ in self._block():
                    if not self._option_statement(method):
                        raise tokens.expected("an option")

    def _ranges(self, lowest: int, highest: int) -> Iterator[tuple[int, int]]:
        """Yield the first and the last number of each range."""
        tokens = self._tokens
        while True:
            first = last = tokens.integer(lowest, highest)
            if tokens.skip("to"):
                last = (
                    highest
                    if tokens.skip("max")
                    else tokens.integer(first, max(highest, INT32_MAX - 1))
                )
            yield first, last
            if not tokens.skip(","):
                return

    def _reserved(self, owner: Any, lowest: int, highest: int, *, end_offset: int) -> None:
        """Take reserved names or ranges.

        `end_offset` is 1 for a message, whose ranges exclude their end, and 0 for an enum.
        """
        tokens = self._tokens
        if tokens.is_at_string() or WORD.fullmatch(tokens.next):
            while True:
                owner.reserved_name.append(
                    tokens.string()
                    if tokens.is_at_string() or self._syntax != EDITIONS
                    else tokens.word()
                )
                if not tokens.skip(","):
                    break
        else:
            for first, last in self._ranges(lowest, highest):
                owner.reserved_range.add(start=first, end=last + end_offset)
        tokens.expect(";")

    def _extension_ranges(self, message: DescriptorProto) -> None:
        added = [
            message.extension_range.add(start=first, end=last + 1)
            for first, last in self._ranges(1, TAG_MAX)
        ]
        # The options apply to all ranges. Their copies count towards the size limit.
        first_range, *others = added
        self._options_in_brackets(first_range)
        if first_range.HasField("options"):
            self._tokens.count(len(others) * first_range.options.ByteSize())
            for other in others:
                other.options.CopyFrom(first_range.options)
        self._tokens.expect(";")

    # --- Options ----------------------------------------------------------------------------------

    def _option_statement(self, owner: Any) -> bool:
        if not self._tokens.skip("option"):
            return False
        self._option(owner)
        self._tokens.expect(";")
        return True

    def _options_in_brackets(self, owner: Any) -> None:
        tokens = self._tokens
        if not tokens.skip("["):
            return
        while True:
            # These two look like options, but a descriptor stores them in the field itself.
            if (
                isinstance(owner, Field)
                and tokens.next in ("default", "json_name")
                and tokens.peek(1) == "="
            ):
                name = tokens.take()
                tokens.take()
                if name == "default":
                    owner.default_value = self._default(owner)
                else:
                    owner.json_name = tokens.string()
            else:
                self._option(owner)
            if not tokens.skip(","):
                break
        tokens.expect("]")

    def _option(self, owner: Any) -> None:
        """Take `name = value`, and store it as an uninterpreted option.

        A string goes to `string_value`, and the inside of braces to `aggregate_value`. Any other
        value goes to `identifier_value`, as it is written.
        """
        tokens = self._tokens
        option = owner.options.uninterpreted_option.add()
        while not option.name or tokens.next != "=":
            if option.name and not tokens.next.startswith("."):
                raise tokens.expected("'='")
            tokens.skip(".")
            if tokens.skip("("):
                option.name.add(name_part=tokens.name(), is_extension=True)
                tokens.expect(")")
            else:
                if "." in tokens.next and NAME.fullmatch(tokens.next):
                    parts = tokens.take().lstrip(".").split(".")
                else:
                    parts = [tokens.word()]
                for part in parts[: MESSAGE_DEPTH_MAX + 1]:
                    option.name.add(name_part=part, is_extension=False)
            if len(option.name) > MESSAGE_DEPTH_MAX:
                raise tokens.error(
                    f"the name of the option has more than {MESSAGE_DEPTH_MAX} parts"
                )

        tokens.take()
        if tokens.is_at_string():
            option.string_value = tokens.data()
        elif tokens.next == "{":
            option.aggregate_value = " ".join(self._in_brackets()[1:-1])
        elif tokens.next == "[":
            option.identifier_value = " ".join(self._in_brackets())
        else:
            option.identifier_value = tokens.scalar()

    def _in_brackets(self) -> list[str]:
        """Take all tokens up to the bracket that closes the next one."""
        tokens = self._tokens
        found = list[str]()
        closing = list[str]()
        while closing or not found:
            if tokens.next in BRACKETS:
                closing.append(BRACKETS[tokens.next])
                if len(closing) > MESSAGE_DEPTH_MAX:
                    raise tokens.error(
                        "the option is nested too deeply; "
                        f"the limit is {MESSAGE_DEPTH_MAX} brackets within each other"
                    )
            elif tokens.next in BRACKETS.values():
                if tokens.next != (needed := closing.pop()):
                    raise tokens.expected(repr(needed))
            elif tokens.is_at_string() and not STRING.fullmatch(tokens.next):
                raise tokens.expected("a string")
            found.append(tokens.take())
        return found

    def _default(self, field: FieldDescriptorProto) -> str:
        """Take a default, and return it as protoc spells it."""
        tokens = self._tokens
        if field.type_name:
            return tokens.word()
        if field.type == Field.TYPE_STRING:
            return tokens.string() if tokens.is_at_string() else tokens.scalar()
        if field.type == Field.TYPE_BYTES:
            if tokens.is_at_string():
                return str(CEscape(tokens.data(), as_utf8=False))
            return tokens.scalar()
        if field.type == Field.TYPE_BOOL:
            if tokens.next not in ("true", "false"):
                raise tokens.expected("`true` or `false`")
            return tokens.take()
        if field.type not in (Field.TYPE_FLOAT, Field.TYPE_DOUBLE):
            name = Field.Type.Name(field.type)
            bits = int(name[-2:])
            is_unsigned = name.startswith(("TYPE_U", "TYPE_F"))  # uint and fixed
            if is_unsigned:
                return str(tokens.integer(0, 2**bits - 1))
            return str(tokens.integer(-(2 ** (bits - 1)), 2 ** (bits - 1) - 1))

        sign = -1.0 if tokens.skip("-") else 1.0
        try:
            # `float` can't read hexadecimal and octal numbers, which both start with 0.
            has_other_base = INTEGER.fullmatch(tokens.next) and tokens.next.startswith("0")
            value = float(tokens.integer(0, 2**64) if has_other_base else tokens.scalar())
        except ValueError:
            raise tokens.error("the default must be a number") from None
        return shortest(sign * value, is_single=field.type == Field.TYPE_FLOAT)


def shortest(value: float, *, is_single: bool) -> str:
    """Return a floating-point number as protoc writes it."""

    def stored(number: float) -> float:
        try:
            return float(struct.unpack("<f", struct.pack("<f", number))[0]) if is_single else number
        except OverflowError:
            return math.copysign(math.inf, number)

    value = stored(value)
    # Use the short form only if it is read back as the same number.
    short, long = (f"{value:.{digits}g}" for digits in ((6, 9) if is_single else (15, 17)))
    return short if stored(float(short)) == value else long

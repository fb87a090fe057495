"""PURE.

What the registry knows of a schema: its canonical text, and which older data a new schema can read.

avro.py, json_schema.py, protobuf.py    the three formats; the files that begin with their names
                                        read, write and compare them
compatibility.py                        the levels, such as BACKWARD
limits.py                               the limits of size, depth and work
needs.py                                the search behind the comparisons, for types that contain
                                        themselves

`parse` is the entry point. A schema of 1 MB takes about a second, so call it in a thread.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from importlib import import_module
from typing import Final, Protocol


class ParsedSchema(Protocol):
    """A valid schema.

    Schemas that differ only in their layout have the same `text`. The methods raise ValueError
    beyond a limit.
    """

    text: str
    # The memory that the length of the texts does not account for, such as that of well-known
    # imports.
    extra_bytes: int

    def normalized(self) -> str:
        """Return a text that is the same for schemas that mean the same, such as with fields in
        another order.
        """

    def fingerprint(self) -> bytes:
        """Return a digest that is the same for schemas which a look-up in a subject does not tell
        apart.
        """

    def problems_reading(self, older: ParsedSchema) -> list[str]:
        """Return why this schema may not read data that was written with another one of the same
        format.
        """

    def formatted(self, name: str) -> str:
        """Return the schema in another format that clients may ask for, or `text` if it has none of
        this name.
        """


# The format of a Protobuf schema with all maps as `map<…>`, before the nested messages.
FOLDED: Final = "folded"
KINDS: Final[Mapping[str, tuple[str, str]]] = {
    "JSON": ("json_schema", "JsonSchema"),
    "PROTOBUF": ("protobuf", "Protobuf"),
    "AVRO": ("avro", "Avro"),
}


def parse(
    kind: str, text: str, references: Mapping[str, str], *, is_new: bool = True
) -> ParsedSchema:
    """Parse a schema.

    `references` are the texts of the schemas that it needs, by the names that it gives them.

    Each of them comes after those that it needs itself. Other registries and earlier releases have
    stored schemas with mistakes, such as wrong names and defaults: these are refused only if the
    schema `is_new`. Raises ValueError.
    """
    module, name = KINDS[kind]
    parser: Callable[..., ParsedSchema] = getattr(import_module(f"{__name__}.{module}"), name)
    return parser(text, references, is_new=is_new)

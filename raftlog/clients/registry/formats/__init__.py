"""PURE. The schema formats: how a schema is parsed, written in canonical form, and compared.

Start reading at `parse` below. A schema of 1 MB takes about a second, so call it in a thread.

compatibility.py        the compatibility levels, such as BACKWARD
limits.py               the limits of size, depth and work
needs.py                the search that all comparisons use; it handles recursive types
avro.py                 Avro: the parsed schema and its canonical text
  avro_types.py           reads the JSON into types, and checks defaults
  avro_changes.py         the compatibility rules
json_schema.py          JSON Schema: the parsed schema
  json_documents.py       checks keywords, and resolves `$ref`
  json_values.py          validates values against a schema
  json_patterns.py        regular expressions with bounded time
  json_changes.py         the compatibility rules
protobuf.py             Protobuf: the parsed schema, linked with its imports
  protobuf_tokens.py      the tokenizer
  protobuf_parser.py      parses text into a descriptor
  protobuf_imports.py     the well-known imports; some are in google_protos/
  protobuf_names.py       resolves type names, and validates files
  protobuf_options.py     interprets and writes options
  protobuf_text.py        writes a descriptor as text
  protobuf_changes.py     the compatibility rules
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from importlib import import_module
from typing import Final, Protocol


class ParsedSchema(Protocol):
    """A valid schema.

    Schemas that differ only in their layout have the same `text`. The methods raise ValueError
    if a limit is exceeded.
    """

    text: str
    # The memory that the length of the texts does not account for, such as that of well-known
    # imports.
    extra_bytes: int

    def normalized(self) -> str:
        """Return a text that is equal for equivalent schemas, such as with reordered properties."""

    def fingerprint(self) -> bytes:
        """Return a digest that is equal for schemas that a lookup treats as the same."""

    def problems_reading(self, older: ParsedSchema) -> list[str]:
        """Return why this schema can't read data written with `older`, of the same format."""

    def formatted(self, name: str) -> str:
        """Return the schema in the output format `name`, or `text` if that format is unknown."""


# The format of a Protobuf schema with all maps as `map<…>`, before the nested messages.
FOLDED: Final = "folded"
# The module and the class of each schema type. A module is imported when it is first needed.
KINDS: Final[Mapping[str, tuple[str, str]]] = {
    "JSON": ("json_schema", "JsonSchema"),
    "PROTOBUF": ("protobuf", "Protobuf"),
    "AVRO": ("avro", "Avro"),
}


def parse(
    kind: str, text: str, references: Mapping[str, str], *, is_new: bool = True
) -> ParsedSchema:
    """Parse a schema.

    Args:
        kind: The schema type, a key of KINDS.
        text: The schema.
        references: The texts of the schemas that it refers to, by the names that it uses for them.
            Each comes after those that it refers to itself.
        is_new: Also refuse mistakes such as invalid names and defaults. Pass False for a stored
            schema, because other registries and earlier releases have accepted such mistakes.

    Raises:
        ValueError: The schema is not valid, or exceeds a limit.
    """
    module, name = KINDS[kind]
    parser: Callable[..., ParsedSchema] = getattr(import_module(f"{__name__}.{module}"), name)
    return parser(text, references, is_new=is_new)

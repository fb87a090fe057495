"""Reads the path, parameters and body of an HTTP request, and checks their types and sizes."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Annotated, Any, Final
from urllib.parse import unquote

import msgspec
from msgspec import Meta, Raw, Struct, ValidationError
from starlette.requests import ClientDisconnect, Request

from raftlog.clients.registry import errors
from raftlog.clients.registry.candidate import NewSchema
from raftlog.clients.registry.contexts import DEFAULT_CONTEXT, qualified, without_default_context
from raftlog.clients.registry.contracts import check_metadata, check_rules
from raftlog.clients.registry.errors import RegistryError
from raftlog.clients.registry.parsing import REFERENCES_MAX
from raftlog.clients.registry.records import AVRO, NUMBER_MAX, Reference
from raftlog.clients.registry.state import LATEST

BODY_BYTES_MAX: Final = 16 * 1024 * 1024  # Topics accept 1 MB by default.
# The limit for settings, and for each of metadata, rules and references. After decoding, they need
# 30 times as much memory.
PART_BYTES_MAX: Final = 512 * 1024
# Clients send the whole body before they read the response, even if the body is too large.
DRAINED_BYTES_MAX: Final = 1024 * 1024 * 1024
TRUE: Final = ("true", "1", "")
NULL: Final = Raw(b"null")

Number = Annotated[int, Meta(le=NUMBER_MAX)]


class SchemaRequest(Struct, rename="camel"):
    """The body of a request with a schema. `Raw` parts are decoded after their size is checked."""

    schema: str | None = None
    schema_type: str | None = None
    references: Raw = NULL
    metadata: Raw = NULL
    rule_set: Raw = NULL
    id: Number | None = None
    version: Number | None = None
    schema_tags_to_add: Raw = NULL
    schema_tags_to_remove: Raw = NULL
    propagate_schema_tags: bool | None = None


class RegistryRequest:
    """One HTTP request. The methods raise RegistryError.

    For example, `/contexts/.shop/subjects` has the `path` ["subjects"] and the `context` ".shop".
    """

    def __init__(self, request: Request) -> None:
        self._request = request
        self.method = "GET" if request.method == "HEAD" else request.method
        raw: bytes = request.scope.get("raw_path") or request.url.path.encode()
        # Split before unquoting, because a subject may contain an escaped slash.
        self.path = [
            unquote(part) for part in raw.decode("latin-1").partition("?")[0].split("/") if part
        ]
        self.context: str | None = None
        if len(self.path) > 2 and self.path[0] == "contexts":
            _, context, *rest = self.path
            self.context = context_named(context)
            self.path = rest

    def subject(self, text: str) -> str | None:
        """Return a subject with the context of the path, None for the default context itself."""
        return without_default_context(qualified(self.context or DEFAULT_CONTEXT, text))

    def text(self, name: str, default: str = "") -> str:
        found: str = self._request.query_params.get(name, default)
        return found

    def texts(self, name: str) -> list[str]:
        return list(self._request.query_params.getlist(name))

    def flag(self, name: str) -> bool:
        return self.text(name, "false").lower() in TRUE

    def page[Item](self, found: Sequence[Item]) -> list[Item]:
        """Return the part of a list that the parameters `offset` and `limit` ask for."""
        offset = self.text("offset", "0")
        limit = self.text("limit", "-1")
        try:
            start = max(0, int(offset))
            count = int(limit)
        except ValueError:
            raise RegistryError(
                errors.NOT_FOUND, f"offset={offset} and limit={limit} must be numbers"
            ) from None
        return list(found[start:] if count <= 0 else found[start : start + count])

    async def settings(self) -> dict[str, Any]:
        found: dict[str, Any] = _decoded(await self._body(PART_BYTES_MAX), dict[str, Any])
        return found

    async def schema(self) -> NewSchema:
        """Read the body as a schema with its references and its contract."""
        given: SchemaRequest = _decoded(await self._body(BODY_BYTES_MAX), SchemaRequest)
        if (
            _part(given.schema_tags_to_add, Any, "tags")
            or _part(given.schema_tags_to_remove, Any, "tags")
            or given.propagate_schema_tags
        ):
            raise RegistryError(
                errors.INVALID_SCHEMA,
                "This registry can't change the tags in a schema. Send the schema with its tags",
            )

        references = _part(given.references, tuple[Reference, ...], "references") or ()
        if len(references) > REFERENCES_MAX:
            raise RegistryError(
                errors.INVALID_SCHEMA, f"The schema needs more than {REFERENCES_MAX} other schemas"
            )

        metadata = _part(given.metadata, dict[str, Any], "metadata")
        rule_set = _part(given.rule_set, dict[str, Any], "ruleSet")
        for name, value, check, code in (
            ("metadata", metadata, check_metadata, errors.INVALID_ENTITY),
            ("ruleSet", rule_set, check_rules, errors.INVALID_RULES),
        ):
            try:
                check(value or {})
            except ValueError as error:
                raise RegistryError(code, f"Invalid {name}: {error}") from None

        schema_id = given.id if given.id is not None and given.id > 0 else None
        version = (
            given.version
            if given.version is not None and (given.version > 0 or given.version == LATEST)
            else None
        )
        return NewSchema(
            given.schema or "",
            given.schema_type or AVRO,
            references,
            metadata,
            rule_set,
            schema_id,
            version,
        )

    async def _body(self, size_bytes_max: int) -> bytearray:
        """Return the body in UTF-8. One that is too large is read, discarded and refused."""
        content = bytearray()
        size_bytes = 0
        try:
            async for part in self._request.stream():
                size_bytes += len(part)
                if size_bytes <= size_bytes_max:
                    content += part
                    continue
                content.clear()
                if size_bytes > DRAINED_BYTES_MAX:
                    break
        except ClientDisconnect:
            raise RegistryError(errors.BAD_REQUEST, "The request ended before its body") from None
        if size_bytes > size_bytes_max:
            raise RegistryError(
                errors.SCHEMA_TOO_LARGE,
                f"The request has more than {size_bytes_max / 1024**2:g} MB",
            )
        return _in_utf_8(content)


def _in_utf_8(content: bytearray) -> bytearray:
    """Convert JSON in UTF-16 or UTF-32 to UTF-8.

    The first bytes determine the encoding, regardless of the Content-Type header.
    """
    encoding = json.detect_encoding(bytes(content[:4]))
    if encoding == "utf-8":
        return content
    try:
        return bytearray(content.decode(encoding), "utf-8")
    except UnicodeError as error:
        raise RegistryError(errors.BAD_REQUEST, f"The request is not valid JSON: {error}") from None


def _part(raw: Raw, kind: Any, name: str) -> Any:
    if len(raw) > PART_BYTES_MAX:
        raise RegistryError(
            errors.SCHEMA_TOO_LARGE,
            f"The request has more than {PART_BYTES_MAX / 1024**2:g} MB of {name}",
        )
    return _decoded(raw, kind | None, f" in {name}")


def _decoded(content: bytearray | Raw, kind: Any, where: str = "") -> Any:
    try:
        return msgspec.json.decode(content, type=kind)
    except ValidationError as error:
        raise RegistryError(
            errors.INVALID_ENTITY, f"The JSON{where} does not fit: {error}"
        ) from None
    except (ValueError, RecursionError) as error:
        raise RegistryError(errors.BAD_REQUEST, f"The request is not valid JSON: {error}") from None


def context_named(text: str) -> str:
    """Return the context that is written `shop`, `.shop` or `:.shop:` in a path."""
    name = text.removeprefix(":").removesuffix(":")
    if ":" in name:
        raise RegistryError(errors.BAD_REQUEST, f"The name of the context {name!r} has a colon")
    return "." + name.removeprefix(".")


def number_of(text: str) -> int | None:
    """Parse an id or a version number. Return None if the text is not a valid one."""
    is_number = text.isascii() and text.isdigit() and len(text) < 20 and int(text) <= NUMBER_MAX
    return int(text) if is_number else None


def version_of(text: str) -> int:
    number = LATEST if text.strip().lower() in ("latest", str(LATEST)) else number_of(text)
    if not number:
        message = (
            f"The specified version '{text}' is not a valid version id. "
            'Allowed values are between [1, 2^31-1] and the string "latest"'
        )
        raise RegistryError(errors.INVALID_VERSION, message)
    return number

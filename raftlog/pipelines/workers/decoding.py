"""Decodes the value of a job for its handler: first by a schema, then into the user's type.

A value that does not fit would fail in each attempt, so it is rejected. An outage of the registry
is an ordinary failure. With `hold_invalid`, so is a value that a corrected worker could read.
"""

from __future__ import annotations

import functools
import json
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from datetime import date
from typing import Any, get_args

import msgspec

from raftlog.clients.connection.errors import InvalidArgument, as_client_errors
from raftlog.clients.connection.session import Session
from raftlog.clients.records.record import JobRecord, record_of
from raftlog.clients.records.schemas.registry_access import open_registry
from raftlog.clients.records.text.record_types import Consumed
from raftlog.clients.registry.embedded import EmbeddedRegistry

from .handlers import Reject


class InvalidValue(Exception):
    """A well-formed value does not fit `value_type`, or its schema can't be used."""


class Decoding:
    """The options `value_type`, `registry` and `hold_invalid` of a worker."""

    def __init__(
        self, value_type: Any = None, registry: str | None = None, *, hold_invalid: bool = False
    ) -> None:
        """Raises InvalidArgument."""
        if value_type is None:
            value_type = bytes if registry is None else Any
        self._parse = _parser(value_type, is_json=registry is not None)
        self._url = registry
        self._misfit = InvalidValue if hold_invalid else Reject
        self._forget_schemas: Callable[[], None] = lambda: None
        self._decoder_of: Callable[[str], Callable[[Consumed], Consumed]] | None = None

    @contextmanager
    def connected(self, session: Session, topics: Sequence[str]) -> Iterator[None]:
        """Open the registry for one cluster: ids differ in a new one. Raises ClientError."""

        def start(session: Session) -> str:
            return stack.enter_context(closing(EmbeddedRegistry(session))).url

        with ExitStack() as stack:
            if self._url is not None:
                with as_client_errors():
                    registry = open_registry(session, self._url, start=start)
                stack.callback(registry.close)
                self._forget_schemas = registry.forget
                registry.decoder(topics)  # A wrong URL or login must not use up attempts.
                # A topic may get its schemas only with its first record.
                self._decoder_of = functools.cache(lambda topic: registry.decoder([topic]))
            yield

    def record(self, found: Consumed, attempt: int) -> JobRecord:
        """Return the handler's argument. Raises Reject, InvalidValue and the registry's errors."""
        if self._decoder_of is not None:
            found = self._decoder_of(found.topic)(found)
            if problem := found.key_problem or found.value_problem:
                self._forget_schemas()  # A missing schema may be there for the next job.
                raise self._misfit(problem)
        record = JobRecord.__new__(JobRecord)
        vars(record).update(vars(record_of(found)))
        record.attempt = attempt
        try:
            record.data = None if found.value is None else self._parse(found.value)
        except (ValueError, RecursionError, msgspec.DecodeError) as error:
            has_schema = self._url is None and (found.value or b"").startswith(b"\0")
            advice = "; it seems to have a schema, so work needs registry" if has_schema else ""
            kind = self._misfit if has_schema or _is_json(found.value or b"") else Reject
            raise kind(f"the value can't be decoded: {error}{advice}") from None
        return record


def _is_json(value: bytes) -> bool:
    try:
        json.loads(value)  # Unlike msgspec, this accepts the NaN that Python's writers send.
    except ValueError, RecursionError:
        return False
    return True


def _parser(value_type: Any, *, is_json: bool) -> Callable[[bytes], Any]:
    if value_type is bytes:
        return bytes
    if value_type is str and not is_json:
        return bytes.decode
    try:
        if _needs_pydantic(value_type):
            return _pydantic_parser(value_type)
        # This finds unsupported types at any depth, for which each job would be rejected.
        msgspec.json.schema(value_type, schema_hook=_require_model)
        # The JSON of a schema has some numbers as strings, such as the int64 of Protobuf.
        return msgspec.json.Decoder(value_type, strict=not is_json, dec_hook=_nested_model).decode
    except (TypeError, NameError) as error:
        raise InvalidArgument(
            f"value_type must be a type such as dict, str, a dataclass or a pydantic model: {error}"
        ) from None


def _pydantic_parser(kind: Any) -> Callable[[bytes], Any]:
    from pydantic import TypeAdapter
    from pydantic_core import SchemaValidator

    from .computed_fields import ignoring_computed_fields

    adapter = TypeAdapter(kind)
    try:
        schema = _with_written_names(dict(adapter.core_schema), {})
        if (tolerant := ignoring_computed_fields(schema, {})) != schema:
            with suppress(TypeError):  # An older pydantic still reads records without such fields.
                return SchemaValidator(tolerant, _use_prebuilt=False).validate_json
        if schema != adapter.core_schema:
            # By default, pydantic reuses the validator of each model, and ignores the new names.
            return SchemaValidator(schema, _use_prebuilt=False).validate_json
    except TypeError as error:
        raise InvalidArgument(
            "value_type writes a field under a name that it does not read. Give that field one "
            f"`alias` for both ways, or use the newest pydantic and no __init__: {error}"
        ) from None
    return (
        kind.model_validate_json
        if isinstance(kind, type) and hasattr(kind, "model_validate_json")
        else adapter.validate_json
    )


_nested_parser = functools.lru_cache(_pydantic_parser)


def _with_written_names(schema: Any, config: dict[str, Any]) -> Any:
    """Return a copy of a core schema in which each field also reads the name that it writes.

    Otherwise, one with only `serialization_alias` or `validation_alias` would get its default.
    `config` belongs to the enclosing model. Raises TypeError.
    """
    if type(schema) in (list, tuple):
        return type(schema)(_with_written_names(part, config) for part in schema)
    if type(schema) is not dict:
        return schema
    config = schema.get("config", config) if "cls" in schema else config
    copy = {key: _with_written_names(part, config) for key, part in schema.items()}
    if copy.get("type") in ("model-fields", "typed-dict"):
        _add_aliases(copy["fields"], config)
    elif copy.get("type") == "dataclass-args":
        _add_aliases({field["name"]: field for field in copy["fields"]}, config)
    elif copy.get("custom_init") is True and copy != schema:
        raise TypeError(f"{copy['cls'].__name__} has its own __init__")  # It ignores the copy.
    return copy


def _add_aliases(fields: dict[str, Any], config: dict[str, Any]) -> None:
    paths = {name: _paths(field.get("validation_alias", name)) for name, field in fields.items()}
    read = [path for choices in paths.values() for path in choices]
    if config.get("validate_by_name") or config.get("populate_by_name"):
        read += [[name] for name in fields]
    for name, field in fields.items():
        if (written := [field.get("serialization_alias", name)]) not in read:
            field["validation_alias"] = [*paths[name], written]


def _paths(alias: str | list[Any]) -> list[Any]:
    """Return a name, a path or a list of paths as a list of paths."""
    path = [alias] if isinstance(alias, str) else alias
    return path if isinstance(path[0], list) else [path]


def _needs_pydantic(kind: object) -> bool:
    """True for pydantic's models and dataclasses, and for a union or a list of its types."""
    return hasattr(kind, "__pydantic_validator__") or any(map(_needs_pydantic, get_args(kind)))


def _is_model(kind: object) -> bool:
    return hasattr(kind, "model_validate_json")


def _is_date(kind: object) -> bool:
    """True for dates and datetimes, which msgspec does not recognize under freezegun."""
    return isinstance(kind, type) and issubclass(kind, date)


def _require_model(kind: Any) -> dict[str, str]:
    if kind is not object and not _is_model(kind) and not _is_date(kind):
        raise TypeError(f"JSON can't be decoded as {kind!r}")
    if _is_model(kind):
        _nested_parser(kind)  # Raise its errors at the start.
    return {"type": "object"}


def _nested_model(kind: Any, value: object) -> object:
    if _is_date(kind):
        return kind.fromisoformat(value)
    return value if kind is object else _nested_parser(kind)(msgspec.json.encode(value))

"""Decodes the value of a job for its handler: first by a schema, then into the user's type.

A value that does not fit would fail in each attempt, so it is rejected. An outage of the registry
is an ordinary failure.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from datetime import date
from typing import Any, get_args

import msgspec

from raftlog.client.errors import InvalidArgument
from raftlog.client.session import Session
from raftlog.records.admin import as_client_errors
from raftlog.records.record import JobRecord, record_of
from raftlog.records.schemas.registry_access import open_registry
from raftlog.records.text.lines import Consumed
from raftlog.registry.embedded import EmbeddedRegistry

from . import logger
from .handlers import Reject


class Decoding:
    """The options `value_type` and `registry` of a worker."""

    def __init__(self, value_type: Any = None, registry: str | None = None) -> None:
        """Raises InvalidArgument."""
        if value_type is None:
            value_type = bytes if registry is None else Any
        self._parse = _parser(value_type, is_json=registry is not None)
        self._url = registry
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
        """Return the handler's argument. Raises Reject, and the errors of the registry."""
        if self._decoder_of is not None:
            found = self._decoder_of(found.topic)(found)
            if problem := found.key_problem or found.value_problem:
                self._forget_schemas()  # A missing schema may be there for the next job.
                raise Reject(problem)
        record = JobRecord.__new__(JobRecord)
        vars(record).update(vars(record_of(found)))
        record.attempt = attempt
        try:
            record.data = None if found.value is None else self._parse(found.value)
        except (ValueError, RecursionError, msgspec.DecodeError) as error:
            has_schema = self._url is None and (found.value or b"").startswith(b"\0")
            advice = "; it seems to have a schema, so work needs registry" if has_schema else ""
            raise Reject(f"the value can't be decoded: {error}{advice}") from None
        return record


def _parser(value_type: Any, *, is_json: bool) -> Callable[[bytes], Any]:
    if value_type is bytes:
        return bytes
    if value_type is str and not is_json:
        return bytes.decode
    if _is_model(value_type):
        _warn_of_aliases(value_type.__pydantic_core_schema__, known=value_type)
        return _model_parser(value_type)
    try:
        if _needs_pydantic(value_type):
            from pydantic import TypeAdapter

            adapter = TypeAdapter(value_type)
            _warn_of_aliases(adapter.core_schema)
            return adapter.validate_json
        # This finds unsupported types at any depth, for which each job would be rejected.
        msgspec.json.schema(value_type, schema_hook=_require_model)
        # The JSON of a schema has some numbers as strings, such as the int64 of Protobuf.
        return msgspec.json.Decoder(value_type, strict=not is_json, dec_hook=_nested_model).decode
    except (TypeError, NameError) as error:
        raise InvalidArgument(
            f"value_type must be a type such as dict, str, a dataclass or a pydantic model: {error}"
        ) from None


def _one_way_aliases(model: Any) -> dict[str, str]:
    """Map each name that a model writes but does not read to the name that it reads."""
    names = {
        field.serialization_alias or name: field.validation_alias or name
        for name, field in model.model_fields.items()
        if isinstance(field.validation_alias, str | None)
    }
    return {written: read for written, read in names.items() if written not in names.values()}


def _warn_of_aliases(schema: object, known: object = None) -> None:
    """Name the one-way aliases in a pydantic schema. Only the outermost model gets both names."""
    if isinstance(schema, dict):
        schema = list(schema.values())
    if isinstance(schema, list):
        for part in schema:
            _warn_of_aliases(part, known)
    elif isinstance(schema, type) and _is_model(schema) and schema is not known:
        for written, read in _one_way_aliases(schema).items():
            logger.warning(
                "%s writes %s but reads %s, so jobs may lose that field. Use alias for both ways",
                schema.__name__,
                written,
                read,
            )


def _model_parser(model: Any) -> Callable[[bytes], Any]:
    """Also accept the names that a model writes but does not read, or fields would get defaults."""
    renames = _one_way_aliases(model)

    def parse(value: bytes) -> object:
        if renames:
            fields = msgspec.json.decode(value, type=dict[str, msgspec.Raw])
            for written in renames.keys() & fields.keys():
                fields.setdefault(renames[written], fields.pop(written))
            value = msgspec.json.encode(fields)
        return model.model_validate_json(value)

    return parse


def _needs_pydantic(kind: object) -> bool:
    """True for pydantic's dataclasses, and for a union or a list of its types."""
    return hasattr(kind, "__pydantic_validator__") or any(map(_needs_pydantic, get_args(kind)))


def _is_model(kind: object) -> bool:
    return hasattr(kind, "model_validate_json")


def _is_date(kind: object) -> bool:
    """True for dates and datetimes, which msgspec does not recognize under freezegun."""
    return isinstance(kind, type) and issubclass(kind, date)


def _require_model(kind: object) -> dict[str, str]:
    if kind is not object and not _is_model(kind) and not _is_date(kind):
        raise TypeError(f"JSON can't be decoded as {kind!r}")
    _warn_of_aliases(getattr(kind, "__pydantic_core_schema__", None))
    return {"type": "object"}


def _nested_model(kind: Any, value: object) -> object:
    if _is_date(kind):
        return kind.fromisoformat(value)
    return value if kind is object else kind.model_validate_json(msgspec.json.encode(value))

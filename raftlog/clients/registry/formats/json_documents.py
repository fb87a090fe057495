"""PURE. Loads a JSON schema together with its references.

Loading finds the draft, checks the values of keywords, and links each `$ref` to its target.
"""

from __future__ import annotations

import copy
import re
from collections.abc import Callable, Iterator, Mapping
from posixpath import normpath
from typing import Any, Final, NamedTuple
from urllib.parse import unquote, urljoin

from jsonschema_specifications import REGISTRY as META_SCHEMAS  # type: ignore[import-untyped]

from raftlog.clients.registry.formats.json_patterns import Pattern
from raftlog.clients.registry.formats.limits import (
    NAME_LENGTH_MAX,
    PATTERNS_LENGTH_MAX,
    TooLarge,
    quoted,
)

type Schema = Mapping[str, Any] | bool

DIALECT: Final = re.compile(r"https?://json-schema\.org/([^#]*?)/?(?:schema)?/?#?")
DRAFTS: Final = {
    "draft-03": 3,
    "": 4,
    "draft-04": 4,
    "draft-06": 6,
    "draft-07": 7,
    "draft/2019-09": 2019,
    "draft/2020-12": 2020,
}
DRAFT_DEFAULT: Final = 7
MODERN: Final = 2019  # From this draft on, the keywords next to a `$ref` apply, too.
# The base URL of a schema without `$id`. It is never fetched.
BASE: Final = "https://schema.invalid/a/b/c/"
REFERRING: Final = ("$ref", "$dynamicRef", "$recursiveRef")
# If a pointer finds nothing under one of these keywords, Confluent's registry tries the other.
DEFINITIONS: Final = {"definitions": "$defs", "$defs": "definitions"}
TYPES: Final = ("null", "boolean", "integer", "number", "string", "array", "object")
# The keywords whose value is one schema, a list of schemas, or an object of schemas.
WITH_SCHEMA: Final = (
    "additionalProperties",
    "unevaluatedProperties",
    "propertyNames",
    "additionalItems",
    "unevaluatedItems",
    "contains",
    "not",
    "if",
    "then",
    "else",
)
WITH_LIST: Final = ("allOf", "anyOf", "oneOf", "prefixItems")
WITH_NAMES: Final = (
    "properties",
    "patternProperties",
    "dependentSchemas",
    "dependencies",
    *DEFINITIONS,
)
COUNTS: Final = tuple(
    f"{end}{what}"
    for end in ("min", "max")
    for what in ("Length", "Items", "Properties", "Contains")
)
BOUNDS: Final = {"exclusiveMinimum": "minimum", "exclusiveMaximum": "maximum"}
SINCE: Final = {  # The first draft that has a keyword. Earlier ones ignore it.
    **dict.fromkeys(("const", "contains", "propertyNames"), 6),
    **dict.fromkeys(("if", "then", "else"), 7),
    **dict.fromkeys(
        (
            "dependentRequired",
            "dependentSchemas",
            "unevaluatedItems",
            "unevaluatedProperties",
            "minContains",
            "maxContains",
        ),
        2019,
    ),
    "$recursiveRef": 2019,
    "$dynamicRef": 2020,
    "prefixItems": 2020,
}


class Ref(str):
    """The value of a `$ref`, with the schema that it points to.

    In drafts before 2019-09 it `stands_alone`: the keywords next to it are ignored.
    """

    target: Schema = True
    stands_alone = True


class Document(NamedTuple):
    """A loaded schema: its keywords have valid values, and its references are `Ref` objects."""

    schema: Schema
    draft: int
    meta_schemas: int  # How many schemas of json-schema.org it refers to. It has a copy of each.


def _is_schema(value: Any) -> bool:
    return isinstance(value, (dict, bool))


def _is_number(value: Any) -> bool:
    return type(value) in (int, float)


def _list_of(is_right: Callable[[Any], bool]) -> Callable[[Any], bool]:
    return lambda value: isinstance(value, list) and all(map(is_right, value))


def _object_of(is_right: Callable[[Any], bool]) -> Callable[[Any], bool]:
    return lambda value: isinstance(value, dict) and all(map(is_right, value.values()))


_are_names: Final = _list_of(lambda value: isinstance(value, str))
# For each keyword, a description of its valid values for error messages, and a test for them.
FORMS: Final[Mapping[str, tuple[str, Callable[[Any], bool]]]] = {
    **dict.fromkeys(WITH_SCHEMA, ("a schema", _is_schema)),
    **dict.fromkeys(WITH_LIST, ("a list of schemas", _list_of(_is_schema))),
    **dict.fromkeys(
        ("properties", "patternProperties", "dependentSchemas"),
        ("an object of schemas", _object_of(_is_schema)),
    ),
    **dict.fromkeys(
        COUNTS,
        (
            "a whole number from 0",
            lambda value: _is_number(value) and value >= 0 and value % 1 == 0,
        ),
    ),
    **dict.fromkeys((*BOUNDS, *BOUNDS.values()), ("a number", _is_number)),
    **dict.fromkeys(
        (*REFERRING, "pattern", "title", "description", "format"),
        ("a string", lambda value: isinstance(value, str)),
    ),
    "items": (
        "a schema or a list of schemas",
        lambda value: _is_schema(value) or _list_of(_is_schema)(value),
    ),
    "dependencies": (
        "an object of schemas or lists of names",
        _object_of(lambda value: _is_schema(value) or _are_names(value)),
    ),
    "dependentRequired": ("an object of lists of names", _object_of(_are_names)),
    "required": ("a list of names", _are_names),
    "enum": ("a list", lambda value: isinstance(value, list)),
    "multipleOf": ("a number above 0", lambda value: _is_number(value) and value > 0),
    "uniqueItems": ("true or false", lambda value: isinstance(value, bool)),
    "type": (
        f"one of {', '.join(TYPES)}, or a list of them",
        lambda value: value in TYPES or _list_of(TYPES.__contains__)(value),
    ),
}


def load(schema: Any, references: Mapping[str, Any], *, is_strict: bool) -> Document:
    """Link parsed JSON in place. Raises ValueError.

    In the references, and everywhere if not `is_strict`, a keyword with an invalid value is
    dropped. So a `$ref` without a target allows everything.
    """
    if not _is_schema(schema):
        raise ValueError("a JSON schema is an object, true or false")
    draft = _draft_of(schema, DRAFT_DEFAULT)
    if draft is None and is_strict:
        raise ValueError(
            f"$schema {quoted(schema['$schema'])} is not known; "
            "use an address of json-schema.org, or leave it out"
        )
    draft = draft or DRAFT_DEFAULT
    outermost = _Place(BASE, draft, is_strict=is_strict and draft > DRAFTS["draft-03"])
    linker = _Linker(schema, references, outermost)
    linker.link(schema)
    return Document(schema, draft, linker.meta_schemas)


class _Place(NamedTuple):
    """What a schema inherits from the schema that contains it."""

    base: str
    draft: int
    is_strict: bool


class _Linker:
    """Indexes a schema and its references by address, then checks and links their keywords."""

    def __init__(self, root: Any, references: Mapping[str, Any], outer: _Place) -> None:
        self._places: dict[int, _Place] = {}  # By the `id` of each schema.
        # Keeps dropped schemas alive, so that Python does not reuse their `id`.
        self._kept: list[Any] = []
        self._resources: dict[str, Any] = {BASE: root}  # By address, and by address with an anchor.
        self._references = {normpath(name): needed for name, needed in references.items()}
        self._patterns: set[str] = set()
        self._patterns_length = 0
        self.meta_schemas = 0
        self._index(root, outer)
        self._root = self._places.get(id(root), outer)
        for name, needed in references.items():
            self._add(_joined(self._root.base, name), needed)

    def link(self, root: Any) -> None:
        """Check and link all schemas that can be reached from the root.

        As in Confluent's registry, unused definitions are checked only from draft 2019-09 on.
        """
        seen = set()
        waiting = [("$", root)]
        while waiting:
            path, schema = waiting.pop()
            if not isinstance(schema, dict) or id(schema) in seen:
                continue
            seen.add(id(schema))
            place = self._places[id(schema)]
            path = path[-NAME_LENGTH_MAX // 5 :]
            # Iterate over a copy, because keywords may be deleted.
            for keyword in [keyword for keyword in schema if keyword in FORMS]:
                try:
                    self._check(schema, keyword, place)
                except TooLarge:
                    raise
                except ValueError as error:
                    if place.is_strict and place.draft >= SINCE.get(keyword, 0):
                        raise ValueError(f"{path}.{keyword}: {error}") from None
                    del schema[keyword]

            waiting += [
                (schema[keyword], schema[keyword].target)
                for keyword in REFERRING
                if keyword in schema
            ]
            waiting += [
                (path + step, inner)
                for step, inner in _inner(schema, with_definitions=place.draft >= MODERN)
            ]

    def _check(self, schema: dict[str, Any], keyword: str, place: _Place) -> None:
        """Check the value of a keyword, and convert it in place. Raises ValueError."""
        value = schema[keyword]
        form, is_right = FORMS[keyword]
        # Up to draft 4, an exclusive bound is a flag. Convert it to the number of later drafts.
        if keyword in BOUNDS and isinstance(value, bool) and place.draft <= DRAFTS["draft-04"]:
            if value and _is_number(schema.get(BOUNDS[keyword])):
                schema[keyword] = schema[BOUNDS[keyword]]
            else:
                del schema[keyword]
        elif not is_right(value):
            raise ValueError(f"{quoted(value)} is not {form}")
        elif keyword == "type" and isinstance(value, list):
            schema[keyword] = list(dict.fromkeys(value))
        elif keyword in REFERRING:
            target = self._target(value, place, is_dynamic=keyword != "$ref")
            if not _is_schema(target):
                raise ValueError(
                    f"{quoted(value)} leads nowhere; other schemas must be in `references`"
                )
            reference = schema[keyword] = Ref(value)
            reference.target = target
            reference.stands_alone = place.draft < MODERN
        elif keyword in ("pattern", "patternProperties") and place.is_strict:
            sources = {value} if keyword == "pattern" else value.keys()
            for source in sources - self._patterns:
                self._check_pattern(source)

    def _check_pattern(self, source: str) -> None:
        self._patterns.add(source)
        self._patterns_length += len(source)
        if self._patterns_length > PATTERNS_LENGTH_MAX:
            raise TooLarge(f"the patterns have more than {PATTERNS_LENGTH_MAX:,} characters")
        Pattern(source)  # Raises ValueError for a syntax error.

    def _add(self, address: str, document: Any) -> None:
        self._resources.setdefault(address, document)
        draft = _draft_of(document, self._root.draft) or DRAFT_DEFAULT
        self._index(document, _Place(address, draft, is_strict=False))

    def _index(self, document: Any, outer: _Place) -> None:
        """Record the places, addresses and anchors of a schema and of all schemas in it."""
        waiting = [(document, outer)]
        while waiting:
            schema, place = waiting.pop()
            if not isinstance(schema, dict) or id(schema) in self._places:
                continue
            has_old_id = place.draft <= DRAFTS["draft-04"] and "id" in schema
            given = schema.get("id" if has_old_id else "$id")
            address, _, anchor = given.partition("#") if isinstance(given, str) else ("", "", "")
            if address and (schema is document or place.draft >= MODERN or "$ref" not in schema):
                place = place._replace(base=_joined(place.base, address))
                self._resources.setdefault(place.base, schema)
            for name in (anchor, schema.get("$anchor"), schema.get("$dynamicAnchor")):
                if name and isinstance(name, str):
                    self._resources.setdefault(f"{place.base}#{name}", schema)
            self._places[id(schema)] = place
            self._kept.append(schema)
            waiting += [(inner, place) for _, inner in _inner(schema, with_definitions=True)]

    def _target(self, reference: str, place: _Place, *, is_dynamic: bool) -> Any:
        """Return the schema that a reference points to, or None.

        For a dynamic reference, the root is the only outer scope that is considered.
        """
        address, _, fragment = reference.partition("#")
        found = self._resource(address, place) if address else self._resources.get(place.base)
        if not isinstance(found, dict):
            return None if fragment else found
        place = self._places[id(found)]
        fragment = unquote(fragment)
        if fragment.startswith("/"):
            return self._pointed(found, fragment, place)
        found = self._resources.get(f"{place.base}#{fragment}") if fragment else found
        outer = self._resources.get(
            f"{self._root.base}#{fragment}" if fragment else self._root.base
        )
        keyword, marker = ("$dynamicAnchor", fragment) if fragment else ("$recursiveAnchor", True)
        both_marked = all(
            isinstance(one, dict) and one.get(keyword) == marker for one in (found, outer)
        )
        return outer if is_dynamic and both_marked else found

    def _resource(self, address: str, place: _Place) -> Any:
        """Return the document at an address: a known one, a reference, or a meta-schema."""
        full = _joined(place.base, address)
        for found in (
            self._resources.get(full),
            self._references.get(normpath(address)),
            self._resources.get(_joined(self._root.base, address)),
        ):
            if found is not None:
                return found

        _, _, without_scheme = full.partition(":")
        for url in (f"http:{without_scheme}", f"https:{without_scheme}"):
            if url in META_SCHEMAS:
                self.meta_schemas += 1
                # Linking changes a schema in place, so it needs its own copy.
                self._add(full, copy.deepcopy(META_SCHEMAS.contents(url)))
                break
        return self._resources.get(full)

    def _pointed(self, found: Any, pointer: str, place: _Place) -> Any:
        """Follow a JSON pointer from the schema `found`. Return None if it leads nowhere."""
        steps = [step.replace("~1", "/").replace("~0", "~") for step in pointer.split("/")[1:]]
        if len(steps) > 1:
            keyword, name = steps[:2]
            if keyword in DEFINITIONS and _member(found.get(keyword), name) is None:
                steps[0] = DEFINITIONS[keyword]
        for step in steps:
            found = _member(found, step)
            place = self._places.get(id(found), place)
        self._index(found, place)  # A target below an unknown keyword is not indexed yet.
        return found


def _member(value: Any, name: str) -> Any:
    if isinstance(value, list):
        is_index = name.isdecimal() and len(name) < 10 and int(name) < len(value)
        return value[int(name)] if is_index else None
    return value.get(name) if isinstance(value, dict) else None


def _inner(schema: Mapping[str, Any], *, with_definitions: bool) -> Iterator[tuple[str, Any]]:
    """Yield the schemas directly in a schema, each with its step of the path."""
    for keyword, value in schema.items():
        if isinstance(value, list):
            if keyword in WITH_LIST or keyword == "items":
                yield from ((f".{keyword}[{index}]", inner) for index, inner in enumerate(value))
        elif not isinstance(value, dict):
            continue
        elif keyword in WITH_SCHEMA or keyword == "items":
            yield f".{keyword}", value
        elif keyword in WITH_NAMES and (with_definitions or keyword not in DEFINITIONS):
            yield from ((f".{keyword}.{name}", inner) for name, inner in value.items())


def _draft_of(schema: Any, default: int) -> int | None:
    """Return the draft that `$schema` names, or None if it is not a URL of json-schema.org.

    An unknown draft at that site means draft 7, as in Confluent's registry.
    """
    given = schema.get("$schema") if isinstance(schema, dict) else None
    if not given:
        return default
    if not isinstance(given, str) or len(given) >= NAME_LENGTH_MAX:
        return None
    found = DIALECT.fullmatch(given)
    return None if found is None else DRAFTS.get(found[1], DRAFT_DEFAULT)


def _joined(base: str, address: str) -> str:
    """Resolve an address against a base URL. Raises ValueError if they are too long."""
    if len(base) + len(address) > 2 * NAME_LENGTH_MAX:
        raise ValueError(
            f"the address {quoted(address)} has more than {NAME_LENGTH_MAX:,} characters"
        )
    try:
        return urljoin(base, address).removesuffix("#")
    except ValueError:
        return address

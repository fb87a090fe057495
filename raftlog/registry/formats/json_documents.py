"""PURE.

Loads a JSON schema with its references: finds its draft, checks its keywords, and links each `$ref`
to its target.
"""

from __future__ import annotations

import copy
import re
from collections.abc import Callable, Iterator, Mapping
from posixpath import normpath
from typing import Any, Final, NamedTuple, TypeAlias
from urllib.parse import unquote, urljoin

from jsonschema_specifications import REGISTRY as META_SCHEMAS  # type: ignore[import-untyped]

from raftlog.registry.formats.json_patterns import Pattern
from raftlog.registry.formats.limits import NAME_LENGTH_MAX, PATTERNS_LENGTH_MAX, TooLarge, quoted

Schema: TypeAlias = Mapping[str, Any] | bool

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
MODERN: Final = 2019
BASE: Final = "https://schema.invalid/a/b/c/"  # For a schema without an address. It is never asked.
REFERRING: Final = ("$ref", "$dynamicRef", "$recursiveRef")
# Confluent's registry looks into the other one, too.
DEFINITIONS: Final = {"definitions": "$defs", "$defs": "definitions"}
TYPES: Final = ("null", "boolean", "integer", "number", "string", "array", "object")
WITH_SCHEMA: Final = (
    *(
        "additionalProperties",
        "unevaluatedProperties",
        "propertyNames",
        "additionalItems",
        "unevaluatedItems",
        "contains",
    ),
    *("not", "if", "then", "else"),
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
    **{"$recursiveRef": 2019, "$dynamicRef": 2020, "prefixItems": 2020},
}


class Ref(str):
    """The value of a `$ref`.

    In drafts before 2019-09 it `stands_alone`: the keywords beside it do not count.
    """

    target: Schema = True
    stands_alone = True


class Document(NamedTuple):
    """A schema whose keywords have values of the right form, and whose references are of the class
    `Ref`.
    """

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

    If not `is_strict`, and in the references, a keyword with a wrong value is dropped, and a `$ref`
    that leads nowhere allows everything.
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
    linker = _Linker(
        schema, references, _Place(BASE, draft, is_strict=is_strict and draft > DRAFTS["draft-03"])
    )
    linker.link(schema)
    return Document(schema, draft, linker.meta_schemas)


class _Place(NamedTuple):
    """What a schema inherits from the one around it."""

    base: str
    draft: int
    is_strict: bool


class _Linker:
    def __init__(self, root: Any, references: Mapping[str, Any], outer: _Place) -> None:
        self._places: dict[int, _Place] = {}  # By the `id` of each schema.
        # The `id` of a schema that is dropped must not go to another one.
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
        """As in Confluent's registry, definitions that nothing uses are checked only from draft
        2019-09 on.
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
        value, (form, is_right) = schema[keyword], FORMS[keyword]
        # Later drafts give the number here.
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
            for source in (
                {value} - self._patterns if keyword == "pattern" else value.keys() - self._patterns
            ):
                self._patterns.add(source)
                self._patterns_length += len(source)
                if self._patterns_length > PATTERNS_LENGTH_MAX:
                    raise TooLarge(
                        f"the patterns have more than {PATTERNS_LENGTH_MAX:,} characters"
                    )
                Pattern(source)

    def _add(self, address: str, document: Any) -> None:
        self._resources.setdefault(address, document)
        self._index(
            document,
            _Place(
                address, _draft_of(document, self._root.draft) or DRAFT_DEFAULT, is_strict=False
            ),
        )

    def _index(self, document: Any, outer: _Place) -> None:
        """Note the place of a schema and of all in it, and their addresses and anchors."""
        waiting = [(document, outer)]
        while waiting:
            schema, place = waiting.pop()
            if not isinstance(schema, dict) or id(schema) in self._places:
                continue
            given = schema.get(
                "id" if place.draft <= DRAFTS["draft-04"] and "id" in schema else "$id"
            )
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
        """Return None if there is none. The only outer scope of a dynamic reference is the root."""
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
        return (
            outer
            if is_dynamic
            and all(isinstance(one, dict) and one.get(keyword) == marker for one in (found, outer))
            else found
        )

    def _resource(self, address: str, place: _Place) -> Any:
        full = _joined(place.base, address)
        for found in (
            self._resources.get(full),
            self._references.get(normpath(address)),
            self._resources.get(_joined(self._root.base, address)),
        ):
            if found is not None:
                return found
        known = next(
            (
                name
                for scheme in ("http:", "https:")
                if (name := scheme + full.partition(":")[2]) in META_SCHEMAS
            ),
            None,
        )
        if known is not None:
            self.meta_schemas += 1
            self._add(full, copy.deepcopy(META_SCHEMAS.contents(known)))
        return self._resources.get(full)

    def _pointed(self, found: Any, pointer: str, place: _Place) -> Any:
        steps = [step.replace("~1", "/").replace("~0", "~") for step in pointer.split("/")[1:]]
        if (
            len(steps) > 1
            and steps[0] in DEFINITIONS
            and _member(found.get(steps[0]), steps[1]) is None
        ):
            steps[0] = DEFINITIONS[steps[0]]
        for step in steps:
            found = _member(found, step)
            place = self._places.get(id(found), place)
        self._index(found, place)  # It may be below a keyword that is not known.
        return found


def _member(value: Any, name: str) -> Any:
    if isinstance(value, list):
        return (
            value[int(name)]
            if name.isdecimal() and len(name) < 10 and int(name) < len(value)
            else None
        )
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
    """Return None if `$schema` is no address of json-schema.org.

    One of a draft that is not known means draft 7, as in Confluent's registry.
    """
    given = schema.get("$schema") if isinstance(schema, dict) else None
    if not given:
        return default
    found = (
        DIALECT.fullmatch(given)
        if isinstance(given, str) and len(given) < NAME_LENGTH_MAX
        else None
    )
    return None if found is None else DRAFTS.get(found[1], DRAFT_DEFAULT)


def _joined(base: str, address: str) -> str:
    """Raises ValueError."""
    if len(base) + len(address) > 2 * NAME_LENGTH_MAX:
        raise ValueError(
            f"the address {quoted(address)} has more than {NAME_LENGTH_MAX:,} characters"
        )
    try:
        return urljoin(base, address).removesuffix("#")
    except ValueError:
        return address

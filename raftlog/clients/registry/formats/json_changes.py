"""PURE. Compares two JSON schemas: is everything that the old one allows allowed by the new one?

The answer follows Confluent's registry: a property that becomes required is no problem if it has a
default, or if the schema does not describe it. The keyword `format` is ignored.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain
from typing import Any, Final

from raftlog.clients.registry.formats.json_documents import DRAFTS, REFERRING, Schema
from raftlog.clients.registry.formats.json_values import (
    DEPENDENCIES,
    ITEM_STEPS,
    Indexes,
    Validator,
    is_multiple,
    shown,
)
from raftlog.clients.registry.formats.limits import Work
from raftlog.clients.registry.formats.needs import PATH_MAX, Need, unmet

LOWEST: Final = (
    "minLength",
    "minimum",
    "exclusiveMinimum",
    "minItems",
    "minProperties",
    "minContains",
)
HIGHEST: Final = (
    "maxLength",
    "maximum",
    "exclusiveMaximum",
    "maxItems",
    "maxProperties",
    "maxContains",
)
ALTERNATIVES: Final = ("anyOf", "oneOf")
CONDITION: Final = ("if", "then", "else")
BYTES_PER_STEP: Final = 2000  # Writing this much JSON counts as one step.
REFERENCES_MAX: Final = 100  # The longest chain of `$ref`.
TYPES_OF_KEYWORDS: Final = {  # Used to infer the type of a schema that has no `type`.
    "object": (
        "properties",
        "required",
        "additionalProperties",
        "patternProperties",
        "minProperties",
        "maxProperties",
        "propertyNames",
        "dependencies",
        "dependentRequired",
        "dependentSchemas",
        "unevaluatedProperties",
    ),
    "array": (
        "items",
        "prefixItems",
        "additionalItems",
        "minItems",
        "maxItems",
        "uniqueItems",
        "contains",
        "unevaluatedItems",
    ),
    "string": ("minLength", "maxLength", "pattern"),
    "number": ("minimum", "maximum", "exclusiveMinimum", "exclusiveMaximum", "multipleOf"),
}
CONSTRAINTS: Final = frozenset(
    (
        "type",
        "enum",
        "const",
        "not",
        "allOf",
        *REFERRING,
        *ALTERNATIVES,
        *CONDITION,
        *(name for names in TYPES_OF_KEYWORDS.values() for name in names),
    )
)


def problems(old: Schema, new: Schema, work: Work) -> list[str]:
    """Return what the new schema refuses, with its place.

    Raises ValueError if `work` is used up, RecursionError.
    """
    comparison = _Comparison(work)
    return [
        f"#{path}: {problem}"
        for path, problem in unmet(comparison.pair(old, new), comparison.needs_of, work)
    ]


class _Comparison:
    """A question (see needs.py) is a pair of schemas: does the new one allow all that the old does?

    Dicts are not hashable, so a pair holds the `id` of each schema.
    """

    def __init__(self, work: Work) -> None:
        self._work = work
        self._validator = Validator(max(DRAFTS.values()), work, Indexes())
        self._schemas: dict[int, Schema] = {}
        # The results of `_split`. They keep its new schemas alive, so that no `id` is reused.
        self._splits: dict[int, tuple[Sequence[Schema], Sequence[Schema]]] = {}
        self._texts: dict[int, int] = {}
        self._by_text: dict[int, dict[int, Schema]] = {}

    def pair(self, old: Schema, new: Schema) -> tuple[int, int]:
        old = self._followed(old)
        new = self._followed(new)
        self._schemas[id(old)] = old
        self._schemas[id(new)] = new
        return id(old), id(new)

    def needs_of(self, pair: tuple[int, int]) -> Iterable[Need]:
        old_id, new_id = pair
        old = self._schemas[old_id]
        new = self._schemas[new_id]
        if old is False or _allows_all(new):
            return ()
        if isinstance(new, bool):
            return [Need(problem="nothing is allowed any more")]

        old_parts, old_choices = self._split(old)
        parts, choices = self._split(new)
        # Each part of the new schema must allow the old schema's data.
        if parts:
            return (
                Need("", self._pairs_for_part(old, part, index)) for index, part in enumerate(parts)
            )

        # The new schema must allow each alternative of the old one.
        if old_choices and choices:
            return (
                Need(
                    "",
                    self._pairs_for_choice(one, new, index),
                    f"no alternative allows what alternative {index + 1} allowed before",
                )
                for index, one in enumerate(old_choices)
            )
        if old_choices:
            return (Need("", [self.pair(one, new)]) for one in old_choices)

        # It is enough if one old part, or one new alternative, fits.
        by_part = (self.pair(one, new) for one in self._likely_first(old_parts, new, 0))
        if choices:
            by_choice = (self.pair(old, one) for one in self._likely_first(choices, old, 0))
            return [
                Need(
                    "",
                    chain(by_part, by_choice),
                    f"none of the {len(choices)} alternatives allows all that was allowed before",
                )
            ]
        if old_parts:
            return [Need("", by_part)]

        if isinstance(old, bool) or _allows_all(old):
            return [Need(problem="it allowed everything before")]
        return self._of_keywords(old, new)

    def _needs(self, place: str, old: Schema, new: Schema, problem: str = "") -> Iterator[Need]:
        self._work.spend(ITEM_STEPS)
        if old is not False and not _allows_all(new) and not _is_same_leaf(old, new):
            yield Need(place, [self.pair(old, new)], problem)

    def _followed(self, schema: Schema) -> Schema:
        """Follow `$ref` for as long as no keyword next to it applies."""
        for _ in range(REFERENCES_MAX):
            if isinstance(schema, bool) or "$ref" not in schema:
                return schema
            if not schema["$ref"].stands_alone and sum(map(schema.__contains__, CONSTRAINTS)) > 1:
                return schema
            self._work.spend(ITEM_STEPS)
            schema = schema["$ref"].target
        raise ValueError(f"a $ref leads to itself, or through more than {REFERENCES_MAX} others")

    # --- Schemas that consist of others -----------------------------------------------------------

    def _split(self, schema: Schema) -> tuple[Sequence[Schema], Sequence[Schema]]:
        """Return the parts of a schema, which all apply, and its alternatives.

        At most one of the two is not empty. A list in `type` is a list of alternatives, too.
        """
        if isinstance(schema, bool):
            return (), ()
        if id(schema) not in self._splits:
            groups = [name for name in ALTERNATIVES if schema.get(name)]
            parts = [
                *(schema[name].target for name in REFERRING if name in schema),
                *schema.get("allOf", ()),
            ]
            choices: Sequence[Schema] = ()
            if parts or groups:
                rest = {
                    name: value
                    for name, value in schema.items()
                    if name not in ("allOf", *REFERRING, *ALTERNATIVES)
                }
                parts = ([] if _allows_all(rest) else [rest]) + parts
                if not parts and len(groups) == 1:
                    choices = schema[groups[0]]
                else:
                    parts += [{name: schema[name]} for name in groups]
            elif isinstance(schema.get("type"), list):
                kinds = dict.fromkeys(schema["type"])
                choices = [{**schema, "type": kind} for kind in kinds] if kinds else [False]
            self._splits[id(schema)] = parts, choices
        return self._splits[id(schema)]

    def _pairs_for_part(self, old: Schema, part: Schema, index: int) -> Iterator[tuple[int, int]]:
        """Yield the ways in which the old schema may imply one part of the new one."""
        old_parts, _ = self._split(old)
        yield from (self.pair(one, part) for one in self._likely_first(old_parts, part, index))
        if not old_parts or any(self._split(self._followed(part))):
            yield self.pair(old, part)

    def _pairs_for_choice(self, one: Schema, new: Schema, index: int) -> Iterator[tuple[int, int]]:
        """Yield the ways in which the new alternatives may allow one of the old ones."""
        _, choices = self._split(new)
        yield from (self.pair(one, other) for other in self._likely_first(choices, one, index))
        if any(self._split(self._followed(one))):
            yield self.pair(one, new)

    def _likely_first(
        self, schemas: Sequence[Schema], like: Schema, index: int
    ) -> Iterator[Schema]:
        """Yield the schemas, starting with the one equal to `like` and the one at `index`.

        One of these two usually fits. Trying all pairs would take quadratic time.
        """
        if len(schemas) > 1:
            if id(schemas) not in self._by_text:
                self._by_text[id(schemas)] = {self._text(one): one for one in schemas}
            same = self._by_text[id(schemas)].get(self._text(like))
            if same is not None:
                yield same
            yield from schemas[index : index + 1]
        yield from schemas

    def _text(self, schema: Schema) -> int:
        """Return a hash of the keywords that constrain values."""
        if id(schema) not in self._texts:
            text = json.dumps(
                schema
                if isinstance(schema, bool)
                else {name: schema[name] for name in CONSTRAINTS if name in schema}
            )
            self._work.spend(len(text) / BYTES_PER_STEP)
            self._texts[id(schema)] = hash(text)
        return self._texts[id(schema)]

    # --- Keywords ---------------------------------------------------------------------------------

    def _of_keywords(self, old: Mapping[str, Any], new: Mapping[str, Any]) -> Iterator[Need]:
        """Compare two schemas that have neither parts nor alternatives."""
        # If the old schema lists its values, validate each of them against the new one.
        values = _values(old)
        if values is not None:
            lost = (
                value
                for value in values
                if not self._validator.allows(new, value) and self._validator.allows(old, value)
            )
            yield from (
                Need(problem=f"the value {shown(value)} is not allowed any more") for value in lost
            )
            return
        if _values(new) is not None:
            yield Need(problem="only some values are allowed now")
            return

        kind = _type(old)
        needed = _type(new)
        if needed is not None and kind != needed and (kind, needed) != ("integer", "number"):
            yield Need(problem=f"the type was {kind or 'any'} and is {needed}")
            return
        yield from _limits(old, new, self._work)
        if "not" in new:
            excluded = [self.pair(new["not"], old["not"])] if "not" in old else []
            yield Need("/not", excluded, "more is excluded than before")
        if "if" in new and any(
            self._text(old.get(name, True)) != self._text(new.get(name, True))
            and old.get(name) != new.get(name)
            for name in CONDITION
        ):
            yield Need("/if", problem="the condition has changed")
        if needed == "object":
            yield from self._of_object(old, new)
        elif needed == "array":
            yield from self._of_array(old, new)

    def _of_object(self, old: Mapping[str, Any], new: Mapping[str, Any]) -> Iterator[Need]:
        before = old.get("properties", {})
        after = new.get("properties", {})
        required = set(old.get("required", ()))
        self._work.spend(
            (len(before) + len(after) + len(required) + len(new.get("required", ()))) * ITEM_STEPS
        )
        for name in new.get("required", ()):
            has_default = isinstance(after.get(name), dict) and "default" in after[name]
            if name not in required and name in after and not has_default:
                yield Need("/required", problem=f"{name} was optional, and has no default")

        for name in before | after:
            problem = ""
            if name not in before:
                problem = (
                    "added, but data with another value was allowed (see additionalProperties)"
                )
            elif name not in after:
                problem = "removed, but what is allowed instead does not include it"
            yield from self._needs(
                f"/properties/{name[:PATH_MAX]}",
                self._property(old, name),
                self._property(new, name),
                problem,
            )

        yield from self._needs("/additionalProperties", _others(old), _others(new))
        for pattern, schema in new.get("patternProperties", {}).items():
            yield from self._needs(
                f"/patternProperties/{pattern}",
                old.get("patternProperties", {}).get(pattern, False),
                schema,
            )
        yield from self._of_dependencies(_dependencies(old), _dependencies(new))

    def _property(self, schema: Mapping[str, Any], name: str) -> Schema:
        """Return the schema that a property must fit."""
        found: Schema | None = schema.get("properties", {}).get(name)
        if found is not None:
            return found
        self._work.spend(len(schema.get("patternProperties", ())) * ITEM_STEPS)
        patterns = schema.get("patternProperties", {}).items()
        return next(
            (value for pattern, value in patterns if self._validator.matcher.search(pattern, name)),
            _others(schema),
        )

    def _of_dependencies(
        self, before: Mapping[str, Any], after: Mapping[str, Any]
    ) -> Iterator[Need]:
        dependencies = (*before.values(), *after.values())
        count = sum(1 + len(one) if isinstance(one, list) else 1 for one in dependencies)
        self._work.spend(count * ITEM_STEPS)
        for name, needed in after.items():
            known = before.get(name)
            place = f"/dependencies/{name}"
            if isinstance(needed, list):
                if not (isinstance(known, list) and set(needed) <= set(known)):
                    yield Need(place, problem="more properties are needed than before")
            elif known is None or isinstance(known, list):
                yield Need(place, problem="added")
            else:
                yield from self._needs(place, known, needed)

    def _of_array(self, old: Mapping[str, Any], new: Mapping[str, Any]) -> Iterator[Need]:
        first, rest = _items(old)
        new_first, new_rest = _items(new)
        for index in range(max(len(first), len(new_first))):
            before = first[index] if index < len(first) else rest
            after = new_first[index] if index < len(new_first) else new_rest
            yield from self._needs(f"/items/{index}", before, after)
        yield from self._needs("/items", rest, new_rest)
        yield from self._needs("/contains", old.get("contains", True), new.get("contains", True))


def _allows_all(schema: Schema) -> bool:
    return schema if isinstance(schema, bool) else schema.keys().isdisjoint(CONSTRAINTS)


def _is_same_leaf(old: Schema, new: Schema) -> bool:
    """True if the new schema only names a type, and the old one has it. This is the usual case."""
    if (
        isinstance(old, bool)
        or isinstance(new, bool)
        or "$ref" in old
        or len(new) > len(CONSTRAINTS)
    ):
        return False
    return new.keys() & CONSTRAINTS == {"type"} and old.get("type") == new["type"]


def _values(schema: Mapping[str, Any]) -> Sequence[Any] | None:
    return (schema["const"],) if "const" in schema else schema.get("enum")


def _type(schema: Mapping[str, Any]) -> str | None:
    """Return the type of a schema, None if it allows several."""
    given: str | None = schema.get("type")
    return given or next(
        (kind for kind, names in TYPES_OF_KEYWORDS.items() if not schema.keys().isdisjoint(names)),
        None,
    )


def _limits(before: Mapping[str, Any], after: Mapping[str, Any], work: Work) -> Iterator[Need]:
    """Compare the bounds, `pattern`, `uniqueItems` and `multipleOf`."""
    for names, sign in ((LOWEST, 1), (HIGHEST, -1)):
        for name in names:
            limit = after.get(name)
            if limit is not None and (
                before.get(name) is None or sign * limit > sign * before[name]
            ):
                was = shown(before[name]) if name in before else "not limited"
                yield Need(f"/{name}", problem=f"it was {was} and is {shown(limit)}")
    if after.get("pattern") not in (None, before.get("pattern")):
        yield Need("/pattern", problem="it has changed")
    if after.get("uniqueItems") and not before.get("uniqueItems"):
        yield Need("/uniqueItems", problem="equal items were allowed before")
    step = after.get("multipleOf")
    known = before.get("multipleOf")
    if step is not None and (known is None or not is_multiple(known, step, work)):
        yield Need(
            "/multipleOf",
            problem=f"it was {shown(known) if known else 'any number'} and is {shown(step)}",
        )


def _others(schema: Mapping[str, Any]) -> Schema:
    """Return the schema of properties that are not described."""
    found: Schema = schema.get("additionalProperties", schema.get("unevaluatedProperties", True))
    return found


def _dependencies(schema: Mapping[str, Any]) -> dict[str, Any]:
    return {
        name: value for keyword in DEPENDENCIES for name, value in schema.get(keyword, {}).items()
    }


def _items(schema: Mapping[str, Any]) -> tuple[Sequence[Schema], Schema]:
    """Return the schemas of the first items, and that of all others.

    The keywords differ between the drafts.
    """
    items = schema.get("items")
    others = schema.get("additionalItems", schema.get("unevaluatedItems", True))
    if isinstance(items, list):
        return items, others
    return schema.get("prefixItems", ()), others if items is None else items

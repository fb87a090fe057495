"""PURE. Validates values against a JSON schema, within a limit of work.

The keyword `format` is ignored. The library jsonschema is not used, because it matches patterns
with Python's regular expressions, whose time is unbounded.
"""

from __future__ import annotations

import operator
import sys
from collections import Counter
from collections.abc import Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from decimal import Decimal
from typing import Any, Final, NamedTuple

from raftlog.clients.registry.formats.json_documents import REFERRING, SINCE, Schema
from raftlog.clients.registry.formats.json_patterns import Matcher
from raftlog.clients.registry.formats.limits import Work, quoted

type Path = tuple[str | int, ...]
# The properties or items that a keyword has evaluated. None unless `unevaluated…` needs them.
type Seen = set[str | int] | None

KINDS: Final[Mapping[type, str]] = {
    type(None): "null",
    bool: "boolean",
    int: "integer",
    str: "string",
    list: "array",
    dict: "object",
}
BOUNDS: Final = {
    "minimum": (operator.ge, "less than the minimum of"),
    "maximum": (operator.le, "greater than the maximum of"),
    "exclusiveMinimum": (operator.gt, "not greater than"),
    "exclusiveMaximum": (operator.lt, "not less than"),
}
SIZES: Final = {
    "string": ("Length", "characters"),
    "array": ("Items", "items"),
    "object": ("Properties", "properties"),
}
UNEVALUATED: Final = {"array": "unevaluatedItems", "object": "unevaluatedProperties"}
DEPENDENCIES: Final = ("dependencies", "dependentRequired", "dependentSchemas")
EXPONENT_MAX: Final = 5000
ITEM_STEPS: Final = 0.05  # The cost of looking at one name or value.
# A number that needs more memory than this costs steps, because converting it takes quadratic time.
NUMBER_BYTES_FREE: Final = 128
NUMBER_BYTES_PER_STEP: Final = 40
DIGITS_PER_STEP: Final = 100  # Dividing this many digits counts as one step.
ANSWERS_MAX: Final = 50_000  # The number of validation results that are cached.
TRIED_MAX: Final = 4  # Longer lists of alternatives are indexed instead of tried one by one.
TAGS_MAX: Final = 8  # An `enum` with more values is not used for that index.


class Problem(NamedTuple):
    path: Path
    reason: str

    def __str__(self) -> str:
        steps = (f"[{step}]" if isinstance(step, int) else f".{step}" for step in self.path)
        return f"${''.join(steps)}: {self.reason}"


class _Alternatives(NamedTuple):
    """An index of the alternatives in `anyOf` or `oneOf`, by their discriminator.

    `by_value` has the alternatives that require a constant in the property `name`, or as the whole
    value if `name` is None. The `others` require no such constant.
    """

    name: str | None
    by_value: dict[Hashable, list[Schema]]
    others: list[Schema]


@dataclass
class Indexes:
    """The indexes for the lists in a schema, by the `id` of each list. Each is built once."""

    enums: dict[int, frozenset[Hashable]] = field(default_factory=dict)
    alternatives: dict[int, _Alternatives] = field(default_factory=dict)


class Validator:
    """Validates values. Keywords that are newer than `draft` are ignored.

    Results are cached by `id`, so the schemas and values must live as long as the validator.
    """

    def __init__(self, draft: int, work: Work, indexes: Indexes) -> None:
        self._work = work
        self._enums = indexes.enums
        self._alternatives = indexes.alternatives
        # By the `id` of a schema and of a value. Many paths may lead to one schema.
        self._answers: dict[tuple[int, int], bool] = {}
        self._ignored = frozenset(keyword for keyword, first in SINCE.items() if first > draft)
        self.matcher = Matcher(work)

    def allows(self, schema: Schema, value: Any, seen: Seen = None) -> bool:
        """True if a value is valid. Raises ValueError if the work is used up, RecursionError."""
        is_allowed = self._answers.get((id(schema), id(value)))
        if is_allowed is False or (is_allowed and seen is None):
            self._work.spend(ITEM_STEPS)
            return is_allowed
        # What a failed alternative has evaluated does not count, so collect it separately.
        own: Seen = None if seen is None else set()
        is_allowed = next(self.problems(schema, value, (), own), None) is None
        self._remember(schema, value, is_allowed=is_allowed)
        if is_allowed and seen is not None and own:
            seen |= own
        return is_allowed

    def problems(
        self, schema: Schema, value: Any, path: Path = (), seen: Seen = None
    ) -> Iterator[Problem]:
        """Yield what is wrong with a value of `json.loads`.

        Raises ValueError if the work is used up, RecursionError.
        """
        self._work.spend(0.5)
        if isinstance(schema, bool):
            if not schema:
                yield Problem(path, f"{shown(value)} is not allowed")
            return
        if "$ref" in schema and schema["$ref"].stands_alone:
            yield from self._of_target(schema["$ref"].target, value, path, seen)
            return
        if self._ignored and any(map(schema.__contains__, self._ignored)):
            self._work.spend(len(schema) * ITEM_STEPS)
            schema = {
                keyword: given for keyword, given in schema.items() if keyword not in self._ignored
            }

        kind = KINDS.get(type(value), "number")
        others = schema.get(UNEVALUATED[kind]) if kind in UNEVALUATED else None
        own: Seen = seen if others is None else set()
        for reason in self._of_value(schema, value, kind):
            yield Problem(path, reason)
        if kind == "object":
            yield from self._of_object(schema, value, path, own)
        elif kind == "array":
            yield from self._of_array(schema, value, path, own)
        yield from self._of_others(schema, value, path, own)

        # `unevaluated…` comes last, because it applies to what no other keyword has evaluated.
        if others is not None and own is not None:
            names = value if kind == "object" else range(len(value))
            self._work.spend(len(value) * ITEM_STEPS)
            for name in names:
                if name not in own:
                    yield from self.problems(others, value[name], (*path, name))
            if seen is not None:
                seen.update(names)

    def _remember(self, schema: Schema, value: Any, *, is_allowed: bool) -> None:
        if len(self._answers) >= ANSWERS_MAX:
            self._answers.clear()
        self._answers[id(schema), id(value)] = is_allowed

    def _of_target(self, schema: Schema, value: Any, path: Path, seen: Seen) -> Iterator[Problem]:
        if seen is None and self._answers.get((id(schema), id(value))):
            return
        is_allowed = True
        for problem in self.problems(schema, value, path, seen):
            is_allowed = False
            yield problem
        self._remember(schema, value, is_allowed=is_allowed)

    def _possible(self, schemas: Sequence[Schema], value: Any) -> Sequence[Schema]:
        """Return the alternatives that may fit, leaving out those that need another constant."""
        if len(schemas) <= TRIED_MAX:
            return schemas
        if id(schemas) not in self._alternatives:
            self._alternatives[id(schemas)] = self._indexed(schemas)
        name, by_value, others = self._alternatives[id(schemas)]
        if not by_value or (name is not None and not (isinstance(value, dict) and name in value)):
            return schemas
        self._work.spend(len(others) * ITEM_STEPS / 100)
        return [*by_value.get(self._key(value if name is None else value[name]), ()), *others]

    def _indexed(self, schemas: Sequence[Schema]) -> _Alternatives:
        tags = [self._tags(schema) for schema in schemas]
        # The discriminator is the property that has a constant in the most alternatives.
        counts = Counter(name for own in tags for name in own)
        name = next((name for name, _ in counts.most_common(1)), None)
        found = _Alternatives(name, {}, [])
        for schema, own in zip(schemas, tags, strict=True):
            for key in {self._key(value) for value in own.get(name, ())}:
                found.by_value.setdefault(key, []).append(schema)
            if name not in own:
                found.others.append(schema)
        return found

    def _tags(self, schema: Schema) -> dict[str | None, Sequence[Any]]:
        """Return the constants that a schema allows, for each property that allows only a few.

        The key None stands for the whole value.
        """
        own = _own_keywords(schema)
        self._work.spend((1 + len(own.get("properties", ()))) * ITEM_STEPS)
        found: dict[str | None, Sequence[Any]] = {}
        for name, inner in ((None, own), *own.get("properties", {}).items()):
            keywords = _own_keywords(inner)
            values = (
                [keywords["const"]]
                if "const" in keywords and "const" not in self._ignored
                else keywords.get("enum")
            )
            if values is not None and len(values) <= TAGS_MAX:
                found[name] = values
        return found

    def _key(self, value: Any) -> Hashable:
        return _key(value, self._work)

    def _keys(self, values: Sequence[Any]) -> frozenset[Hashable]:
        """Return the keys of an `enum`. They are computed only once, so they cost no steps."""
        if id(values) not in self._enums:
            self._enums[id(values)] = frozenset(_key(value, None) for value in values)
        return self._enums[id(values)]

    def _of_value(self, schema: Mapping[str, Any], value: Any, kind: str) -> Iterator[str]:
        """Check the keywords that contain no schemas."""
        if "type" in schema:
            kinds = [schema["type"]] if isinstance(schema["type"], str) else schema["type"]
            if kind not in kinds and not _is_allowed_number(value, kind, kinds):
                yield f"{shown(value)} is not of type {', '.join(map(repr, kinds))}"
        if "const" in schema and self._key(value) != self._key(schema["const"]):
            yield f"{shown(schema['const'])} was expected"
        if "enum" in schema and self._key(value) not in self._keys(schema["enum"]):
            listed = ", ".join(map(shown, schema["enum"][:10]))
            more = ", …" if len(schema["enum"]) > 10 else ""
            yield f"{shown(value)} is not one of [{listed}{more}]"

        if kind in SIZES:
            name, unit = SIZES[kind]
            if len(value) < schema.get(f"min{name}", 0):
                yield f"{shown(value)} has fewer than {shown(schema[f'min{name}'])} {unit}"
            if len(value) > schema.get(f"max{name}", len(value)):
                yield f"{shown(value)} has more than {shown(schema[f'max{name}'])} {unit}"
            if (
                kind == "string"
                and "pattern" in schema
                and self.matcher.search(schema["pattern"], value) is False
            ):
                yield f"{shown(value)} does not match {quoted(schema['pattern'])}"
        elif kind in ("integer", "number"):
            for keyword, (is_within, reason) in BOUNDS.items():
                if keyword not in schema:
                    continue
                exact = _exact(value, self._work)
                if exact.is_nan() or not is_within(exact, _exact(schema[keyword], self._work)):
                    yield f"{shown(value)} is {reason} {shown(schema[keyword])}"
            if "multipleOf" in schema and not is_multiple(value, schema["multipleOf"], self._work):
                yield f"{shown(value)} is not a multiple of {shown(schema['multipleOf'])}"

    def _of_object(
        self, schema: Mapping[str, Any], value: Mapping[str, Any], path: Path, seen: Seen
    ) -> Iterator[Problem]:
        described = schema.get("properties", {})
        patterns = schema.get("patternProperties", {})
        required = schema.get("required", ())
        self._work.spend((len(value) * (1 + len(patterns)) + len(required)) * ITEM_STEPS)
        for name in required:
            if name not in value:
                yield Problem(path, f"{quoted(name)} is a required property")

        for name, item in value.items():
            found = [described[name]] if name in described else []
            for pattern, inner in patterns.items():
                # None means that the pattern can't be checked. The property is then allowed.
                matches = self.matcher.search(pattern, name)
                if matches is not False:
                    found.append(inner if matches else True)
            if not found and "additionalProperties" in schema:
                if schema["additionalProperties"] is False:
                    yield Problem(
                        path,
                        f"Additional properties are not allowed ({quoted(name)} was unexpected)",
                    )
                # False is reported above. It becomes True here, so that it is not reported twice.
                found.append(
                    schema["additionalProperties"] is False or schema["additionalProperties"]
                )
            for inner in found:
                yield from self.problems(inner, item, (*path, name))
            if found and seen is not None:
                seen.add(name)
            if "propertyNames" in schema and not self.allows(schema["propertyNames"], name):
                yield Problem(path, f"{quoted(name)} is not allowed as the name of a property")

        for keyword in DEPENDENCIES:
            for name, needed in schema.get(keyword, {}).items():
                self._work.spend(ITEM_STEPS * (1 + len(needed) if isinstance(needed, list) else 1))
                if name in value and isinstance(needed, list):
                    yield from (
                        Problem(path, f"{quoted(other)} is a dependency of {quoted(name)}")
                        for other in needed
                        if other not in value
                    )
                elif name in value:
                    yield from self.problems(needed, value, path, seen)

    def _of_array(
        self, schema: Mapping[str, Any], value: Sequence[Any], path: Path, seen: Seen
    ) -> Iterator[Problem]:
        items = schema.get("items")
        # Before draft 2020-12, a list in `items` has the role of `prefixItems`.
        if isinstance(items, list):
            first = items
            rest = schema.get("additionalItems")
        else:
            first = schema.get("prefixItems", ())
            rest = items
        described = range(min(len(first), len(value)) if rest is None else len(value))
        for index in described:
            yield from self.problems(
                first[index] if index < len(first) or rest is None else rest,
                value[index],
                (*path, index),
            )
        if seen is not None:
            seen.update(described)

        if schema.get("uniqueItems") and len(set(map(self._key, value))) < len(value):
            yield Problem(path, "the array has the same item twice")
        if "contains" in schema:
            found = [
                index for index, item in enumerate(value) if self.allows(schema["contains"], item)
            ]
            fewest = schema.get("minContains", 1)
            most = schema.get("maxContains", len(found))
            if not fewest <= len(found) <= most:
                yield Problem(
                    path, f"the array has {len(found)} items that fit the schema in `contains`"
                )
            if seen is not None:
                seen.update(found)

    def _of_others(
        self, schema: Mapping[str, Any], value: Any, path: Path, seen: Seen
    ) -> Iterator[Problem]:
        """Check the keywords that apply other schemas to the same value."""
        for keyword in REFERRING:
            if keyword in schema:
                yield from self._of_target(schema[keyword].target, value, path, seen)
        for inner in schema.get("allOf", ()):
            yield from self.problems(inner, value, path, seen)
        for keyword in ("anyOf", "oneOf"):
            count = 0
            for inner in self._possible(schema.get(keyword, ()), value):
                count += self.allows(inner, value, seen)
                # With `seen`, every alternative that fits must add what it has evaluated.
                if count and keyword == "anyOf" and seen is None:
                    break
            if keyword in schema and (not count or (count > 1 and keyword == "oneOf")):
                yield Problem(
                    path, f"{shown(value)} fits {count or 'none'} of the schemas in `{keyword}`"
                )
        if "not" in schema and self.allows(schema["not"], value):
            yield Problem(path, f"{shown(value)} fits the schema in `not`")
        if "if" in schema:
            branch = "then" if self.allows(schema["if"], value, seen) else "else"
            yield from self.problems(schema.get(branch, True), value, path, seen)


def _is_allowed_number(value: Any, kind: str, kinds: Sequence[str]) -> bool:
    """True for an integer where "number" is allowed, and for a number like 1.0 as "integer"."""
    if kind == "integer":
        return "number" in kinds
    return kind == "number" and "integer" in kinds and _is_whole(value)


def _own_keywords(schema: Schema) -> Mapping[str, Any]:
    """Return keywords that certainly apply. At most one `$ref` is followed."""
    if (
        not isinstance(schema, bool)
        and "$ref" in schema
        and (schema["$ref"].stands_alone or len(schema) == 1)
    ):
        schema = schema["$ref"].target
    return {} if isinstance(schema, bool) or "$ref" in schema else schema


def is_multiple(value: Any, step: Any, work: Work) -> bool:
    """True if `value` is a multiple of `step`, in exact arithmetic."""
    exact_value = _exact(value, work)
    exact_step = _exact(step, work)
    digits = max(
        abs(number.adjusted()) + len(number.as_tuple().digits)
        if number.is_finite()
        else EXPONENT_MAX
        for number in (exact_value, exact_step)
    )
    # Such numbers are infinite, or too long to divide.
    if digits >= EXPONENT_MAX:
        return bool(exact_value == exact_step)

    work.spend(0.3 + digits / DIGITS_PER_STEP)
    numerator, denominator = exact_value.as_integer_ratio()
    step_numerator, step_denominator = exact_step.as_integer_ratio()
    return numerator * step_denominator % (denominator * step_numerator) == 0


def _key(value: Any, work: Work | None) -> Hashable:
    """Return a key that is equal for equal JSON values: 1 equals 1.0, but not true."""
    if value is None or isinstance(value, (str, bool)):
        return value
    if isinstance(value, (list, dict)):
        if work is not None:
            work.spend(len(value) * ITEM_STEPS * 4)
        if isinstance(value, list):
            return ("array", *[_key(item, work) for item in value])
        return frozenset([(name, _key(item, work)) for name, item in value.items()])

    # The key is not the number itself, because an attacker could choose numbers with equal hashes.
    sign, digits, exponent = _exact(value, work).as_tuple()
    kept = bytes(digits).rstrip(b"\0")
    if not kept and exponent != "F":  # "F" is the exponent of infinity.
        return b"0"
    if isinstance(exponent, int):
        exponent += len(digits) - len(kept)
    return sign, kept, str(exponent)


def _exact(number: Any, work: Work | None = None) -> Decimal:
    """Return a number as a Decimal. A float becomes the decimal number that it prints as."""
    if work is not None and (size_bytes := sys.getsizeof(number)) > NUMBER_BYTES_FREE:
        work.spend(size_bytes / NUMBER_BYTES_PER_STEP)
    return Decimal(repr(number) if isinstance(number, float) else number)


def _is_whole(number: Any) -> bool:
    exact = _exact(number)
    return exact.is_finite() and exact == exact.to_integral_value()


def shown(value: Any) -> str:
    """Describe a value for an error message.

    This takes constant time, because most messages are built and never shown.
    """
    if isinstance(value, (dict, list)):
        return f"the {KINDS[type(value)]}"
    if sys.getsizeof(value) > NUMBER_BYTES_FREE and not isinstance(value, str):
        return "a very long number"
    return str(value) if isinstance(value, Decimal) else quoted(value)

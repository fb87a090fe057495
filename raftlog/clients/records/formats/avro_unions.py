"""Decides which branch of a union a JSON value means, and caches facts about each Avro type.

A value is shown as it is if its branch is clear. Otherwise it is wrapped in an object with the name
of its branch, as in Avro's own JSON: `{"shop.Closed": {"account": 7}}`. `Union.shown` and
`Union.meant` use the same test, so a decoded value is always encoded with its original branch. The
test looks only one level deep, so that its cost does not multiply with the depth.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from msgspec import Raw

from raftlog.clients.registry.formats.avro_types import AvroType

from .avro_logical import RANGES, ExactNumber, TimeOfDay, logical_of
from .problems import CHARS_PER_VALUE, OBJECT_COST, Budget, Mismatch

# The Python types that the reader returns for each kind. A fraction that was parsed is Raw.
FORMS: Final[dict[str, tuple[type, ...]]] = {
    "null": (type(None),),
    "boolean": (bool,),
    **dict.fromkeys(("int", "long"), (int,)),
    **dict.fromkeys(("float", "double"), (float, Raw)),
    **dict.fromkeys(("string", "bytes", "fixed", "enum"), (str,)),
    **dict.fromkeys(("record", "map"), (dict,)),
    "array": (list,),
}
# The order in which branches are tried. Other kinds have the rank 0, and logical types have 2.
RANKS: Final = {"double": 1, "map": 1, "float": 2, "boolean": 2, "bytes": 3, "fixed": 3}


class ByType[T](dict[AvroType, T]):
    """Computes something once for each type, when it is first needed."""

    def __init__(self, compute: Callable[[AvroType], T]) -> None:
        self._compute = compute

    def __missing__(self, avro: AvroType) -> T:
        found = self[avro] = self._compute(avro)
        return found


class Types:
    """The types of one schema."""

    def __init__(self) -> None:
        self.logical = ByType(logical_of)
        self.unions = ByType(lambda avro: Union(avro, self))
        self.forms = ByType(self._forms)
        self.symbols = ByType(
            lambda avro: {symbol: index for index, symbol in enumerate(avro.symbols)}
        )
        self.names = ByType(lambda avro: frozenset(field.name for field in avro.fields))
        self.costs = ByType(
            lambda avro: (
                OBJECT_COST + sum(1 + len(field.name) // CHARS_PER_VALUE for field in avro.fields)
            )
        )

    def _forms(self, avro: AvroType) -> frozenset[type]:
        if avro.kind == "union":
            return frozenset().union(*(self.forms[branch] for branch in avro.branches))
        logical = self.logical[avro]
        if logical is None:
            return frozenset(FORMS[avro.kind])
        return frozenset((str, int) if isinstance(logical, TimeOfDay) else (str,))

    def resembles(self, avro: AvroType, value: Any) -> bool:
        """True if the reader could have returned this value for this type."""
        if type(value) not in self.forms[avro]:
            return False
        if (logical := self.logical[avro]) is not None:
            try:
                return bool(logical.shown(logical.stored(value)) == value)
            except Mismatch:
                return False
        match avro.kind:
            case "int" | "long":
                return value in RANGES[avro.kind]
            case "enum":
                return value in self.symbols[avro]
            case "bytes" | "fixed":
                return (avro.kind == "bytes" or len(value) == avro.size) and (
                    value.isascii() or max(value) <= "\xff"
                )
            case "map":
                return self.forms[avro.items].issuperset(map(type, value.values()))
            case "record":
                return value.keys() == self.names[avro] and all(
                    type(value[field.name]) in self.forms[field.type] for field in avro.fields
                )
        return True

    def name_of(self, avro: AvroType) -> str:
        """Return the name of a type for error messages."""
        if avro.kind == "union":
            names = [self.name_of(branch) for branch in avro.branches[:8]]
            return " or ".join(names) + (" or …" if len(avro.branches) > len(names) else "")
        if self.logical[avro] is not None:
            return str(avro.properties["logicalType"])
        return avro.name or avro.kind


class Union:
    """The branches of one union, indexed by name, by Python type and by field names."""

    def __init__(self, avro: AvroType, types: Types) -> None:
        self._types = types
        self.branches = avro.branches
        self.names = [branch.name or branch.kind for branch in avro.branches]
        self.order = sorted(
            range(len(self.branches)), key=lambda index: self._rank(self.branches[index])
        )
        self.null = next(
            (index for index in self.order if self.branches[index].kind == "null"), None
        )
        self._by_name = {name: index for index, name in enumerate(self.names)}
        self._by_form: dict[type, list[int]] = {}  # Without records.
        self._by_fields: dict[frozenset[str], list[int]] = {}
        for index in self.order:
            branch = self.branches[index]
            if branch.kind == "record":
                self._by_fields.setdefault(types.names[branch], []).append(index)
            else:
                for form in types.forms[branch]:
                    self._by_form.setdefault(form, []).append(index)
        self._short_names = {name.split(".")[-1]: index for name, index in self._by_name.items()}
        # Names without a namespace are accepted only if they are all different.
        if len(self._short_names) < len(self._by_name):
            self._short_names = {}
        # True for the usual union: one type, and perhaps null.
        self.is_simple = len(self.branches) - (self.null is not None) <= 1
        # The branch of such a union, unless its type is logical.
        others = (index for index in self.order if index != self.null and self.is_simple)
        self.only = next(
            (each for each in others if types.logical[self.branches[each]] is None), None
        )

    def _rank(self, branch: AvroType) -> int:
        return RANKS.get(branch.kind, 0) if self._types.logical[branch] is None else 2

    def shown(self, index: int, value: Any, budget: Budget) -> Any:
        """Return the value of a branch as it is in JSON."""
        if self.is_simple and (
            type(value) is not dict or len(value) != 1 or self.named(value) is None
        ):
            return value
        if self._exactly_named(value) is None:
            found = self._resembled(value, budget)
            found_kinds = [self.branches[each].kind for each in found]
            is_ambiguous = found_kinds == ["record", "record"]
            if found[:1] == [index] and not is_ambiguous:
                return value
        if isinstance(logical := self._types.logical[self.branches[index]], ExactNumber):
            # This refuses a decimal with more digits than its type has. It would be encoded with
            # another branch.
            logical.stored(value)
        budget.spend(OBJECT_COST + len(self.names[index]) // CHARS_PER_VALUE)
        return {self.names[index]: value}

    def meant(self, value: Any, budget: Budget) -> tuple[int, Any] | None:
        """Return the branch and its value, if this is in the form that `shown` returns."""
        named = self._exactly_named(value)
        if named is not None:
            return named
        found = self._resembled(value, budget)
        return (found[0], value) if found else None

    def named(self, value: Any) -> tuple[int, Any] | None:
        """Return the branch and its value, if this is an object with the name of a branch."""
        if type(value) is not dict or len(value) != 1:
            return None
        ((name, inner),) = value.items()
        index = self._by_name.get(name, self._short_names.get(name))
        return None if index is None else (index, inner)

    def _exactly_named(self, value: Any) -> tuple[int, Any] | None:
        """Like `named`, but only for the branch's full name and a value that resembles its type."""
        found = self.named(value)
        if found is None:
            return None
        index, inner = found
        if self.names[index] in value and self._types.resembles(self.branches[index], inner):
            return found
        return None

    def _resembled(self, value: Any, budget: Budget) -> list[int]:
        """Return the first branch that the value resembles, and for an object also the second.

        Records come before a map.
        """
        rivals = self._by_form.get(type(value), [])
        if type(value) is dict:
            rivals = self._by_fields.get(frozenset(value), []) + rivals
        found: list[int] = []
        for tried, index in enumerate(rivals):
            if tried >= 2:
                budget.spend(1 + len(value) // 4 if type(value) in (dict, str) else 1)
            if self._types.resembles(self.branches[index], value):
                found.append(index)
                if type(value) is not dict or len(found) == 2:
                    break
        return found

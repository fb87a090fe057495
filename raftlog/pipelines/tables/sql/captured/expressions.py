"""Finds what each expression does with captured columns, and edits or refuses it."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from copy import deepcopy
from dataclasses import replace
from typing import Final

from raftlog.clients.records.schemas.declared_types import ITEM

from ...changes.letter_case import OTHER_SPACES
from ...changes.meanings import ANY_INDEX, Meaning
from ...query_uses import (
    BY_SECOND_ARGUMENT,
    Node,
    constant_of,
    function_of,
    is_cast_to_text,
    operands_of,
)
from ..conversions import EQUAL, OF_WHOLE_LIST, OF_WHOLE_VALUE, PICKING, UNEQUAL
from ..scopes import Column, Scope, Traced, below, inside, stop_tracing
from ..tree import expressions_in
from . import collations, floats, numbers, texts
from .editor import (
    Editor,
    Value,
    columns_in,
    derived,
    meaning_of,
    meanings_in,
    nullable,
    place_of,
    with_nulls,
)
from .known import ISO_TIME
from .matching import cast_type, is_cast_to_char, operation_of

EQUALITIES: Final = (*EQUAL, *UNEQUAL, "COMPARE_DISTINCT_FROM", "COMPARE_NOT_DISTINCT_FROM")
LIKE: Final = re.compile(r"!?~~\*?|(not_)?i?like_escape")
# PostgreSQL gives these a `char` with its padding.
OF_PADDED: Final = re.compile(r"concat(_ws)?|format|octet_length|regexp_(matches|full_match)")
PRINTED_ALIKE: Final = ("boolean", "integer", "text", "varchar")  # In `concat`.
# These ignore the case of a `citext` in PostgreSQL.
SEARCHING: Final = re.compile(r"regexp_\w+|replace|strpos|split_part|translate")
COUNTING: Final = re.compile(
    r"count(_star)?|\w*length|row_number|(dense_)?rank|ntile|strpos|position|cardinality|ascii"
    r"|array_position"
)
TO_TEXT: Final = re.compile(
    r"lower|upper|[lr]?trim|substr(ing)?|left|right|concat(_ws)?|\|\||(regexp_)?replace|split_part"
    r"|[lr]pad|translate|reverse|repeat|string_agg"
)
KEEPING_SCALE: Final = re.compile(r"[-+%&|]|//|<<|>>|mod|abs|sum|gcd|lcm|generate_series")
# These can give null although no argument is null.
GIVING_NULL: Final = re.compile(r"nullif|lag|lead|nth_value|->>|stddev(_samp)?|var(iance|_samp)")
PERCENTILES: Final = ("quantile_cont", "quantile_disc")  # Their values are in their ORDER BY.
# DuckDB parses `interval 7 day` as `to_days(7)`.
GIVING_INTERVAL: Final = re.compile(r"age|to_(year|month|week|day|hour|minute|second)s")
TRUNCATED_DATE: Final = "truncated date"  # This timestamp has a time zone only in PostgreSQL.
# The result of a call, by the types of its operands. A quoted literal has the type "".
RESULTS: Final[Mapping[tuple[str, ...], str]] = {
    ("bool_and", "boolean"): "boolean",
    ("bool_or", "boolean"): "boolean",
    ("date_trunc", "", "date"): TRUNCATED_DATE,
    ("+", TRUNCATED_DATE, "interval"): TRUNCATED_DATE,
    ("-", TRUNCATED_DATE, "interval"): TRUNCATED_DATE,
    ("-", "date", "date"): "integer",
    ("+", "date", "integer"): "date",
    ("-", "date", "integer"): "date",
    ("-", "timestamp", "timestamp"): "interval",
    ("-", "timestamp", "date"): "interval",
    ("-", "date", "timestamp"): "interval",
}
ROUNDING: Final = ("round", "trunc", "floor", "ceil", "ceiling")
CAST_NAMES: Final = {
    **dict.fromkeys(("smallint", "integer", "bigint", "int", "int2", "int4", "int8"), "integer"),
    **dict.fromkeys(("varchar", "text"), "text"),
    **{name: name for name in (*texts.TIMES, "date", "timestamp", "double", "boolean")},
    **dict.fromkeys(("float", "float4", "float8"), "double"),
}
CONDITION: Final = re.compile(r"(COMPARE|CONJUNCTION)_\w+|OPERATOR_(NOT|IS_\w+)")
# PostgreSQL's `substr`, by the number of arguments. A start below 1 lies before the text.
SUBSTRINGS: Final = {
    2: "substr(_0, if(_1 < 1, 1, _1))",
    3: "substr(_0, if(_1 < 1, 1, _1), if(_1 < 1, if(_1 + _2 < 1, 0, _1 + _2 - 1), _2))",
}
# DuckDB would read the parts of `03/04/24` in another order.
CHECKED_TIME: Final = (
    f"case when not regexp_full_match(_0, '{ISO_TIME}') "
    "then error('only a text in ISO 8601, such as 2024-01-31 21:00, can be cast to a time') "
    "else _0 end"
)
# PostgreSQL also finds an item 0 in a value that is no array.
FIRST_ITEM: Final = "if(json_type(_0) in ('ARRAY', 'OBJECT'), _0 ->> 0, _0 ->> '$')"
# In JSON, DuckDB writes the code of a control character with capitals.
LOWER_ESCAPES: Final = (
    r"array_to_string(list_transform(regexp_extract_all(_0::text, '\\u....|\\.|[^\\]+'), "
    r"lambda part: if(starts_with(part, '\u'), lower(part), part)), '')"
)
INTERVAL_PARTS: Final = (
    "year(_0) * 12 + month(_0)",
    "day(_0)",
    "(hour(_0) * 60 + minute(_0)) * 60000000 + microsecond(_0)",
)


class Expressions:
    """Edits expressions in place. The methods return the meaning of the edited expression."""

    def __init__(
        self,
        editor: Editor,
        visit_query: Callable[[Node, Scope], list[Column]],
    ) -> None:
        self._editor = editor
        self._trees = editor.trees
        self._visit_query = visit_query
        self._cast_operand: Node | None = None  # The latest cast reads its value, not its text.

    def compute(self, node: Node, scope: Scope) -> None:
        self.visit(node, scope)

    def visit(self, node: Node, scope: Scope) -> Traced:
        """Edit an expression. Raises Untraceable."""
        outer = self._editor.place
        self._editor.place = place_of(node)
        traced = self._visit(node, scope)
        self._editor.place = outer
        return traced

    def _visit(self, node: Node, scope: Scope) -> Traced:
        kind = str(node.get("type"))
        if kind == "COLUMN_REF":
            if node["column_names"][0].lower() == "current_date":
                return derived(Meaning("date"))
            return scope.resolve(node["column_names"])
        if kind == "VALUE_CONSTANT":
            return _constant(node)
        if kind == "SUBQUERY":
            return self._subquery(node, scope)
        if node["class"] in ("STAR", "POSITIONAL_REFERENCE"):
            stop_tracing(scope.columns)
        if function_of(node):
            return self._call(node, scope)
        for check in node.get("case_checks") or ():
            self.visit(check["when_expr"], scope)
        if node["class"] == "CAST" and not is_cast_to_text(node):
            self._cast_operand = node["child"]
        values = self._values(operands_of(node) or list(expressions_in(node)), scope)
        if kind == "CASE_EXPR":  # PostgreSQL prefers the type of ELSE.
            traced = self._choice([values[-1], *values[:-1]])
            return nullable(traced) if any(each.meaning.has_nulls for each in values) else traced
        if kind == "OPERATOR_COALESCE":
            has_nulls = all(each.meaning.has_nulls for each in values)
            return with_nulls(self._choice(values), has_nulls=has_nulls)
        if kind == "ARRAY_CONSTRUCTOR":
            return below(ITEM, self._choice(values))
        if kind == "ARRAY_EXTRACT":
            return with_nulls(inside(values[0].traced, ITEM))
        if kind in ("ARRAY_SLICE", "OPERATOR_TRY"):
            return values[0].traced
        if kind == "LAMBDA" and values[0].meaning.name == "jsonb":  # DuckDB parses `->` as this.
            if CONDITION.fullmatch(values[-1].node["type"]):
                problem = "`->` takes the whole condition after it as its key"
                self._editor.refuse(values, f"{problem}; use parentheses: `(a->'k') is null`")
            written = self._trees.text_of(node) if values[0].meaning.has_trailing_zeros else ""
            part = replace(values[0].meaning, is_text=False, written=written)
            return with_nulls(derived(part, values))
        if kind == "COLLATE":
            return derived(replace(values[0].meaning, collation=""), values)
        if node["class"] == "CAST":
            return self._cast(node, values[0])
        if kind.startswith("COMPARE_"):
            texts.compare(self._editor, values, is_ordered=kind not in EQUALITIES)
            is_list = kind.endswith("_IN") and len(values) > 2
            if not is_list:  # PostgreSQL gives the column's type to the items of a list.
                numbers.compare_reals(self._editor, values)
        keeps_nulls = not kind.endswith(("_NULL", "DISTINCT_FROM", "GROUPING_FUNCTION"))
        if kind.startswith(("COMPARE_", "OPERATOR_IS_")) and not kind.endswith("DISTINCT_FROM"):
            self._check_rows(values)
        has_nulls = keeps_nulls and any(each.meaning.has_nulls for each in values)
        if CONDITION.fullmatch(kind):
            return with_nulls(derived(Meaning("boolean"), values), has_nulls=has_nulls)
        return derived(Meaning(""), values) if has_nulls else {}

    def _check_rows(self, values: Sequence[Value]) -> None:
        rows = [each for each in values if function_of(each.node) == "row"]
        fields = meanings_in(each.traced for each in rows)
        if any(each.has_nulls and each.columns for each in fields):
            problem = "a null in a row counts as a value; write a condition for each column"
            self._editor.refuse(rows, problem)

    def sort_keys(self, order: Node, expression: Node, traced: Traced) -> list[Node]:
        key = Value(deepcopy(expression) | {"alias": ""}, traced)
        is_default = order["type"] == "DESCENDING" and order["null_order"] == "ORDER_DEFAULT"
        if is_default and (key.meaning.has_nulls or key.meaning.columns):
            order = order | {"null_order": "NULLS FIRST"}
            self._editor.is_edited = True
            if key.meaning.has_nulls:
                self._editor.converted.update(key.meaning.columns)
        texts.check_text(self._editor, [key], is_ordered=True)
        if not _sorts_by_key(key.meaning):
            return [order]
        self._editor.wrap(key, texts.key_of(key.meaning))
        return [order | {"expression": key.node}]

    def _values(self, nodes: Sequence[Node], scope: Scope) -> list[Value]:
        return [Value(each, self.visit(each, scope)) for each in nodes]

    def _choice(self, values: Sequence[Value]) -> Traced:
        return texts.with_collation_of_choice(self._editor, self._with_one_form(values), values)

    def _with_one_form(self, values: Sequence[Value]) -> Traced:
        """Edit the possible results of CASE or the like, so that they have one form."""
        typed = [each for each in values if not _is_untyped(each.node)]
        if not any(() in each.traced for each in typed):
            # Another list may need more digits, so only the meanings of texts are sure to hold.
            lists = [each.traced for each in typed]
            return next((one for one in lists if any(at.is_text for at in meanings_in([one]))), {})
        first = typed[0].meaning
        if texts.has_other_text(first, values):
            return derived(Meaning("text"), values)
        is_kept = first.is_text and first.name not in texts.TIMES
        if not is_kept and not all(each.meaning.is_text for each in typed):
            typed = [texts.as_argument(self._editor, each) for each in typed]
        meanings = [each.meaning for each in typed]
        meaning = next((each for each in meanings if each.name), first)
        if meaning.name in numbers.EXACT:
            quoted = [each.meaning for each in values if constant_of(each.node, "STRING")]
            meaning = numbers.common_number([*meanings, *quoted])
        elif meaning.is_real:
            meaning = replace(meaning, is_real=numbers.stays_real(meanings))
        elif meaning.name == "date" and any(each.name == "timestamp" for each in meanings):
            meaning = Meaning("timestamp")
        elif meaning.name == "char" and any(texts.lacks_padding(meaning, each) for each in values):
            meaning = replace(meaning, is_uneven=True)
        return derived(texts.with_new_labels(meaning, meanings), values)

    def _cast(self, node: Node, value: Value) -> Traced:
        editor = self._editor
        name = node["type_expr"].get("type_name", "").lower()
        sizes = [constant_of(each, "INTEGER") for each in node["type_expr"].get("children", ())]
        own = value.meaning
        meaning = Meaning(CAST_NAMES.get(name, ""))
        if meaning.name == "text":
            meaning.collation = texts.collation_as_text(editor, own)
        meaning.is_bigint = name in ("bigint", "int8")
        target = cast_type(node)
        if is_cast_to_char(node) and own.columns:
            editor.refuse([value], "a cast to `char` does not pad or shorten", "::varchar(n)")
        if own.is_real and target == "double":
            value = floats.widened(editor, value)
            editor.settle()
        elif meaning.name == "text" and own.name == "inet":
            editor.wrap(value, texts.INET_AS_TEXT)
        elif meaning.name == "text" and own.columns and function_of(value.node) == "to_json":
            editor.wrap(value, LOWER_ESCAPES)
            meaning.collation = editor.default_collation
        elif meaning.name == "text":
            self._prepare_printing(value)
        texts.as_argument(editor, value)

        if name == "decimal":
            if own.name == "double" and own.columns:
                floats.round_to_digits(editor, value)
            if sizes:
                meaning = Meaning("numeric", size=int(sizes[1] or 0) if len(sizes) > 1 else 0)
            else:
                meaning = numbers.cast_to_numeric(editor, node, value)
        elif target == "real":
            meaning = Meaning("double", is_real=True, is_narrowed=True)
            if own.name in ("integer", "numeric", "double"):
                editor.settle()
        elif target == "double" and name == "float":
            cast = "try_cast" if node.get("try_cast") else "cast"
            editor.convert(node, f"{cast}(_0 as double)", value)
        elif target in ("date", "timestamp", "timestamptz") and _is_captured_text(value):
            if not node.get("try_cast"):
                editor.wrap(value, CHECKED_TIME)
                editor.settle()
        elif meaning.name == "text" and sizes:
            editor.replace(node, f"left(_0::text, {sizes[0]})", value)
        traced = derived(meaning, [value])
        return collations.result_of(editor, traced, [value]) if meaning.name == "text" else traced

    def _prepare_printing(self, value: Value) -> None:
        own = value.meaning
        if own.lacks_decimals and own.columns:
            self._editor.wrap(value, f"_0::numeric(38,{own.size})")
        elif own.name == TRUNCATED_DATE and own.columns:
            self._editor.wrap(value, "_0::timestamptz")
            self._editor.settle()

    def _subquery(self, node: Node, scope: Scope) -> Traced:
        query = node["subquery"]["node"]
        columns = self._visit_query(query, scope)
        if node["subquery_type"].endswith("EXISTS") or not columns:
            return {}
        if not node.get("child"):
            is_count = function_of(columns[0].node or {}).startswith("count")
            has_one_row = is_count and not (query.get("group_expressions") or query.get("having"))
            return with_nulls(columns[0].traced, has_nulls=not has_one_row)
        # This is IN, ANY or ALL.
        (outer,) = self._values([node["child"]], scope)
        selected = self._trees.query("select item from (select 1) items(item)")
        item = Value(selected["select_list"][0], columns[0].traced if len(columns) == 1 else {})
        is_ordered = node["comparison_type"] not in EQUALITIES
        if is_ordered:
            item = item._replace(traced=collations.ignored(item.traced))
        texts.compare(self._editor, [outer, item], is_ordered=is_ordered)
        numbers.compare_reals(self._editor, [outer, item])
        if item.node["class"] != "COLUMN_REF":
            selected["from_table"]["subquery"]["node"] = query
            node["subquery"]["node"] = selected
        has_nulls = outer.meaning.has_nulls or item.meaning.has_nulls
        return derived(Meaning(""), [outer, item]) if has_nulls else {}

    def _call(self, node: Node, scope: Scope) -> Traced:
        editor = self._editor
        function = function_of(node)
        sort_keys = self._clauses(node, scope)
        values = self._values(operands_of(node), scope)
        if not values:
            return derived(Meaning("integer")) if COUNTING.fullmatch(function) else {}
        if node.get("distinct") and function == "count":
            texts.compare(editor, values, is_ordered=False)
        elif node.get("distinct") and function in ("list", "array_agg"):
            texts.check_groups(editor, values[0])
        traced = self._picked(node, values)
        if traced is None:
            values = floats.with_reals(editor, function, self._arguments(node, values))
            self._check_call(node, values)
            result = self._converted(node, values) or self._computed(node, values)
            result = floats.completed(result, function, values)
            traced = derived(result, values)
        if collations.PASSING_ON.fullmatch(function):
            traced = collations.result_of(editor, traced, values)
        elif TO_TEXT.fullmatch(function):
            collations.mix(editor, values)
        if function in ("replace", "regexp_replace") and len(values) > 1:
            traced = texts.after_replacing(traced, values[1])
        if function == "count":
            return with_nulls(traced, has_nulls=False)
        if function in PERCENTILES and any(each.meaning.has_nulls for each in sort_keys):
            return derived(meaning_of(traced), sort_keys)
        may_be_null = _may_lack_rows(node) or GIVING_NULL.fullmatch(function)
        return with_nulls(traced) if may_be_null else traced

    def _clauses(self, node: Node, scope: Scope) -> list[Value]:
        """Edit the clauses of an aggregate or a window, and return the keys of its ORDER BY."""
        self._values(list(expressions_in([node.get("filter"), node.get("filter_expr")])), scope)
        for partition in self._values(node.get("partitions") or (), scope):
            texts.compare(self._editor, [partition], is_ordered=False)
        within = (node.get("order_bys") or {}).get("orders")
        return [
            self._sort_within(node, order, scope)
            for orders in (node.get("orders"), node.get("arg_orders"), within)
            for order in orders or ()
        ]

    def _sort_within(self, call: Node, order: Node, scope: Scope) -> Value:
        function = function_of(call)
        (key,) = self._values([order["expression"]], scope)
        if function == "mode" and key.meaning.name == "citext":  # Its key is also its result.
            texts.check_groups(self._editor, key)
            return key
        if function == "quantile_cont" and key.meaning.name == "numeric":
            self._editor.wrap(key, "_0::double")  # DuckDB would cut the result to its decimals.
            self._editor.settle()
        if function == "string_agg" and call.get("distinct"):  # Its key must equal its argument.
            key = texts.as_argument(self._editor, key)
        traced = (
            collations.ignored(key.traced) if function in ("mode", *PERCENTILES) else key.traced
        )
        order.update(self.sort_keys(order, key.node, traced)[0])
        return key

    def _picked(self, node: Node, values: list[Value]) -> Traced | None:
        """Edit a call that passes values on. Return None for other calls."""
        editor = self._editor
        function = function_of(node)
        first = values[0]
        if function in ("min", "max") and len(values) == 1:
            texts.check_text(editor, values, is_ordered=True)
            if _sorts_by_key(first.meaning):
                call = dict(first.node)
                editor.replace(call, f"arg_{function}(_0, {texts.key_of(first.meaning)})", first)
                node.update(
                    {at: call[at] for at in ("function_name", "qualified_name", "arguments")}
                )
            return first.traced
        if function in ("greatest", "least"):
            traced = self._choice(values)
            meaning = meaning_of(traced)
            compared = [Value(each.node, collations.ignored(each.traced)) for each in values]
            texts.check_text(editor, compared, is_ordered=True)
            if _sorts_by_key(meaning) or meaning.name == "interval":
                items = f"[{', '.join(f'_{index}' for index in range(len(values)))}]"
                key = texts.key_of(meaning).replace("_0", "item", 1)
                if meaning.name == "interval":  # Here DuckDB puts 3 days after 240 hours.
                    key = f"normalized_interval({key})"
                keys = f"list_transform({items}, lambda item: {key})"
                best = f"list_{'min' if function == 'least' else 'max'}({keys})"
                editor.replace(node, f"{items}[list_position({keys}, {best})]", *values)
            return traced
        if function == "nullif" and len(values) == 2:
            if texts.needs_keys([each.meaning for each in values]):
                copies = [Value(deepcopy(each.node), each.traced) for each in values]
                texts.compare(editor, copies, is_ordered=False)
                editor.replace(node, "case when _1 = _2 then null else _0 end", first, *copies)
            return first.traced
        if function in BY_SECOND_ARGUMENT:
            texts.compare(editor, values[1:2], is_ordered=True)
            return first.traced if len(values) == 2 else below(ITEM, first.traced)
        if PICKING.fullmatch(function):  # The third argument of `lag` is its default.
            return self._choice(values[::2])
        if function in ("if", "ifnull"):
            return self._choice(values[-2:])
        if function in ("list", "array_agg", "list_value"):
            return below(ITEM, self._choice(values))
        if function == "string_to_array" and first.meaning.columns and len(values) == 2:
            editor.replace(node, "if(_0 = '', [], string_to_array(_0, _1))", *values)
            return below(ITEM, derived(Meaning("text", collation=first.meaning.collation), values))
        if function in ("row", "struct_pack"):
            # Fields are not followed. A place that nothing unpacks keeps them for the warnings.
            fields = tuple(meanings_in(each.traced for each in values))
            return {(ITEM, ITEM): fields} if fields else {}
        return inside(first.traced, ITEM) if function == "unnest" else None

    def _arguments(self, node: Node, values: list[Value]) -> list[Value]:
        editor = self._editor
        function = function_of(node)
        first = values[0]
        if first.meaning.name == "citext" and SEARCHING.fullmatch(function):
            spelling = f"lower({self._trees.text_of(first.node)})"
            editor.refuse([first], f"{function} does not ignore the case; search in `{spelling}`")
        if LIKE.fullmatch(function):
            for value in values[:2] if first.meaning.name == "citext" else ():
                editor.wrap(value, texts.key_of(first.meaning))
            return values
        if function.startswith("concat") or function == "||":
            for value in values:
                self._prepare_printing(value)
                if function != "||" and value.meaning.name == "boolean" and value.meaning.columns:
                    editor.wrap(value, "left(_0::text, 1)")  # PostgreSQL prints `t` or `f`.
            printed = (each.meaning for each in values if constant_of(each.node, "STRING") is None)
            if function != "||" and all(each.name in PRINTED_ALIKE for each in printed):
                editor.settle()
        if OF_PADDED.fullmatch(function) or OF_WHOLE_VALUE.fullmatch(function):
            return values
        if function not in (*OF_WHOLE_LIST, "array_to_string", "cardinality"):
            texts.check_text(editor, values, is_ordered=False)
        return [texts.as_argument(editor, each) for each in values]

    def _check_call(self, node: Node, values: list[Value]) -> None:
        """Refuse a call whose answer differs, and that has no conversion."""
        editor = self._editor
        function = function_of(node)
        first = values[0].meaning
        if function == "->>" and node is not self._cast_operand:
            key = constant_of(values[-1].node, "STRING") or ANY_INDEX
            if key in first.keys_with_containers:
                problem = "`->>` prints an array or an object without spaces"
                editor.refuse(values, f"{problem}; select its items, or compare it with `->`")
            elif key in first.keys_with_zeros:
                spelling = f"{self._trees.text_of(node)}::numeric(38,12)"
                editor.refuse(values, "`->>` gives 1.5 for 1.50", spelling)
        pattern = constant_of(values[-1].node, "STRING") or ""
        if function == "regexp_full_match" and {"%", "_"} & set(pattern):
            editor.refuse(values, "SIMILAR TO has no wildcards; write LIKE, or `~`")

    def _converted(self, node: Node, values: list[Value]) -> Meaning | None:
        """Edit a call that means something else in DuckDB. Return None for other calls."""
        editor = self._editor
        function = function_of(node)
        first = values[0]
        own = first.meaning
        is_single = len(values) == 1
        if function == "/" and "interval" not in (each.meaning.name for each in values):
            return numbers.divide(editor, node, values)
        if function == "avg" and own.name in ("integer", "numeric") and not own.is_text:
            return numbers.average(editor, node, first)
        if function == "round" and own.name == "double" and is_single:
            editor.convert(node, "round_even(_0::double, 0)", first)
            return Meaning("double")
        if function == "array_length" and constant_of(values[-1].node, "INTEGER") == "1":
            editor.convert(node, "nullif(len(_0), 0)", first)
            return Meaning("integer")
        last = constant_of(values[-1].node, "STRING") or ""
        if own.columns and operation_of(node) == "~" and "." in last.replace("\\.", ""):
            # In PostgreSQL, `.` also matches a line break.
            editor.replace(node, "regexp_matches(_0, _1, 's')", *values)
            return Meaning("boolean")
        if function == "array_to_string" and columns_in([first.traced]) and len(values) == 2:
            template = "if(_0 is null, null, coalesce(array_to_string(_0, _1), ''))"
            editor.replace(node, template, *values)  # Only nulls give an empty text there.
            items = meanings_in([first.traced])
            return Meaning("text", collation=max(each.collation for each in items))
        if function == "->>" and own.columns and constant_of(values[-1].node, "INTEGER") == "0":
            editor.replace(node, FIRST_ITEM, first)
            return Meaning("text", collation=editor.default_collation)
        if LIKE.fullmatch(function):
            texts.like(editor, node, function, values)
            return Meaning("boolean")
        if function in ("date_part", "date_trunc") and len(values) == 2:
            part = (constant_of(first.node, "STRING") or "").lower().removesuffix("s")
            convert = self._truncated if function == "date_trunc" else self._time_part
            return convert(node, part, values)
        if function in ("upper", "lower"):
            texts.change_case(editor, node, function, first)
        elif function in ("trim", "ltrim", "rtrim") and is_single:
            if OTHER_SPACES in own.case_rules:
                editor.replace(node, f"{function}(_0, ' ')", first)
        else:
            return None
        return Meaning("text", collation=texts.collation_as_text(editor, own))

    def _truncated(self, node: Node, part: str, values: list[Value]) -> Meaning:
        editor = self._editor
        time = values[-1]
        years = {"century": 100, "millennium": 1000}.get(part)
        if years and time.meaning.name != "interval":  # They begin in 2001, and not in 2000.
            template = f"date_trunc('year', _0) - to_years((year(_0)::int - 1) % {years})"
            editor.convert(node, template, time)
        if time.meaning.name != "date":
            return Meaning("")
        if editor.is_utc or not time.meaning.columns:
            return Meaning(TRUNCATED_DATE)
        editor.convert(node, "_0::timestamptz", Value(node, time.traced))
        return Meaning("")

    def _time_part(self, node: Node, part: str, values: list[Value]) -> Meaning:
        """`extract` gives a numeric in PostgreSQL, and `date_part` a double."""
        editor = self._editor
        time = values[-1]
        if not time.meaning.columns:
            return Meaning("")
        is_numeric = operation_of(node) == "extract"
        scale = {"second": 6, "millisecond": 3, "epoch": 6}.get(part, 0)
        if part == "epoch" and is_numeric:
            editor.replace(node, "_0::decimal(38,6)", Value(node, time.traced))
        elif part in ("second", "millisecond"):
            exact = f"microsecond(_0) * 0.{'1'.zfill(scale)}"
            editor.convert(node, exact if is_numeric else f"({exact})::double", time)
        if part == "julian":
            return Meaning("")
        return Meaning("numeric", size=scale) if is_numeric else Meaning("double")

    def _computed(self, node: Node, values: list[Value]) -> Meaning:
        """Edit arithmetic, and return the meaning of a call's result."""
        function = function_of(node)
        meanings = [each.meaning for each in values]
        names = [each.name for each in meanings]
        if COUNTING.fullmatch(function):
            return Meaning("integer")
        if result := RESULTS.get((function, *names)):
            if result == "date" and meanings[1].columns and values[1].node["class"] != "CAST":
                self._editor.wrap(values[1], "_0::int")  # DuckDB adds no bigint to a date.
            return Meaning(result)
        if GIVING_INTERVAL.fullmatch(function) or (function in ("*", "/") and "interval" in names):
            return Meaning("interval")
        if (
            function in ("substr", "substring")
            and meanings[0].columns
            and len(values) in SUBSTRINGS
        ):
            self._substring(node, values)
        if TO_TEXT.fullmatch(function):
            collation = max(texts.collation_as_text(self._editor, each) for each in meanings)
            return Meaning("text", collation=collation)
        if function == "->>" and meanings[0].columns:
            return Meaning("", collation=self._editor.default_collation)
        if function == "-" and names == ["time", "time"]:
            self._editor.replace(node, "to_microseconds(epoch_us(_0) - epoch_us(_1))", *values)
            return Meaning("interval")
        if function == "sum" and names == ["interval"] and not node.get("distinct"):
            self._sum_intervals(node, values[0].traced)
            return Meaning("interval")
        if function in ("+", "-") and names[0] in texts.TIMES:
            return Meaning(names[0])
        if function == "*" and len(values) == 2:
            return numbers.multiply(self._editor, node, values)
        if function == "sum" and names == ["integer"] and meanings[0].is_bigint:
            return Meaning("numeric")
        if KEEPING_SCALE.fullmatch(function) or (function == "avg" and "double" in names):
            return numbers.common_number(meanings)
        if function in ROUNDING and names[0] in ("numeric", ""):
            digits = constant_of(values[1].node, "INTEGER") if len(values) > 1 else "0"
            if digits and names[0]:
                self._editor.settle()
            if not digits:
                return meanings[0]
            lacks_decimals = int(digits) > meanings[0].size and not meanings[0].is_padded
            lacks_decimals |= meanings[0].lacks_decimals
            return Meaning(names[0], size=max(int(digits), 0), lacks_decimals=lacks_decimals)
        return Meaning("")

    def _substring(self, node: Node, values: list[Value]) -> None:
        """Convert a start that may be negative. DuckDB would count it from the end."""
        start = values[1].node
        if start["type"] != "VALUE_CONSTANT" or self._trees.text_of(start).startswith(("-", "(")):
            self._editor.replace(node, SUBSTRINGS[len(values)], *values)

    def _sum_intervals(self, node: Node, traced: Traced) -> None:
        """DuckDB has no such sum. PostgreSQL adds months, days and the time separately."""
        sums = [Value(deepcopy(node), traced) for _ in INTERVAL_PARTS]
        for each, part in zip(sums, INTERVAL_PARTS, strict=True):
            self._trees.wrap(operands_of(each.node)[0], part)
        template = "to_months(_0::int) + to_days(_1::int) + to_microseconds(_2::bigint)"
        self._editor.replace(node, template, *sums)


def _is_captured_text(value: Value) -> bool:
    is_text = value.meaning.name in ("text", "varchar") or function_of(value.node) == "->>"
    return is_text and bool(value.meaning.columns)


def _sorts_by_key(meaning: Meaning) -> bool:
    return meaning.name != "char" and texts.key_of(meaning) != "_0"


def _may_lack_rows(call: Node) -> bool:
    """True if an aggregate or a window may get no row, although its group has some."""
    return bool(
        call.get("filter")
        or call.get("filter_expr")
        or "FOLLOWING" in call.get("start", "")
        or "PRECEDING" in call.get("end", "")
        or call.get("exclude_clause", "NO_OTHER") != "NO_OTHER"
    )


def _is_untyped(node: Node) -> bool:
    return any(constant_of(node, kind) is not None for kind in ("STRING", "NULL_LITERAL"))


def _constant(node: Node) -> Traced:
    if constant_of(node, "INTEGER"):
        return derived(Meaning("integer"))
    if found := re.fullmatch(r"-?[0-9]*\.([0-9]*)", constant_of(node, "NUMERIC") or ""):
        return derived(Meaning("numeric", size=len(found[1])))
    is_null = constant_of(node, "NULL_LITERAL") is not None
    return with_nulls(derived(Meaning(""))) if is_null else {}

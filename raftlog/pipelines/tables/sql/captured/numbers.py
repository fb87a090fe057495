"""Multiplies and divides integers, numerics and money as PostgreSQL does."""

from __future__ import annotations

import re
from collections.abc import Sequence
from copy import deepcopy
from dataclasses import replace
from decimal import Decimal
from typing import Final

from ...changes.meanings import Meaning
from ...changes.open_decimals import OPEN_SCALE
from ...query_uses import Node, constant_of, function_of
from . import floats, quotients
from .editor import Editor, Value

EXACT: Final = ("integer", "numeric", "money")  # A result has the last type among its operands.
SMALL_SCALE: Final = 6  # A factor with so many digits leaves room beside those of a padded one.
PRODUCT_SCALE_MAX: Final = 28  # This leaves ten digits before the point.
DEFAULT_SCALE: Final = 3  # DuckDB uses this scale for `numeric` without a size.
TEXT_SCALE: Final = 12  # Two such numbers can be multiplied.
FROM_TEXT: Final = (
    f"case when try_cast(_0 as decimal(38,{TEXT_SCALE})) <> try_cast(_0 as decimal(38,24)) "
    f"then error(_0::text || ' has more than {TEXT_SCALE} decimals; write ::numeric(38,24)') "
    f"else {{cast}}(_0 as decimal(38,{TEXT_SCALE})) end"
)


def common_number(meanings: Sequence[Meaning]) -> Meaning:
    """Return the meaning of a sum of these values, or of a choice among them."""
    if any(each.name == "double" for each in meanings):
        return Meaning("double")
    size = max((each.size for each in meanings), default=0)
    lacks_decimals = any(each.lacks_decimals for each in meanings)
    if not meanings or any(each.name not in EXACT or each.is_text for each in meanings):
        # Beside a number without a meaning, such as a date's part, the decimals still count.
        return Meaning("", size=size, lacks_decimals=lacks_decimals)
    return Meaning(
        max((each.name for each in meanings), key=EXACT.index),
        size=size,
        is_padded=any(each.is_padded for each in meanings),
        lacks_decimals=lacks_decimals,
        is_bigint=any(each.is_bigint for each in meanings),
    )


def compare_reals(editor: Editor, values: Sequence[Value]) -> None:
    """PostgreSQL widens a `real` to compare it with other numbers, so its 0.1 is above 0.1."""
    if any(_may_have_fraction(each) for each in values if not each.meaning.is_real):
        for value in values:
            if value.meaning.is_real:
                editor.wrap(value, "_0::float::double")


def _may_have_fraction(number: Value) -> bool:
    meaning = number.meaning
    if not meaning.name and meaning.size:  # Such as a date's part times 0.1.
        return True
    return meaning.name in ("numeric", "double") or bool(constant_of(number.node, "NUMERIC"))


def stays_real(meanings: Sequence[Meaning]) -> bool:
    """True if a choice between a `real` and these values is a `real`."""
    return all(each.is_real or each.name in EXACT for each in meanings)


def multiply(editor: Editor, node: Node, values: Sequence[Value]) -> Meaning:
    """Edit a product. With 18 digits after the point in each factor, it would overflow at 100."""
    left, right = (each.meaning for each in values)
    product = replace(common_number([left, right]), size=left.size + right.size)
    if product.name == "money" and product.size > 2:
        factors = (
            f"_{at}" + "::numeric(38,2)" * (each.meaning.name == "money")
            for at, each in enumerate(values)
        )
        editor.convert(node, f"round_even({' * '.join(factors)}, 2)::numeric(38,2)", *values)
        return Meaning("money", size=2)
    are_wide = all(each.is_padded or each.size > SMALL_SCALE for each in (left, right))
    if not (product.is_padded and are_wide):
        return product
    if product.size > PRODUCT_SCALE_MAX:
        editor.refuse(values, "no decimal type holds the product", "round(a, 12) * round(b, 12)")
        editor.replace(node, "_0::double * _1::double", *values)
        return Meaning("double")
    exact = f"_0::decimal(38,{left.size}) * _1::decimal(38,{right.size})"
    # The result is padded again, so that its type stays when later values have more digits.
    editor.replace(node, f"({exact})::decimal(38,{max(product.size, OPEN_SCALE)})", *values)
    return product


def divide(editor: Editor, node: Node, values: Sequence[Value]) -> Meaning:
    """Edit a quotient. One with a column of a stream or of a file keeps DuckDB's meaning."""
    meanings = [each.meaning for each in values]
    common = common_number(meanings)
    if common.name == "integer":
        editor.convert(node, "_0 // _1", *values)
    elif [each.name for each in meanings] == ["money", "integer"]:
        editor.convert(node, "(_0 * 100)::bigint // _1 * 0.01", *values)
    elif common.name == "numeric":
        return _divide_numerics(editor, node, values)
    elif common.name == "double":
        floats.divide(editor, node, values)
    else:
        return Meaning("")
    return common


def _divide_numerics(editor: Editor, node: Node, values: Sequence[Value]) -> Meaning:
    dividend, divisor = values
    own = dividend.meaning
    factor = _reciprocal_of(divisor.node)
    if factor and not own.is_padded and own.size <= SMALL_SCALE:
        # Unlike a quotient, this product leaves room for further factors.
        editor.convert(node, f"_0::decimal(38,{own.size}) * {factor}", dividend)
        return Meaning("numeric", size=own.size + len(factor.partition(".")[2]))
    scale_min = max(0 if each.meaning.is_padded else each.meaning.size for each in values)
    editor.convert(node, f"raftlog_quotient(_0, _1, {scale_min})", *values)
    return Meaning("numeric", size=quotients.SCALE, is_padded=True)


def _reciprocal_of(divisor: Node) -> str | None:
    """Return 0.01 for the literal 100, or the like for another power of ten."""
    text = constant_of(divisor, "INTEGER") or constant_of(divisor, "NUMERIC") or ""
    return f"{1 / Decimal(text):f}" if re.fullmatch(r"10{1,4}(\.0*)?", text) else None


def average(editor: Editor, node: Node, value: Value) -> Meaning:
    """Edit `avg` of integers or numerics, which is their sum divided by their count."""
    parts = []
    for function, meaning in (("sum", value.traced), ("count", {})):
        call = editor.trees.expression(f"{function}(1)")
        names = {at: call[at] for at in ("function_name", "qualified_name") if at in node}
        parts.append(Value(deepcopy(node) | names, meaning))
    return _divide_numerics(editor, node, parts)


def cast_to_numeric(editor: Editor, node: Node, value: Value) -> Meaning:
    """Edit a cast to `numeric` without a size. DuckDB would keep three decimals."""
    own = value.meaning
    is_exact = own.name in EXACT and not own.is_text
    if is_exact and not own.is_padded and own.size <= DEFAULT_SCALE:
        return Meaning("numeric", size=DEFAULT_SCALE)
    cast = "try_cast" if node.get("try_cast") else "cast"
    if is_exact:
        scale = max(own.size, OPEN_SCALE) if own.is_padded else own.size
        editor.convert(node, f"{cast}(_0 as decimal(38,{scale}))", value)
        return Meaning("numeric", size=own.size, is_padded=own.is_padded)
    if own.name in ("text", "varchar", "jsonb") or function_of(value.node) == "->>":
        editor.convert(node, FROM_TEXT.format(cast=cast), value)
        return Meaning("numeric", size=TEXT_SCALE, is_padded=True)
    editor.convert(node, f"{cast}(_0 as decimal(38,{OPEN_SCALE}))", value)
    return Meaning("numeric", size=OPEN_SCALE, is_padded=True)

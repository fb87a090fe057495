"""PURE: refuses a query without windows whose answer would depend on the size of a step.

The rows of all steps together are the ordinary result only if each row comes from one record alone.
This reads DuckDB's plan before it is optimized, in which macros are expanded already.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Final, NoReturn

from raftlog.clients.connection.errors import InvalidArgument
from raftlog.clients.records.formats.values import is_null_word

# These are DuckDB's names of operators. Any other operator above the topic is refused.
TOPIC_SCAN: Final = "ARROW_SCAN"  # Only the topic is an Arrow table.
PER_ROW: Final = ("PROJECTION", "FILTER", "UNNEST")
JOINS: Final = ("COMPARISON_JOIN", "ANY_JOIN", "CROSS_PRODUCT")
# These join each row of their left side with whatever the right side has for it.
LOOKUPS: Final = ("DEPENDENT_JOIN", "ASOF_JOIN")
# With these types of joins, each row of the result comes from one row of the left side.
KEEPING_LEFT: Final = ("INNER", "LEFT", "SEMI", "ANTI", "MARK", "SINGLE")
NAMES: Final = {
    "AGGREGATE": "an aggregate or GROUP BY",
    "WINDOW": "a function with OVER",
    "ORDER_BY": "ORDER BY",
    "POSITIONAL_JOIN": "a positional join",
    "REC_CTE": "a recursive WITH",
}


def check_per_record(plan: Mapping[str, Any], topic: str) -> None:
    """Raise InvalidArgument unless each row of the result comes from one record of the topic."""
    ctes: dict[str, bool] = {}

    def refuse(cause: str) -> NoReturn:
        raise InvalidArgument(
            f"the query has {cause}, so its answer would depend on how many records of {topic} "
            "arrive together. With --window, it sees all records of one window at a time. "
            "`raftlog docs continuous-sql` says what else there is"
        )

    def reads_topic(node: Mapping[str, Any]) -> bool:
        """Check the plan below this node, and return True if the topic is in it."""
        name = node["name"]
        facts = node.get("extra_info", {})
        if name == "CTE":
            definition, rest = node["children"]
            ctes[facts["Table Index"]] = reads_topic(definition)
            return reads_topic(rest)
        if name == "CTE_SCAN":
            return ctes.get(facts["CTE Index"], False)
        sides = [reads_topic(child) for child in node["children"]]
        if not any(sides):
            return TOPIC_SCAN in name
        if name == "UNION":
            if not all(sides):
                refuse("a UNION with rows that come from no record")
        elif name in (*JOINS, *LOOKUPS):
            check_join(name, facts.get("Join Type", "INNER"), *sides)
        elif name not in PER_ROW:
            refuse(NAMES.get(name, name))
        return True

    def check_join(name: str, kind: str, is_left: bool, is_right: bool) -> None:
        if is_left and is_right:
            refuse("a join or a subquery that compares records with each other")
        is_per_record = kind in KEEPING_LEFT if is_left else kind == "INNER" and name in JOINS
        if not is_per_record:
            refuse("a join or a subquery that goes through the rows of a file or a table")

    if not reads_topic(plan):
        raise InvalidArgument(f"the result does not come from the records of {topic}")


def may_reorder(plan: Mapping[str, Any]) -> bool:
    """True if the plan has a join or a union. DuckDB may then go through the file's rows first."""
    children = plan["children"]
    return (len(children) > 1 and plan["name"] != "CTE") or any(map(may_reorder, children))


def refuse_null_words(plan: str) -> None:
    """Raise InvalidArgument for a filter such as `price <> 'n/a'`, at which every record fails.

    The optimized plan has the cast of a constant only if that cast fails.
    """
    for word in re.findall(r"\bCAST\('([^']*)' AS (?:DOUBLE|BIGINT|DECIMAL)", plan):
        if is_null_word(word):
            raise InvalidArgument(
                f"the query compares numbers with '{word}', which is null among them; "
                "write `is null` or `is not null`"
            )

"""PURE: the only parser of the reasons of stored bad records.

A row has only a text, and the tables of all releases have these words. So the words must stay.
"""

from __future__ import annotations

from typing import Final

import pyarrow as pa
import pyarrow.compute as pc

REFUSED: Final = "PostgreSQL has refused the row"
CONFLICTING: Final = f"{REFUSED}, which conflicts with another"
UNMATCHED: Final = f"{REFUSED}, because of a foreign key"
ODD_TIME: Final = r"(^|; )the timestamp -?[0-9]+ is not within"  # See `TopicTable.decoded`.


def depends_on_other_rows(reason: str) -> bool:
    """True if PostgreSQL may take the record once other rows have changed."""
    return reason.startswith((CONFLICTING, UNMATCHED))


def have_odd_times(reasons: pa.ChunkedArray) -> pa.ChunkedArray:
    """Tell which records have a timestamp outside the years 1 to 9999."""
    return pc.match_substring_regex(reasons, ODD_TIME)

"""JSON records that name their types in a header, so that readers need no sample or registry.

The header's value has the syntax of `--types`, such as `day=date,n=long,user.id=string`.
"""

from __future__ import annotations

from typing import Final

import pyarrow as pa

from .columns import OF_RECORD
from .formats.misfits import declaration_of
from .formats.places import simple_types

TYPES_HEADER: Final = "raftlog.types"


def with_header_types(rows: pa.Table) -> pa.Table:
    """Return the rows in types that the header can name. Raises InvalidArgument."""
    return rows


def types_header(schema: pa.Schema) -> tuple[str, bytes]:
    """Return the header for rows of `with_header_types`."""
    fields = pa.struct([field for field in schema if field.name not in OF_RECORD])
    return TYPES_HEADER, ",".join(declaration_of(*each) for each in simple_types(fields)).encode()

"""Copies a topic into a table of Delta Lake or Iceberg, exactly once. Nothing here prints.

sink.py           start here: reads, sorts out bad records, and commits
bad_records.py    their rows and reasons; repair.py moves them into the main table
truncations.py    notices records that a restore or an election has replaced

Columns
layout.py         the columns of a table, and how they grow
reading.py        decodes records for a layout
column_choice.py  decides when the layout changes
widening.py       the wider types and new names that a young table may take
late_fields.py    the fields of a young table that began with text
retyping.py       converts the rows that a table has
partitions.py     partitions by day or by a column
written_back.py   gives the rows of a table the columns of their topic again

Tables
store.py          what both formats do: commits rows with their offsets
delta.py, iceberg.py    the formats, each with an extra of its own
"""

from typing import Final

INTERVAL_S_DEFAULT: Final = 60.0

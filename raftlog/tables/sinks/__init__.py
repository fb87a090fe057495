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

Terms
main table      The table that the user has named. The table of bad records lies beside it.
layout          The types with which records are decoded. The table stores them for later starts.
state           The layout, the offsets and the counters that each commit stores with its rows.
young table     A table with fewer than 10,000 rows, which the sink may rewrite to change a type.
                The manual calls it small.
rewrite         One commit that replaces all rows of a table.
whole values    Values that are text or bytes. They have no fields, and fill the column `value`.
misfit          A field of one record that its column can't hold.
MIXED           The type of a field with text beside numbers or booleans. It is stored as text.
place           For a Store, its path or name. For a field, the names that lead to it.
"""

from typing import Final

INTERVAL_S_DEFAULT: Final = 60.0

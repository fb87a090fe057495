"""Copies a topic into a table of Delta Lake, Iceberg or PostgreSQL, exactly once. Nothing prints.

Start with sink.py, which states the invariant, and then read store.py.

Records
sink.py           the base class of all sinks, which reads the topic and commits
append_sink.py    the sink that adds a row for each record, in Delta or Iceberg
refusals.py       refuses tables of another topic, or with other options
retries.py        decides for how long a sink retries
progress.py       reports the lag to the job, and to a consumer group
destinations.py   tells which topics a sink has, and the table of each one
pattern_sink.py   runs a sink for each topic of a pattern
turns.py          lets those sinks share threads
topic_ends.py     finds the topics of a pattern, and where they end
checks.py         finds what would keep a sink from working, for `raftlog jobs check`
bad_records.py    the rows and reasons of bad records
errors_table.py   commits them to their table
repair.py         moves bad records into the main table
truncations.py    detects records that a restore or an unclean election has replaced
moves.py          continues in the mirror of a topic, on another cluster
last_records.py   detects such records if the leader epoch is repeated

Changes (see ../changes)
change_sink.py       the sink that reads records as changes, for upserts and for PostgreSQL
missed_deletes.py    notices that compaction may have removed unread deletes
replaced_records.py  finds the bad records that a repair must not apply
unresolved.py        finds the bad records that make a table with upserts differ
lacking_values.py    finds the rows that lack a large value, which do that too
copy_sink.py         follows the migrations and snapshots of a captured table; start here for them
migrations.py        the layout that a definition asks for, and the way from one to the next
newer_records.py     finds the records that need a later definition
lake_stage.py        builds a table of Delta or Iceberg again, and overwrites it
postgres_stage.py    does the same for PostgreSQL
lake_upserts.py      applies changes to the files of Delta or Iceberg
postgres_sink.py     applies changes to a table in PostgreSQL
postgres_writer.py   runs the SQL that writes the rows of one commit
postgres_columns.py  alters the columns of a table
postgres_locks.py    locks it for that, without holding up its readers behind a long one
postgres_views.py    creates its views again when a type changes
postgres_constraints.py  refuses constraints that the sink could not honour
postgres_rows.py     builds the rows that are sent to PostgreSQL
postgres_text.py     converts values to PostgreSQL's text

Columns
layout.py         the columns of a table, and how they grow
reading.py        decodes records for a layout
column_choice.py  decides when the layout changes
widening.py       the wider types and new names that a young table may take
late_fields.py    adds fields to a young table that began with text
retyping.py       converts the existing rows of a table to another layout

Tables
store.py             the base class of all formats, which commits rows with their offsets
postgres_store.py    PostgreSQL; it needs its own extra
postgres_database.py its connections and transactions
delta.py             Delta Lake; it needs its own extra
delta_damage.py      names the damaged file in the log of a local Delta table
iceberg.py           Iceberg; it needs its own extra
iceberg_history.py   expires snapshots, and deletes the files that only they needed
iceberg_recovery.py  sets a local table back to its last intact commit, after a power cut
flushing.py          puts the files of a local table on disk

Terms
main table      The table that the user has named. The table of bad records is next to it.
bad record      A record that can't be decoded, or that does not fit the columns.
layout          The types with which records are decoded. The table stores them for later starts.
state           The layout, the offsets and the counters that each commit stores with its rows.
young table     A table with fewer than 10,000 rows, which the sink may rewrite to change a type.
                The manual calls it small.
rewrite         One commit that replaces all rows of a table.
origin          What a copy stores of its source's definition.
stage           The next version of a copy, while it is built from a new snapshot.
set back        Rolled back to an earlier version of the table, usually by another program.
whole values    Values that are text or bytes. They have no fields, and fill the column `value`.
misfit          A field of one record that its column can't hold.
MIXED           The type of a field that has both text and numbers or booleans. It is stored as
                text.
place           For a Store, its path or name. For a field, the path of names that leads to it.
"""

from typing import Final

INTERVAL_S_DEFAULT: Final = 60.0
POSTGRES_INTERVAL_S_DEFAULT: Final = 1.0  # Frequent commits create no small files there.

"""Copies a topic into a table of Delta Lake, Iceberg or PostgreSQL, exactly once. Nothing prints.

A sink has a cursor in its topic, a row builder, and an output that commits to two stores. Start
with sink.py, and then read output.py, which states the invariant.

sink.py          puts the parts together, and takes the steps
options.py       the options of a sink, and its results
output.py        buffers rows and bad records, and commits them with the cursor's position
losses.py        stops or recovers if that position does not hold
taking_back.py   moves the rows of lost records to the table of bad records
refilling.py     sets a table aside, so that the sink fills a new one
open_records.py  finds the bad records that the sink reports
progress.py      reports the lag to the job, and to a consumer group
paused.py        keeps that group from expiring during a pause
turns.py         lets several sinks share threads
destinations.py  tells which topics a sink has, and the table of each one
versions.py      refuses to append the target of a window or a view
stored_values.py gives back the values of rows, so that they can be decoded again
checks.py        finds what would keep a sink from working, for `raftlog jobs check`

source/          the cursor
appends/         the row builder that adds a row to Delta or Iceberg for each record
upserts/         the row builder for upserts and for PostgreSQL
stores/          Delta and Iceberg, and the base class of all stores
postgres/        PostgreSQL
bad_records/     the table of bad records
patterns/        one sink for each topic of a pattern

Terms
main table      The table that the user has named. The table of bad records is next to it.
bad record      A record that can't be decoded, or that does not fit the columns.
layout          The types with which records are decoded. The table stores them for later starts.
state           The layout, the offsets and the counters that each commit stores with its rows.
young table     A table with fewer than 10,000 rows, which the sink may rewrite for a new schema.
                The manual calls it small.
rewrite         One commit that replaces all rows of a table.
origin          What a copy stores of its source's definition.
stage           The next version of a copy, while it is built from a new snapshot.
set back        Rolled back to an earlier version of the table, usually by another program.
whole values    Values that are text or bytes. They have no fields, and fill the column `value`.
place           For a Store, its path or name. For a field, the path of names that leads to it.
"""

from typing import Final

INTERVAL_S_DEFAULT: Final = 60.0
POSTGRES_INTERVAL_S_DEFAULT: Final = 1.0  # Frequent commits create no small files there.

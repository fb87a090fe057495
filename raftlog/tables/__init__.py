"""Topics as Arrow tables.

All modules except api.py need the packages of the extra `tables`. Nothing here prints.

api.py          start here: `raftlog.read` and `raftlog.write`           client.py       finds a topic and its registry

Reading
table.py        a topic as a table: its batches, and their offsets       scan.py         fetches records between offsets
sampling.py     chooses the columns                                      unpacking.py    the records of many batches at once
decoding.py     turns keys or values into these columns                  cursor.py       reads many byte strings at once
origin.py       finds the schema of each key or value                    declared.py     the types that the user has declared
formats/        the types of each format, and its values in them         misspellings.py declared names that resemble a field

SQL
sql.py          runs a query with DuckDB                                 conditions.py   what a condition leaves of a topic
confinement.py  keeps a query from files and addresses                   duckdb_types.py what DuckDB loses on the way to Arrow
query_thread.py waits for DuckDB, and interrupts it                      sql_text.py     statements, SHOW TABLES and `_headers['name']`
sql_csv.py      the local CSV files of a query                           sql_completion.py  completes names in the shell
sql_times.py    the times that DuckDB can't compute with           sql_uses.py     the columns that a query uses as numbers
sql_overflow.py the column at which a query overflows

Writing
writing.py      rows as records                                          rows.py         Arrow's values as JSON
files.py        Parquet and CSV files                                    columns.py      the columns that every topic has
frames.py       takes the rows of pandas, Polars and DuckDB              pandas_index.py makes the index of a frame a column
intervals.py    the intervals of SQL as durations                        protobuf_nulls.py  nulls that Protobuf can't keep
targets.py      keys and values as JSON for a schema                     record_columns.py  the time and the headers of a row
row_forms.py    tries older versions of a schema                         absent_fields.py   nulls that mean "no such field"
row_files.py    Arrow and Avro files                                     split_keys.py   keys in several partitions, for `latest`
frame_schema.py derives an Avro schema from a frame                      frame_values.py Arrow's types in those of Avro, and back
frame_table.py  gives a topic the types of its frames again              avro_numbers.py infinity and long decimals in Avro files
sinks/          copies a topic into Delta Lake or Iceberg

The reader's rule: a value is never rounded, moved to another row or silently made null. A record
that does not fit keeps its bytes and the reason.
"""

from typing import Final

SAMPLE_DEFAULT: Final = 10_000  # The number of records from which columns are inferred.
# In place of the file of a schema, it asks for one that is derived from the table.
DERIVE: Final = "derive"

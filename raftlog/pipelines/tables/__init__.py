"""Reads topics as Arrow tables, queries them with SQL, and writes tables to topics.

The reader never rounds a value, moves it to another row or silently makes it null. A record that
does not fit the columns keeps its bytes, and its row has the reason.

All modules except api.py need the packages of the extra `tables`. Nothing here prints.

Start in api.py.
api.py             `raftlog.read` and `raftlog.write`
client.py          finds a topic and its schema registry, and opens the topic as a table
columns.py         the columns that every topic has, such as `_offset`
temporary_database.py  a SQLite database for what may not fit into memory
formats/           the Arrow types and values of Avro, Protobuf and JSON
changes/           reads records as changes of a table: envelopes, and keys with tombstones

Reading:
table.py           a topic as a table with fixed columns and end offsets
scan.py            fetches the records between offsets
last_records.py    checksums the last records that a job has read, and reads them again
unpacking.py       parses many record batches at once
cursor.py          parses many byte strings at once, with numpy
sampling.py        chooses the columns from the schemas and from a sample of the records
declared.py        the types that the user has declared
typed_records.py   writes and parses the header in which JSON records name their types
misspellings.py    finds declared names that are probably misspelt
origin.py          finds the schema of each key or value
decoding.py        decodes keys or values into the columns
text_numbers.py    lets a query compute with the numbers in a column of text or JSON
traced_types.py    the type of those numbers, and how a query has used them
late_values.py     reads again if a value after the sample needs another type
versions.py        refuses a job that would append or count the versions of rows
split_keys.py      the rule for the latest record of a key that is in several partitions

SQL:
sql/               runs a query with DuckDB
conditions.py      predicate pushdown: the offsets and times that a condition can match
confinement.py     a sandbox that keeps a query away from files and the network
query_thread.py    waits for DuckDB, and interrupts it
duckdb_types.py    the types that DuckDB changes when it exports to Arrow
duckdb_times.py    finds times that DuckDB can't compute with
query_uses.py      finds the columns that a query uses as numbers

Writing:
writing.py         turns rows into records
record_columns.py  the timestamp, headers and partition of a row
targets.py         converts keys and values to JSON for a schema
rows.py            converts Arrow values to JSON values
json_texts.py      writes rows as JSON, a column at a time
row_forms.py       other encodings to try for a row that does not fit its schema
absent_fields.py   leaves out nulls that mean "no such field"
protobuf_nulls.py  finds nulls that Protobuf can't store
intervals.py       converts SQL intervals to durations
written_back.py    restores the topic's columns when a sink's table is written back to a topic
lake_partitions.py the partitions of such a table

Data frames:
frames.py          reads pandas, Polars and DuckDB frames as Arrow streams
pandas_index.py    makes the index of a pandas frame a column
frame_schema.py    derives an Avro schema from a frame
frame_values.py    converts Arrow types to those that Avro has, and back
frame_table.py     restores the types of the frames when their topic is read

Files:
files.py           writes Parquet and CSV, and reads Parquet
row_files.py       reads Arrow and Avro files
avro_numbers.py    NaN, infinity and long decimals in Avro files
"""

from typing import Final

SAMPLE_DEFAULT: Final = 10_000  # The number of records from which columns are inferred.
# In place of the file of a schema, it asks for one that is derived from the table.
DERIVE: Final = "derive"

"""Reads records as changes of a table: for `sink --upsert`, `sink --postgres` and the latest rows.

Start with change.py, and then read parsing.py.

change.py      one change, and the net effect of many
parsing.py     turns records into changes
keyless.py     gives keys to the rows of a captured table that has none
whole_rows.py  the fast path: decodes a chunk of inserts and updates into columns
encodings.py   the types and values of Debezium, Kafka Connect and Avro
kinds.py       the names of types, and the common type of two types
layout.py      the columns of a table, and how they grow
text_columns.py    the numbers in columns of text and JSON, for SQL
plain_json.py  chooses the kinds of the fields that have no schema
arrow_rows.py  converts changes to Arrow, for Delta, Iceberg, `read` and SQL
open_decimals.py  chooses the Arrow type of a `numeric` without a fixed scale
meanings.py    what the columns of a captured table are in PostgreSQL, for SQL
letter_case.py  the letters whose case DuckDB changes differently from PostgreSQL
text_order.py  the locales and characters that DuckDB sorts as PostgreSQL does
latest.py      the table that results from a topic's changes, for `read` and SQL
captured.py    what the definition of a captured table means for them
completeness.py  refuses latest rows that are known to be incomplete or outdated
newer_records.py  finds the records that need a later definition

Terms
envelope     A value in Debezium's form, with `op`, `before`, `after` and `source`.
kind         The type of a field, by PostgreSQL's name for it.
form         The kinds of the fields of a record. Similar records share one.
placeholder  What an envelope has instead of a large value that an update has not changed.
unavailable  A field that had the placeholder, and whose earlier value is not known yet.
misfit       A field whose value its column can't hold. It is null, and its row is kept.
horizon      The time and the partition of Debezium's last truncation, which affects all partitions.

All values are JSON values of `exact_json`, or floats, as `raftlog capture` writes them: decimals
and times are strings, and bytes are base64.
"""

"""Chooses Arrow column types for Avro, Protobuf and JSON, and converts their values.

The codec of `raftlog.clients.records` decodes records to JSON values, which this package converts.
Only the two fast paths decode records themselves. Start with rule.py and shapes.py.

types.py             the special column types, and the type that holds the values of two others
shapes.py            a `Shape` is a schema's type with the function that converts its values
places.py            finds a field by its place, which is the path of names that leads to it
simple_values.py     parses numbers and times
respelling.py        rewrites the values that a column holds in another form, such as "12.50"
casts.py             converts numbers and times between two versions of a schema
nested_casts.py      casts nested arrays that may contain the type null
evolution.py         the names, defaults and types that later versions give to earlier records
misfits.py           explains why a value does not fit, and which type would hold it
avro.py              the shapes of Avro
avro_columns.py      the fast path for Avro
protobuf.py          the shapes of Protobuf
times.py             chooses the type of each Protobuf Timestamp
connect_decimals.py  the decimals that Kafka Connect stores as a struct or as bytes
json_schema.py       the types of a JSON Schema
json_values.py       converts JSON for a column of a given type, with a fast path
summary.py           the forms of the JSON values that a field has had
rule.py              the one rule that chooses the type of a field from its summary
"""

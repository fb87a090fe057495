"""The column types of each format, and the conversion of its values.

The codec of `records` decodes; only the fast paths do that themselves.

types.py          the type that holds the values of several types
places.py         fields within types, by the names that lead to them
shapes.py         converts the codec's JSON to the values of a column
simple_values.py  parses numbers and times; casts.py converts them between two versions
evolution.py      the names, defaults and types that later versions give to earlier records
misfits.py        why a value does not fit, and which type would hold it
avro.py           Avro; avro_columns.py is its fast path
protobuf.py       Protobuf; times.py chooses the type of each Timestamp
connect_decimals.py  the decimals that Kafka Connect stores as a struct or as bytes
json_schema.py    the types of a JSON Schema
json_values.py    JSON in a column of a given type, with a fast path
inference.py      the types of JSON without a schema
"""

"""Converts Avro, Protobuf and JSON Schema from and to JSON, for `schemas/codec.py`.

Start in avro.py, protobuf.py or json_schema.py.

avro.py              one Avro schema
avro_reader.py       decodes Avro
avro_writer.py       encodes Avro
avro_unions.py       decides which branch of a union a value means
avro_logical.py      times, durations and decimals
avro_alternative.py  a second JSON form of Avro, which filters match too
avro_container.py    the header and the blocks of an Avro file
protobuf.py          one Protobuf schema, and the choice of its message
protobuf_reader.py   decodes Protobuf
protobuf_writer.py   encodes Protobuf
protobuf_wire.py     tags, lengths and the descriptions of message types
json_schema.py       one JSON Schema
values.py            numbers and other simple values, from JSON and from the cells of a CSV
time_digits.py       refuses digits that may be a date or a time
problems.py          the errors, and the limits of depth and work

The binary formats are read in Python, because a record of a few bytes can crash the libraries in C
or make them fill the memory.
"""

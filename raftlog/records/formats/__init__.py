"""The formats of the codec, from and to JSON.

avro.py           Avro; avro_reader.py, avro_writer.py, avro_unions.py (which branch),
                  avro_logical.py (times and decimals)
avro_earlier.py   Avro as earlier releases have printed it, for filters
avro_container.py the header and the blocks of an Avro file
protobuf.py       Protobuf; protobuf_reader.py, protobuf_writer.py, protobuf_wire.py (tags and
                  lengths)
json_schema.py    JSON Schema
values.py         numbers and other simple values, from JSON and from the cells of a CSV
time_digits.py    refuses digits that may be a date or a time
problems.py       the errors, and the limits of depth and work

The binary formats are read in Python, because the libraries in C crash or fill the memory at
records of a few bytes.
"""

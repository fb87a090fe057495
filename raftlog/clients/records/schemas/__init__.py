"""Converts records with the schemas of a registry, or with declared types. Start in codec.py.

codec.py              converts one key or value: Avro, Protobuf or JSON Schema
conversion.py         converts whole records, and reports what fails
registry.py           the client of a schema registry
registry_access.py    finds the registry and the login for it
plain_values.py       keeps plain text out of a topic with a schema
round_trip_checks.py  finds the records that mirroring would change
declared_types.py     parses --types
typed_cells.py        gives the declared types to the cells of a CSV
usual_cells.py        shortcuts for the usual forms of such cells
typed_rows.py         the keys of such rows, and warnings about their nulls

The codec's rule: a valid record that is decoded and encoded again is the same value of the same
type. Any other record is refused with the reason.
"""

"""Builds a row of Delta or Iceberg for each record.

builder.py        the row builder; start here
reading.py        decodes records for a layout
column_choice.py  decides when the layout changes
advice.py         stops at a guessed type that can't change, also with upserts
new_schemas.py    the types and names that a young table takes from later schemas
late_fields.py    adds fields to a young table that began with text
rewriting.py      converts the existing rows of a table to another layout
"""

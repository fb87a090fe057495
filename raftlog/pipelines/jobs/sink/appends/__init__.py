"""Builds a row of Delta or Iceberg for each record.

builder.py        the row builder; start here
reading.py        decodes records for a layout
column_choice.py  decides when the layout changes
advice.py         names the declarations that continue after a wrong guess, also with upserts
widening.py       the wider types and new names that a table may take
late_fields.py    adds fields to a young table that began with text
retyping.py       converts the existing rows of a table to another layout
"""

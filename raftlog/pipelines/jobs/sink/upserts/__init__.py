"""Reads records as changes, for upserts and for PostgreSQL. See also pipelines/tables/changes.

builder.py         the row builder; start here
split_keys.py      counts the rows of keys that are in several partitions
table.py           what it needs of a table
lake_table.py      applies changes to the files of Delta or Iceberg
following.py       keeps a table with upserts equal to its source, through migrations and snapshots
migrations.py      the layout that a definition asks for, and the way from one to the next
rebuilding.py      fills a stage, which then replaces the table
lake_stage.py      the stage of Delta and Iceberg
erasure.py         removes deleted values from old files and bad records
lacking_values.py  finds the rows that lack a large value
"""

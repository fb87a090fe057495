"""Converts records from and to lines, JSON and CSV. Start in record_types.py.

record_types.py    the records that `produce` sends and `consume` reads
input.py           opens the input of `produce`, and chooses its format
input_formats.py   converts lines, CSV and JSON to records
output_formats.py  writes records as JSON, or with the fields of `--format`
csv_output.py      writes records as rows of a CSV, and counts the guarded cells of exports
field_paths.py     finds a field such as `user.id` in JSON
record_times.py    takes the time of a record from a field
hints.py           advice for binary files, and for habits from kcat
rejects.py         the file for lines that were refused
skipping.py        leaves out the first records, to continue an import
"""

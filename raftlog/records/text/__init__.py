"""Converts records from and to lines, JSON and CSV. Start in lines.py.

lines.py       the internal record types, and their conversion from and to text
input.py       opens the input of `produce`, and chooses how its lines become records
csv_output.py  writes records as rows of a CSV
hints.py       advice for binary files, and for habits from kcat
rejects.py     the file for lines that were refused
skipping.py    leaves out the first records, to continue an import
"""

"""The table of bad records, which lies beside each main table.

rows.py              its rows, and a summary of their reasons
errors_table.py      commits to it
stored_reasons.py    parses the reasons in its rows
repair.py            moves bad records into the main table
replaced_records.py  finds the bad records that a repair must not apply
unresolved.py        finds the bad records that make a table with upserts differ
"""

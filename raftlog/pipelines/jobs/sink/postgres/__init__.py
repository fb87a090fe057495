"""Tables in PostgreSQL. They need their own extra.

table.py        applies changes to a table; start here
store.py        the state of a table, and its bad records
row_sample.py   notices that somebody else has deleted rows
database.py     connections and transactions
writer.py       runs the SQL that writes the rows of one commit
rows.py         builds the rows that are sent
text.py         converts values to PostgreSQL's text
conflicts.py    retries the changes that conflict with other rows or tables
constraints.py  refuses constraints that the sink could not honour
stage.py        builds a table again
columns.py      alters the columns of a table
decoding_again.py  decodes the rows again for a column of plain JSON that changes its type
locks.py        locks it for that, without holding up its readers behind a long one; names blockers
views.py        creates its views again when a type changes
"""

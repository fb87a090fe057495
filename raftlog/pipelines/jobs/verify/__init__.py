"""Compares the tables of a sink, or a view, with PostgreSQL: `raftlog jobs verify`.

It only reads, and nothing here prints. Start with verification.py, and then read suspects.py.

verification.py    runs the rounds for all tables
catching_up.py     waits for the capture and the sink between two rounds
comparison.py      one table: pairs the columns, and turns the rows of both sides into digests
suspects.py        keeps the keys that differ, and decides which of them are differences
cells.py           PURE: gives each value one text, however it is stored
results.py         what is reported
sources.py         finds the capture and the database of a topic, and how far the capture is
copies.py          reads a sink's table
database_table.py  reads a table in PostgreSQL, in short transactions

view_verification.py  runs the rounds for a view
view_question.py      gives a view's text the database's names, and chooses its time zone
view_answer.py        runs a view's text in PostgreSQL
view_rows.py          reads a view's target, and pairs its columns with PostgreSQL's
"""

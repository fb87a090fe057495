"""Queries topics and files with DuckDB. Start in engine.py.

engine.py       runs a query with DuckDB
tables.py       finds the topics and files of a query
short_names.py  lets `orders` stand for "shop.public.orders"
text.py         splits statements, and rewrites SHOW TABLES and `_headers['name']`
tracing.py      follows columns with a traced type through a query
conversions.py  converts them in the expressions that need numbers
times_in_text.py  refuses a comparison of times as text, if its answer is wrong
captured/       gives captured columns the meaning that they have in PostgreSQL
decimals/       keeps all digits where two decimals meet
other_answers.py  tells if PostgreSQL would read a table's children, or use another time zone
zone_use.py     tells whether a query depends on the time zone
scopes.py       finds the column that a name means
tree.py         edits DuckDB's syntax trees
files.py        the names and calls with which a query refers to local files
pipes.py        copies the CSV of a pipe
csv.py          reads the CSV files of a query
csv_types.py    gives the types of such a file to `produce --types auto`
guarded_cells.py  removes the guards against formulas where DuckDB parses a file
json.py         reads JSON files, and the JSON columns of Parquet files
long_numbers.py  finds the numbers of a JSON file that a double would round
nested.py       finds and converts the fields within JSON columns
ambiguity.py    finds the dates and numbers in files that have two meanings
dates.py        reads the dates in files that do not begin with a full year
doubts.py       the problems of files that matter only if the query uses the field
overflow.py     finds the column that made a query overflow
completion.py   tab completion in the SQL shell
"""

"""`raftlog produce`, `consume`, `sql` and `sink`.

The work is done in `raftlog.clients.records` and `raftlog.pipelines.tables`. Start with the file of
a command:

produce.py, consume.py, sql.py, sink.py

printer.py          the output of `consume`
table_output.py     the output of `sql` and of `consume --output`
continuous_sql.py   `sql --into` and `sql --follow`
follow_output.py    the output of `sql --follow`
sql_shell.py        the interactive shell of `sql`
produce_input.py    the input of `produce` as records
table_input.py      `produce` from Parquet, Arrow and Avro files
typed_csv.py        `produce --csv` with --types
registry_option.py  the option --registry
table_options.py    the option --types, and the options for CSV
"""

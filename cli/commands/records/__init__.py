"""`raftlog produce`, `consume`, `sql` and `sink`.

The work is done in `raftlog.records` and `raftlog.tables`.

produce.py, consume.py, sql.py, sink.py    the commands
printer.py    the output of consume             table_output.py    the output of sql and of consume --output
sql_shell.py  the shell of sql                  table_input.py     the Parquet, Arrow and Avro files of produce
registry_option.py, table_options.py    the options for schemas and for CSV
typed_csv.py    produce --csv with --types
"""

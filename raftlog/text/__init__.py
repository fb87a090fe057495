"""The door for text: what people type or bring in a file is decoded, recognised or refused here,
with the line and the reason.

decoding.py        bytes to text: whole files (`read_text`, `decode`) and endless streams
                   (`lines_of`)
compression.py     the same for streams that may be compressed (`lines_in`)
file_kinds.py      files that are not text, such as archives and spreadsheets
tables.py          the rows of a CSV; table_layout.py finds out how it is written
exact_json.py      JSON that keeps the digits of its numbers
json_documents.py  the documents of a JSON file, however it is laid out
times.py           times and durations
numbers.py         numbers, sizes, and configs with units
properties.py      .properties and .conf files; jaas.py: the value of `sasl.jaas.config`
lists.py           settings that are lists, and paths with commas in them
addresses.py       the servers of a cluster
patterns.py        regular expressions that people type, whose search always ends
linear_regex.py    regular expressions from clients, by RE2; portable_regex.py: the same without it
names.py           what a misspelt name may mean
spelling.py        how a message names an argument: `--key-field` or `key_field`
shell.py           commands that are printed for copying
log_lines.py       the lines of a log, with the text of clients escaped
display.py         counts, sizes, times and names as text for people
"""

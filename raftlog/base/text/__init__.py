"""Parses the text that people type or supply in files, and formats text for them.

Input that is malformed or ambiguous is refused, with the line and the reason. The modules are
mostly independent of each other. For files, start in decoding.py.

Files:
decoding.py        decodes bytes to text: whole files (`read_text`) and streams (`lines_of`)
compression.py     the same for streams that may be compressed (`lines_in`)
item_groups.py     iterators that also give their items in groups, such as blocks of lines
file_kinds.py      recognises files that are not text, such as archives and spreadsheets
tables.py          reads the rows of a CSV file
table_layout.py    detects the separator and the header line of a CSV file
formulas.py        keeps text in a CSV file from becoming a formula, and undoes that
decimal_marks.py   reads the numbers of a CSV file, also with decimal commas
json_documents.py  splits a JSON file into its documents
exact_json.py      JSON that keeps the digits of its numbers
toml_keys.py       the lines of the keys in a TOML file; writes keys and values
properties.py      .properties and .conf files

Values:
times.py           times and durations
numbers.py         numbers, sizes, and configs with units
lists.py           settings that are lists, and paths with commas in them
addresses.py       the value of `bootstrap.servers`
jaas.py            the value of `sasl.jaas.config`
patterns.py        regular expressions that users type, with a time limit
linear_regex.py    regular expressions from clients, matched by RE2
portable_regex.py  the same for installations without RE2

Output:
display.py         formats counts, sizes and times
names.py           suggests a known name for a misspelt one
resemblance.py     finds the topics or tables that a misspelt pattern was meant for
spelling.py        how a message names an argument: `--key-field` or `key_field`
shell.py           commands that are printed for copying into a shell
pasting.py         statements in messages, which stand on their own lines
passwords.py       hides secrets in messages
secret_names.py    finds the values after names such as `password`
stored_errors.py   the text of an exception that others may read
log_lines.py       escapes the text of clients in log lines
"""

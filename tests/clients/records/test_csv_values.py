"""The bytes of the JSON that a row of a CSV becomes."""

import json

from raftlog.clients.records.text.input_formats import records_of_csv
from raftlog.clients.records.text.rejects import csv_line


def test_a_row_is_written_as_the_standard_library_writes_it():
    text = "".join(map(chr, range(1, 0x2100))) + "\U0001f600"
    lines = [b"id,text\n", csv_line(["7", text])]
    (record,) = records_of_csv(lines, key_column=None, headers=[], partition=-1)
    assert record.value == json.dumps({"id": "7", "text": text}, ensure_ascii=False).encode()

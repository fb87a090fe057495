"""Log compaction. Start with cleaner.py.

cleaner.py            the background task: chooses the next log, throttles, and checkpoints
compaction_round.py   one round for one log: reads the keys, and rewrites the segments
key_file.py           the temporary file of a round with many keys

The rules for which records stay are in node/core/log/compaction.py.
"""

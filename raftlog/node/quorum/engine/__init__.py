"""The Raft engine: the library pysyncobj, and the rules that make it safe.

raft.py            The engine: its inputs and outputs. Start here.
guards.py          The list of safety rules.
raft_state.py      The Raft state of one node, under readable names.
elections.py       Decides when an election may begin (pre-vote).
voter_recovery.py  Decides when a voter that lost its log may vote again.
append_handler.py  Checks the leader's entries before a follower appends them.
replicator.py      Decides what a leader sends to each follower, and when.
pacing.py          Flow control: limits the bytes in flight to one follower.
parts.py           Splits large entries into parts, and joins them again.
syncobj.py         Creates pysyncobj's SyncObj.
standins.py        The objects that pysyncobj gets in place of its disk and network code.
no_cipher.py       Keeps pysyncobj from loading a cipher that raftlog does not use.
"""

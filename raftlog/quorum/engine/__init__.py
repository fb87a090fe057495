"""The Raft engine: pysyncobj, and what makes it safe.

raft.py        the engine: start here. guards.py has its rules, raft_state.py its state
syncobj.py     creates pysyncobj's SyncObj; standins.py has what it uses in place of disk and
               network
no_cipher.py   keeps pysyncobj from loading a cipher that raftlog does not use
elections.py   when an election may begin; returning.py: when a voter that lost its disk may vote
               again
following.py   what a follower does with the leader's entries
sending.py     what a leader sends when; pacing.py: how much at once; parts.py: large entries in
               parts
"""

"""Who the voters are, and how that changes.

voter_changes.py  Decides whether the leader may add, remove or update a voter. Start here.
voter_checks.py   Checks the address of a voter before it is written to the log.
members.py        What connected nodes tell each other about themselves and the voters.
controllers.py    The addresses at which a node looks for the controllers.
identity.py       Detects that a voter has lost its log directory.
missing.py        Reports the missing voters while there is no leader.
"""

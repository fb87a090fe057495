"""Share partitions on their leader: which records of a partition a share group has, and who has
each of them.

Source: KIP-932.

records_in_flight.py    one share partition: records are acquired, acknowledged, released and put
                        aside. Start here
spans.py                values of ranges of offsets
sessions.py             share sessions: the partitions that a member fetches
"""

"""Reads records as a member of a share group (KIP-932). Start in share_reader.py.

share_reader.py      yields the records, and decides when to acknowledge them
share_fetcher.py     chooses where to fetch, and renews the locks while the caller is busy
share_sessions.py    sends ShareFetch and ShareAcknowledge to the leaders
acquired.py          tracks which acquired records were handled, and builds their acknowledgements
share_membership.py  joins the group, and sends heartbeats
"""

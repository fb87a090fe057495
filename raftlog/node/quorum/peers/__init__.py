"""Connections between voters.

transport.py  Opens the connections, keeps them alive, and reconnects. Start here.
handshake.py  The first exchange on a connection: directory ids and the message version.
"""

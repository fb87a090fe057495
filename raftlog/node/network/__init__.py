"""The TCP connections of a node, incoming and outgoing. Start reading in `listener.py`.

listener.py            accepts connections, and closes idle ones
address_limits.py      limits the connections per IP address
connection_budget.py   keeps all listeners together within the limit of open files
memory_budget.py       limits the memory of all requests and responses together
receive_buffers.py     limits how many connections have a receive buffer of 64 KiB
request_memory.py      when one connection takes memory for a large request, and returns it
gate.py                the TLS handshake and the login of a new connection
session.py             the SASL authentication and re-authentication of one client
connection.py          the server's end of a connection: takes requests, orders responses
file_transport.py      sends records with zero-copy (sendfile)
full_sockets.py        waits until the socket of a slow client is writable, for file_transport.py
sending_turns.py       spreads the sending of many large responses over the turns of the loop
refusals.py            logs refused connections, with a rate limit
connection_limits.py   max.connections and the limits per address, with their latest refusals
latencies.py           the response times by API, for the metrics

peers.py               the client's end of a connection to another node
peer_login.py          how this node authenticates to other nodes
node_network.py        the network of a node's process, with keepalives
names.py               looks up host names, and remembers their addresses
servers.py             connects to a cluster by its bootstrap servers

frame_connection.py    what both ends share: framing and back-pressure
addresses.py           formats addresses and socket errors
security/              TLS, SASL and OAuth tokens
"""

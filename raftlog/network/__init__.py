"""TCP connections of a node.

listener.py                     accepts connections: start here. address_limits.py limits them
connection_budget.py            keeps all listeners together within the limit of open files
connection.py, peers.py         the server's end of a connection, and the client's end;
                                frame_connection.py is what they share
file_transport.py               sends records straight from their files; full_sockets.py waits for
                                slow clients
gate.py, session.py             what a new connection has to pass, and the login of a client
peer_login.py                   how this node is admitted by others
security/                       TLS, SASL and tokens
servers.py                      connects to a cluster by its bootstrap servers
addresses.py, refusals.py       addresses as text; limits what is logged about strangers
latencies.py                    the response times by API, for the metrics
"""

"""TLS and logins, for both ends of a connection.

tls.py                           TLS on a connection; certificates.py and keystores.py provide its
                                 keys
sasl.py, tokens.py               the server's side of the SASL mechanisms and of OAUTHBEARER
sasl_client.py, token_login.py   the client's side of them
login_turns.py                   limits the time that handshakes take from other clients
"""

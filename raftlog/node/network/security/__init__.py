"""TLS and SASL, for both ends of a connection. Start reading in `tls.py` or `sasl.py`.

tls.py            the TLS layer of one connection
certificates.py   builds TLS contexts, and reloads them when certificates change
keystores.py      reads keys and certificates from PEM and PKCS12
sasl.py           the server's side of PLAIN and SCRAM
tokens.py         the server's side of OAUTHBEARER
sasl_client.py    the client's side of PLAIN and SCRAM
token_login.py    the client's side of OAUTHBEARER
login_turns.py    spreads handshakes and logins over the turns of the event loop
"""

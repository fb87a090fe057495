"""Decisions about users, permissions and quotas.

authorizer.py          what the ACLs allow: start here
scram.py               SCRAM logins and stored credentials
broker_login.py        the SCRAM user with which brokers log in to each other
tokens.py              the passwords of delegation tokens
certificate_names.py   maps the name in a client's certificate to a user
quotas.py              how much each client may use
"""

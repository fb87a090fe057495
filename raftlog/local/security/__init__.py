"""Creates the certificates and logins of a cluster with `--secure`. Start with protection.py.

protection.py    the folder `security`, and the security settings of nodes and clients
authority.py     the certificate authority
certificates.py  renews the certificate of a node
login_files.py   writes client properties for a new user or delegation token
"""

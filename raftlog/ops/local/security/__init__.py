"""Creates the certificates and logins of a cluster with `--secure`. Start with protection.py.

protection.py    the folder `security`, and the security settings of nodes and clients
authority.py     the certificate authority
certificates.py  renews the certificate of a node
client_files.py  the text of a client's settings, for Java or for librdkafka
login_files.py   creates a password or a delegation token together with its file
metrics_password.py  finds the password that `raftlog metrics jobs` asks for
"""

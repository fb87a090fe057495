"""A node put together. Start reading in `node.py`.

run.py                                 a node as a process: signals, logging, exit status
supervised.py                          that process as one of several brokers of a machine
node.py, closing.py                    start and stop the roles of a node
broker_role.py, controller_role.py     the parts of a broker and of a controller
controller_registration.py, features.py    what a node tells the quorum about itself
first_users.py, own_certificate.py     the users of a new cluster; whether a node's certificate fits
                                       its addresses
open_files.py                          divides the limit of open files between files and connections
log_file.py, log_levels.py             a node's rotated log, and its levels

apis/            the declarations and handlers of all APIs, one family in each file
dispatch/        how an API is declared, and how a request reaches its handler
clock/           the time of the node, which is that of the majority of the machines
authorization/   checks each request against the ACLs; answers.py builds the responses that refuse
                 one
service/         the node under systemd or in a container: notifications, probes, empty volumes
metrics/         the metrics of the node; otlp.py has those of clients
"""

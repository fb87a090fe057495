"""Assembles a node from its parts, and runs it as a process. Start reading in `node.py`.

node.py                      starts and stops the roles of a node, in the right order
broker_role.py               the parts of a broker
controller_role.py           the parts of a controller
closing.py                   runs the steps of a shutdown within a time limit
controller_registration.py   registers a controller with the active controller
features.py                  the feature levels that a node supports
first_users.py               the users and ACLs with which a new cluster starts
own_certificate.py           checks the node's TLS certificates: host names and expiry
own_name.py                  where to listen if the machine's own name is a loopback address
answers.py                   the types of request handlers, and generic error responses
audit.py                     names the client of a request, and logs resets and deletions
otlp.py                      decodes the metrics that clients push
log_reports.py               the segments of a replica, and when its records have arrived
work_reports.py              what a user may see of the progress and exceptions of workers

run.py                       the process: settings, signals, logging, exit status
__main__.py                  the entry point `python -m raftlog.node.server`
supervised.py                the entry point of a node that is one of several on a machine
own_stop.py                  logs what the stop of this node costs the cluster
stall_watch.py               a thread that notices when the event loop stalls
stall_guard.py               sends the clients of a stalled broker away once it is fenced
open_files.py                divides the limit of open files between files and connections
disk_reserves.py             keeps space in reserve for a disk that another program fills
log_file.py, log_levels.py   the rotated log file, and log levels that change at run time

apis/            the declarations and handlers of all APIs, one family in each file
dispatch/        how an API is declared, and how a request reaches its handler
authorization/   checks each request against the ACLs
clock/           the node's time, which follows the majority of the machines
service/         the node under systemd or in a container: notifications, probes, empty volumes
metrics/         the node's metrics for Prometheus
"""

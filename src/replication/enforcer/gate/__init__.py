"""The gate, which checks an agent's status on the local host, and the services around it.

* `gate`: `Gate`, which reads and verifies the cached status list.
* `cache`: the directory that holds the status list on a host, and the clock that measures its age.
* `sync`: downloads the status list from several sources, and keeps the newest version that verifies.
* `sources`: the web servers, nodes and directories from which status list files are fetched.
* `mirror`: the HTTP server that passes the status list on to other hosts.
"""

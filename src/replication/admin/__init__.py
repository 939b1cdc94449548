"""Tools that set up and maintain the hosts of a cluster. A running node never imports this package.

* `enrollment`, `enrollment_files`: enrolling hosts that generate their own keys, and the files that they exchange.
* `ca`: the certificate authority (CA) and its rotation.
* `provision`: creating a whole cluster in one directory. `addresses` assigns its ports, and `rules_file` reads its
  voting rules.
* `local_cluster`: starting and stopping node processes on this host.
* `known_clusters`: the cluster directories that a command may use without --dir.
* `health`: calling a local node with the node's own TLS certificate.
* `backups`: backing up and restoring a node directory.
* `doctor`: the health checks of `acp doctor`.
"""

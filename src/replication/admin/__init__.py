"""Tools that set up and maintain the hosts of a cluster. A running node never imports this package.

* `enrollment`: the certificate authority (CA), hosts that generate their own keys, and new clusters.
* `local`: the processes and files of a cluster on this machine.
* `hosts`: backups, health checks and systemd services.
* `doctor`: the checks of `acp doctor`.
"""

"""Setting up and maintaining hosts. No running node imports this package.

* `enrollment`: hosts make their own keys and join. `authorities`: the certificate authority and its rotation.
* `provision`: a whole cluster in one directory, with `addresses` for its ports and `rules_file` for its rules.
* `processes`: starting and stopping local nodes. `contact`: calling a node with its own certificate.
* `backups`: saving and restoring a node directory.
"""

"""The offline verifier, whose public names `replication.verify` exports.

The modules of this package are internal:

* `certificate` and `export`: decision certificates and exported audit logs.
* `copies`: the comparison of several nodes' audit logs.
* `status_list` and `permits`: published status lists, permits and verdict logs.
* `tally`, `replay`, `epochs`, `devices` and `equivocation`: the verifier's own implementation of the rules.
* `genesis_file`: the reading of the genesis file, which is the package's only I/O.
"""

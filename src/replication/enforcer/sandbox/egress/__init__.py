"""The egress proxy, which is the only way from a sandbox to the network.

* `proxy`: reads each request, and connects only with a permit.
* `addresses`: tells public addresses from private ones.
* `relay`: moves the data of a permitted connection.
"""

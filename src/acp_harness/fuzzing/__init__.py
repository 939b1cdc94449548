"""Fuzzing of every decoder of untrusted bytes: peer messages, commands, files, requests and responses.

A target accepts or rejects an input. It may raise only its decoder's documented errors, and an accepted value must
survive encoding and decoding. A mutated audit log export or decision certificate may be accepted only if it proves the
same facts as the original. Time and memory use are also bounded.

* `corpus`: valid inputs, collected from a simulated cluster.
* `mutation`: mutations of bytes, JSON documents and protobuf messages.
* `targets`: the decoders and their properties. A seed generates the same input in every process.
* `runner`: execution of seed ranges, which can be repeated, split across processes and resumed.

Attacks on running nodes are in `acp_harness.faults` and the end-to-end tests. Byzantine behavior within the protocol is
in `acp_harness.simulation`.
"""

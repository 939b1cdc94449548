"""Fuzzing of everything that reads bytes from outside: messages, commands, files, requests and answers.

A *target* takes bytes and either accepts or refuses them. It may refuse with the documented error of its decoder and
with nothing else; what it accepts must mean the same when it is written and read again. What proves something (exports,
certificates) is accepted only if it says what the real one says: anything else is a forgery. Inputs are made from real
objects (`material`, out of a simulated cluster) by edits of bytes, of JSON trees and of protobuf messages (`mutation`).

One number names one input (`targets.input_of`), in any process, so that a range of seeds is a piece of work that can be
repeated, divided and resumed (`runner`). Time and memory are bounded too.

What is not here: attacks on running nodes (tests/e2e, tests/benchmarks), and voters that lie within the protocol
(`faults.simulation`).
"""

"""Deterministic simulation: replicas under a clock, network and disks that one seed controls.

A run has two phases, as in the simulators of FoundationDB and TigerBeetle: first faults, while `checkers`
watch that nothing that must always hold is broken; then a quorum of correct voters is healed and must make
progress. `scenario` draws everything from a seed; `world` runs it; `attacks` has the faulty voters;
`twins` enumerates small scenarios exhaustively. `strategies` enumerates faulty voters that keep up one strategy for a
whole run, and `liveness` checks that decisions are made in spite of them.
"""

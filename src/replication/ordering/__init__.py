"""The ordering protocol: one Byzantine fault-tolerant replica as a synchronous state machine.

Theory. Members agree on a log of blocks, one height at a time. The coordinator of a view proposes a block;
members check and execute it speculatively and answer PREPARE; a quorum Q of those is a prepare certificate,
on which members lock and answer COMMIT; a quorum of those is the commit certificate, which is final. Q is
floor((n + f) / 2) + 1, so that any two quorums share an honest member. The family is PBFT
(Castro and Liskov, OSDI 1999: stable leader, two phases), with the star communication of HotStuff-2 (Malkhi
and Nayak, 2023) and the timeout certificates of Jolteon (Gelashvili and others, 2022).

Changing the coordinator. A member that has reason to suspect the coordinator complains; f + 1 complaints
make members give up the view, and a quorum of their timeouts is a timeout certificate. It moves everyone to
the next view, and it is the *floor* under that view: only above the highest committed height in it, and at
the next height only the block of the highest prepare certificate in it. There is no rule by which a member
refuses because its own lock is higher: the certificate decides. (Such a veto is a classic cause of
livelock.)

Why it is safe. Two quorums of prepares at one position share an honest member, who prepares once, so there
is one prepare certificate for a (view, height) at most. If a block was committed at (v, h), a quorum locked
on it before it gave up view v; every timeout certificate of a view from v on holds a report of one of them;
so its floor is that block, or a higher one. By induction nothing else is prepared at h in any later view.
`tests/unit/ordering/test_agreement_proof.py` has this proof for a machine.

No message may leave before what it promises is on disk: this rule is the safety argument. The replica has no clock,
disk or network. Each input is a call with the time, and `replica.Output` says what to write, and then what to send.

* `replica`: the state machine. `Replica._grounds` lists every reason to suspect a coordinator.
* `messages`: what members say to each other, and what makes a certificate valid.
* `signing`: the only place that signs statements, and what it remembers.
* `pacemaker`: how long to be patient, and when enough members complain. `blame`: who contradicted itself.
* `pool`: commands that wait. `sources`: whom to ask for missing blocks. `limits`: bounds, each with its reason.
* `rhythm`: how long members and coordinator collect what goes into one block.
* `application`: commands, and all that a replica knows of what they do.

Not here: voting rules (`replication.ledger`), and the loop that drives a replica (`replication.node`).
"""

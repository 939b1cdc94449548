"""The methods of `Client`, of `ClusterSession` and of the library's `ConsensusProtocol`."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from itertools import islice
from typing import Any

from tests.benchmarks.interfaces.history import VOTERS
from tests.benchmarks.interfaces.sites import Interface, Operation, Site

from replication import Client
from replication.api.client.session import ClusterSession
from replication.api.messages.tool_calls.verdicts import ListVerdictsRequest
from replication.api.messages.voting import GetSummaryRequest, ListProposalsRequest
from replication.consensus import ConsensusProtocol

Arguments = Callable[[Site, Any], tuple[Any, ...]]
"""A function of the site and of the object that is called. A dictionary at the end has the keyword arguments."""

VOTER = VOTERS[0]


def none(_site: Site, _subject: object) -> tuple[()]:
    return ()


def prepare(subject_of: Callable[[Site], Any], name: str, arguments: Arguments, site: Site) -> Callable[[], object]:
    subject = subject_of(site)
    given = list(arguments(site, subject))
    keywords = given.pop() if given and isinstance(given[-1], dict) else {}

    def call() -> object:
        result = getattr(subject, name)
        result = result(*given, **keywords) if callable(result) else result
        assert result is not False, "the result is False"
        return list(islice(result, 1 if name == "watch" else None)) if isinstance(result, Iterator) else result

    return call


def interface(
    kind: type,
    subject_of: Callable[[Site], Any],
    whole: dict[str, Arguments],
    single: dict[str, Arguments],
    skipped: dict[str, str],
) -> Interface:
    full = f"{kind.__name__}.{{}}".format
    return Interface(
        [full(name) for name in dir(kind) if not name.startswith("_")],
        [
            Operation(full(name), full(name), partial(prepare, subject_of, name, arguments), name in whole)
            for name, arguments in (whole | single).items()
        ],
        {full(name): reason for name, reason in skipped.items()},
    )


CLIENT = interface(
    Client,
    lambda site: site.client,
    dict.fromkeys(("list_proposals", "grants", "export_chain", "verify_chain"), none)
    | {"get_proposals": lambda site, _: ([f"prop-{number:04}" for number in range(1, site.size, 10)],)}
    | {"history": lambda *_: (VOTER,), "pages": lambda *_: (ListProposalsRequest(page_size=500),)},
    dict.fromkeys(("agreement", "approvers", "audit_head", "blocs", "endpoints", "epoch", "epoch_chain"), none)
    | dict.fromkeys(("limits", "status", "summary", "survey", "voters"), none)
    | dict.fromkeys(("call", "read", "call_confirmed"), lambda *_: (GetSummaryRequest(),))
    | dict.fromkeys(("failed_votes", "endpoint_of"), lambda *_: (VOTER,))
    | dict.fromkeys(("get_proposal", "certificate"), lambda site, _: (site.past.id,))
    | {
        "holds": lambda site, _: (site.past.target,),
        "watch": lambda site, _: (site.random.randrange(site.size),),
        "audit_entries": lambda site, _: (site.random.randrange(site.size),),
        "get_status_list_file": lambda *_: ("head.json",),
        "list_verdicts": lambda *_: (ListVerdictsRequest(),),
        "propose": lambda site, _: ("quarantine", site.name, {"score": 0.9}, {"wait_for_decision": True}),
        "vote": lambda site, _: (site.open, "approve", {"node": VOTER}),
        "close_proposal": lambda site, _: (site.open,),
        "record_execution": lambda site, _: (site.approved, "succeeded"),
        "propose_grant": lambda site, _: (site.grant,),
        "revoke_grant": lambda site, _: (site.granted, {"node": VOTER}),
    },
    dict.fromkeys(("from_directory", "close"), "it calls no node")
    | {
        "report_execution": "it needs a cluster with executors, which refuses record_execution; see bench_executors",
        "submit_statement": "it needs an enrolled device, and commits one record, as vote does",
    },
)


def proposed(site: Site, session: Any, *approving: str) -> str:
    name = session.propose(VOTER, "escalate", site.name, {"score": 0.1})
    for voter in approving:
        session.vote(name, voter, "approve")
    return name


def decided(site: Site, session: Any) -> str:
    name = proposed(site, session, *VOTERS)
    assert session.tally(name).approved
    return name


SESSION_WHOLE: dict[str, Arguments] = dict.fromkeys(
    ("summary", "render", "audit_log", "list_proposals", "verify_audit_chain", "detect_shared_dissent"), none
) | {"get_voter_history": lambda *_: (VOTER,)}
SESSION_SINGLE: dict[str, Arguments] = dict.fromkeys(
    ("voter_ids", "voter_count", "max_byzantine_faults", "bft_quorum", "voter_agreement_matrix", "detect_voting_blocs"),
    none,
) | {
    "get_proposal": lambda site, _: (f"prop-{site.random.randint(1, site.size):04}",),
    "propose": lambda site, _: (VOTER, "escalate", site.name, {"evidence": {"score": 0.9}}),
    "vote": lambda site, session: (proposed(site, session), VOTER, "approve"),
    "tally": lambda site, session: (proposed(site, session, *VOTERS),),
    "execute": lambda site, session: (decided(site, session),),
}

SESSION = interface(
    ClusterSession,
    Site.new_session,
    {name: arguments for name, arguments in SESSION_WHOLE.items() if name != "render"},
    SESSION_SINGLE,
    {"close": "it calls no node", "render": "it only formats the result of summary"},
)
LIBRARY = interface(ConsensusProtocol, lambda site: site.library, SESSION_WHOLE, SESSION_SINGLE, {})
LIBRARY.operations.append(
    Operation(
        "ConsensusProtocol.summary",
        "ConsensusProtocol.summary after audit_log",  # Its caller could then change any entry.
        lambda site: site.library.audit_log and site.library.summary,
        is_whole=True,
    )
)

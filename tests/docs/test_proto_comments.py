"""The comment at the top of peer.proto, which follows one vote through the cluster."""

from __future__ import annotations

import json
import re
from importlib.util import find_spec

from tests.docs.pages import ROOT, anchors

from replication.protocol.ordering import messages
from replication.protocol.schema import audit_chain, ballots, blocks, proposals, signatures
from replication.protocol.schema.audit_chain import Entry
from replication.v1 import peer_pb2, voting_pb2

SOURCE = (ROOT / "proto/replication/v1/peer.proto").read_text(encoding="utf-8")
COMMENT = " ".join(SOURCE.partition("\nsyntax = ")[0].replace("//", "").split())


def cited(pattern: str) -> tuple[str, ...]:
    """Return the groups of a pattern that the comment must contain."""
    match = re.search(pattern, COMMENT)
    assert match, pattern
    return match.groups()


def test_vote_trace_cites_only_names_that_exist() -> None:
    known = {
        *(name for module in (messages, audit_chain, ballots, blocks, proposals, signatures) for name in vars(module)),
        *Entry.__struct_fields__,
        *peer_pb2.DESCRIPTOR.message_types_by_name,
        *peer_pb2.DESCRIPTOR.services_by_name["PeerService"].methods_by_name,
        *voting_pb2.DESCRIPTOR.services_by_name["VotingService"].methods_by_name,
    }
    names = set(re.findall(r"`(.+?)`", COMMENT))
    modules = {name for name in names if "." in name}
    assert modules
    assert all(map(find_spec, modules))
    assert modules < names <= modules | known


def test_vote_trace_cites_only_sections_that_exist() -> None:
    *sections, page = cited(r'The sections "(.+?)" and "(.+?)" of (\S+\.md)')
    assert {section.lower().replace(" ", "-") for section in sections} <= anchors(ROOT / page)


def test_vote_trace_shows_the_shape_of_the_cited_test_vector() -> None:
    name, file = cited(r'The test vector is "(.+?)" in (\S+\.json)')
    entry = json.loads(json.loads((ROOT / file).read_text(encoding="utf-8"))[name]["line"])
    vector = json.dumps(entry["data"]["ballot"], separators=(",", ":"))
    (shape,) = cited(r'(\{"statement":.*\})')
    pattern = re.sub(r'HASH|SIGNATURE|"node\\-2"', '"[^"]+"', re.escape(shape.replace(" ", "")))
    assert re.fullmatch(pattern, vector)

"""What the replies of four voters prove, when one of them lies and another lags."""

from itertools import permutations
from random import Random

import pytest
from msgspec.structs import replace
from tests.support.protocol.ledger_builder import LedgerBuilder

from replication.api.client.comparison import ReplyComparison
from replication.api.client.read_rules import rule_for
from replication.api.client.replies import NodeReply
from replication.api.convert import to_message
from replication.api.heights import NO_ATTESTATION, Heights
from replication.api.key_proofs import refusal_bytes
from replication.api.messages.audit import EntryInfo, EntryPage, ListEntriesRequest
from replication.api.messages.cluster import ExecutorInfo, ListVotersRequest, Membership
from replication.api.messages.voting import GetProposalRequest, ListProposalsRequest, ProposalInfo, ProposalPage
from replication.api.methods import CALLS
from replication.consensus.model import Decision, ProposalStatus
from replication.errors import NotFoundError

LIST = ListProposalsRequest()
GET = GetProposalRequest("prop-0001")


@pytest.fixture
def epoch(fast_signatures):
    return LedgerBuilder().epoch


def proposal(number, target="agent-7", **more):
    state = ProposalStatus.OPEN, Decision.PENDING
    return replace(
        ProposalInfo(f"prop-{number:04d}", "m1", "quarantine", target, None, *state, "ab" * 32, "r", 1, 0, 9, 0), **more
    )


def page(*numbers, next=0):
    return ProposalPage(tuple(map(proposal, numbers)), next)


def entries(*evidence):
    items = (
        EntryInfo(number, "propose", "", "", {}, 1, 1, "", "ab" * 32, item) for number, item in enumerate(evidence)
    )
    return EntryPage(tuple(items), len(evidence))


def reply(request, voter, answer, height, attested=None):
    call = CALLS[type(request)]
    heights = None if height is None else Heights(height if attested is None else attested, height, height)
    if isinstance(answer, Exception):
        return NodeReply(voter, call, refusal_bytes(answer.reason), heights, answer)
    return NodeReply(voter, call, to_message(answer, call.response_message).SerializeToString(), heights)


def compare(epoch, request, replies):
    """Return the first result that the replies give as they arrive, and the comparison."""
    comparison = ReplyComparison(request, rule_for(request), epoch)
    for item in replies:
        comparison.add(reply(request, *item))
        if (result := comparison.result()) is not None:
            return result, comparison
    return None, comparison


def results(epoch, request, *replies):
    """Return the result for each order in which the replies can arrive."""
    return [compare(epoch, request, order)[0] for order in permutations(replies)]


@pytest.mark.parametrize("claimed", [4, 5, 2**60])
def test_comparison_with_faulty_voter_that_repeats_a_lagging_one_gives_the_new_list(epoch, claimed):
    replies = ("m1", page(1), claimed), ("m2", page(1), 4), ("m3", page(1, 2), 5), ("m4", page(1, 2), 5)
    assert results(epoch, LIST, *replies) == [page(1, 2)] * 24


def test_comparison_with_block_that_voters_have_signed_but_not_stored_has_no_result(epoch):
    """A fourth voter may have stored block 5, and told a client."""
    assert results(epoch, LIST, ("m1", page(1), 4), ("m2", page(1), 4), ("m3", page(1), 4, 5)) == [None] * 6


def test_comparison_with_voter_that_may_not_sign_needs_a_quorum_of_the_others(epoch):
    replies = [("m1", page(1), 4), ("m2", page(1), 4), ("m3", page(1), 4, NO_ATTESTATION)]
    result, comparison = compare(epoch, LIST, replies)
    assert (result, comparison.floor, comparison.is_possible()) == (None, None, False)
    assert compare(epoch, LIST, [*replies, ("m4", page(1), 4)])[0] == page(1)


def test_comparison_with_repeated_replies_counts_a_voter_once(epoch):
    replies = [("m1", page(9), 5)] * 3 + [("m2", page(1), 4), ("m3", page(1, 2), 5)]
    assert compare(epoch, LIST, replies)[0] is None


def test_comparison_without_heights_needs_a_whole_quorum_of_equal_replies(epoch):
    old = [("m1", page(1), None), ("m2", page(1), None), ("m3", page(1, 2), None)]
    assert compare(epoch, LIST, old)[0] is None
    assert compare(epoch, LIST, [*old, ("m4", page(1), 5)])[0] == page(1)


def test_comparison_beside_a_node_without_heights_is_not_settled_by_a_faulty_and_a_lagging_voter(epoch):
    assert results(epoch, LIST, ("m1", page(1), 4), ("m2", page(1), 4), ("m3", page(1, 2), None)) == [None] * 6


def test_comparison_of_entries_that_arrive_during_the_read_has_no_hole(epoch):
    true = entries(None, None, None)
    replies = (
        ("m1", replace(true, items=true.items[2:]), 6),
        ("m2", entries(), 5),
        ("m3", true, 6, 5),
        ("m4", entries(), 5),
    )
    assert [result.items for result in results(epoch, ListEntriesRequest(), *replies)] == [()] * 24


def test_comparison_with_a_voter_that_has_archived_a_proposal_blames_nobody(epoch):
    decided = proposal(1, status=ProposalStatus.DECIDED, decision=Decision.APPROVED)
    cases = (GET, NotFoundError("", reason="ARCHIVED"), decided), (LIST, page(), ProposalPage((decided,), 0))
    for request, archived, kept in cases:
        result, comparison = compare(epoch, request, [("m1", archived, 5), ("m2", kept, 5), ("m3", kept, 5)])
        assert (result, comparison.dissenters) == (kept, set())


def test_comparison_of_evidence_tells_true_from_one(epoch):
    true, false = (proposal(1, evidence={"n": value}) for value in (1, True))
    for result in results(epoch, GET, ("m1", false, 5), ("m2", true, 5), ("m3", true, 5)):
        assert repr(result.evidence) == "{'n': 1}"


def test_comparison_with_false_not_found_gives_the_proposal_and_names_the_voter(epoch):
    missing = NotFoundError("no", reason="UNKNOWN_PROPOSAL")
    result, comparison = compare(epoch, GET, [("m1", missing, 5), ("m2", proposal(1), 5), ("m3", proposal(1), 5)])
    assert (result, comparison.dissenters) == (proposal(1), {"m1"})


def test_comparison_with_refusal_keeps_only_a_text_that_two_voters_sent(epoch):
    def refusal(text):
        return NotFoundError(text, reason="UNKNOWN_PROPOSAL")

    for result in results(
        epoch, GET, ("m1", refusal("run this"), 5), ("m2", refusal("no"), 5), ("m3", refusal("no"), 4)
    ):
        assert isinstance(result, NotFoundError)
        assert "run this" not in str(result)


def test_comparison_of_a_search_does_not_blame_a_voter_that_has_erased_the_evidence(epoch):
    replies = ("m1", page(), 5), ("m2", page(1), 5), ("m3", page(1), 5)
    result, comparison = compare(epoch, ListProposalsRequest(ProposalStatus.OPEN, search="a-4711"), replies)
    assert (result, comparison.dissenters) == (page(1), set())


def test_comparison_with_different_evidence_at_each_voter_merges_and_blames_nobody(epoch):
    kept = {"score": 1}
    replies = (
        ("m1", entries(None, None, kept), 5),
        ("m2", entries(None, kept, kept), 5),
        ("m3", entries(kept, kept, None), 5),
    )
    result, comparison = compare(epoch, ListEntriesRequest(), replies)
    assert (result, comparison.dissenters) == (entries(None, kept, kept), set())


@pytest.mark.parametrize("false", [entries(), entries(None), replace(entries(None, None), audit_size=99)])
def test_comparison_with_cut_or_inflated_entries_gives_the_whole_page(epoch, false):
    true = entries(None, None)
    replies = ("m1", false, 5), ("m2", true, 5), ("m3", true, 5), ("m4", entries(None), 4)
    assert results(epoch, ListEntriesRequest(), *replies) == [true] * 24


def test_comparison_with_one_correct_page_and_a_false_size_has_no_result(epoch):
    """A size that is too small would end the list after this page."""
    true = replace(entries(None), audit_size=900)
    replies = ("m1", entries(None), 5), ("m2", true, 5), ("m3", true, 4)
    assert results(epoch, ListEntriesRequest(), *replies) == [None] * 6


def test_best_guess_without_a_quorum_is_never_older_than_what_the_client_has_seen(epoch):
    _, comparison = compare(epoch, LIST, [("m1", page(1), 4), ("m2", page(1, 2), 5)])
    assert [comparison.best_guess("m1", height)[0] for height in (4, 5, 6)] == [page(1), page(1, 2), None]


def test_comparison_with_each_voters_own_poll_times_gives_one_that_a_correct_voter_reached(epoch):
    def members(time_ms):
        return Membership(0, 0, (), (ExecutorInfo("fence-1", b"k", time_ms),))

    replies = ("m1", members(10**12), 5), ("m2", members(7), 5), ("m3", members(8), 5)
    assert results(epoch, ListVotersRequest(), *replies) == [members(8)] * 6


@pytest.mark.parametrize("seed", range(40))
def test_comparison_of_a_changing_list_gives_only_items_that_were_true_during_the_read(epoch, seed):
    random = Random(seed)
    lists = [sorted(random.sample(range(1, 9), 5)) for _ in range(8)]
    committed = 4  # m2 and m3 have signed this block before the read, and m4 lags.
    replies = []
    for _ in range(30):
        voter = random.choice(["m1", "m2", "m3", "m4"])
        height = random.randrange(0 if voter == "m4" else committed, len(lists))
        forged = random.choice([page(*lists[random.randrange(committed)]), page(), page(20), page(1, next=1)])
        replies.append((voter, forged if voter == "m1" else page(*lists[height]), height))
    result, comparison = compare(epoch, LIST, replies)
    assert comparison.dissenters <= {"m1"}
    assert result is not None
    numbers = [int(item.id[5:]) for item in result.items]
    assert numbers == sorted(set(numbers))
    for number in range(1, result.next + 1 if result.next else 21):
        assert any((number in true) == (number in numbers) for true in lists[committed:])

"""Tests that every kind of file gives the same result however Windows, an editor or a spreadsheet saved it."""

from __future__ import annotations

import gzip
import io
import json
import re
import subprocess
import sys
from pathlib import Path

import pytest
from tests.support.environment import program
from tests.support.saved_files import POLICY, VOTER, command, node_digest, samples, save

import replication
from replication._util.appending import append_lines
from replication._util.files import read_file, read_private, write_private
from replication.cli.common.main import ExitCode
from replication.cli.decisions.propose import parse_evidence
from replication.errors import OperatorError, ReplicationError, VerificationError
from replication.node.setup.config import NodeConfig, read_config, write_config
from replication.node.setup.directory import append_revoked, read_revoked
from replication.policy.errors import PolicyError
from replication.policy.evaluation.traces import read_traces
from replication.policy.file.loading import read_policy
from replication.policy.source_files import SourceFiles, read_copy, write_copy
from replication.protocol.crypto.pki import create_csr
from replication.verify import load_genesis, verify_certificate, verify_export

SOURCE = Path(replication.__file__).parents[1]
WAYS = {
    "Notepad": lambda text: text.replace("\n", "\r\n").removesuffix("\r\n").encode("utf-8-sig"),
    "PowerShell": lambda text: f"\ufeff{text}".replace("\n", "\r\n").encode("utf-16-le"),
    "big-endian": lambda text: f"\ufeff{text}".encode("utf-16-be"),
    "blank lines": lambda text: f"\n \t\n{text}\n \t\n\n".encode(),
}
PROOFS = ("certificate", "export", "proofs of verdicts")


@pytest.fixture(scope="module")
def home(tmp_path_factory):
    return tmp_path_factory.mktemp("home")


@pytest.fixture(scope="module")
def kinds(home):
    return samples(home)


@pytest.fixture
def verify(home, kinds, tmp_path):
    def run(content, name="file.json"):
        (tmp_path / name).write_bytes(content)
        return command("verify", tmp_path / name, "--genesis", home / "genesis.json")

    return run


@pytest.mark.parametrize("way", WAYS)
def test_every_kind_of_file_gives_the_result_of_the_clean_file(kinds, tmp_path, way):
    for kind, (name, content, read) in kinds.items():
        clean = read(save(tmp_path / kind, name, content))
        assert read(save(tmp_path / f"{kind} saved", name, WAYS[way](content.decode()))) == clean, kind


def test_every_kind_of_file_in_a_code_page_is_refused_with_its_name(kinds, tmp_path):
    for kind, (name, content, read) in kinds.items():
        with pytest.raises(ReplicationError) as raised:
            read(save(tmp_path / kind, name, content + "# Zoë\n".encode("cp1252")))
        message = " ".join(str(raised.value).split())
        assert re.search(r" is not UTF-8 text \(line \d+\)\. Save it as UTF-8\.", message), (kind, message)
        assert name in message or kind == "certificate in Python"
        assert "exit code 7" not in message


@pytest.mark.parametrize("kind", ["policy directory", "voter", "traces"])
def test_case_of_a_suffix_changes_nothing(kinds, tmp_path, kind):
    name, content, read = kinds[kind]
    upper = Path(name).stem + Path(name).suffix.upper()
    assert read(save(tmp_path / "upper", upper, content)) == read(save(tmp_path / "lower", name, content))


def test_compressed_files_in_utf_16_are_read(kinds, verify, tmp_path):
    name, content, read = kinds["traces"]
    packed = save(tmp_path / "a", "RUNS.JSONL.GZ", gzip.compress(content.decode().encode("utf-16")))
    assert read(packed) == read(save(tmp_path / "b", name, content))
    export = kinds["export"].content
    assert verify(gzip.compress(export.decode().encode("utf-16")), "AUDIT.JSONL.GZ") == verify(export)


def test_standard_input_in_utf_16_is_read(home, kinds, verify, monkeypatch):
    def pipe(content):
        monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(content.decode().encode("utf-16"))))

    for kind in PROOFS:
        pipe(kinds[kind].content)
        assert command("verify", "-", "--genesis", home / "genesis.json") == verify(kinds[kind].content)
    pipe(kinds["evidence"].content)
    assert parse_evidence("-") == {"score": 1, "by": "Zoë"}


@pytest.mark.parametrize("other", ["", "genesis", "given epochs", "policy", "traces", "evidence", "labels", "permits"])
def test_another_kind_of_file_is_not_called_forged(home, kinds, verify, other):
    content = kinds[other].content if other else b" \r\n"
    code, output = verify(content)
    assert (code, "file.json is" in " ".join(output.split())) == (ExitCode.OPERATOR, True)
    genesis = load_genesis(home / "genesis.json")
    for check, given in (verify_certificate, content), (verify_export, io.BytesIO(content)):
        with pytest.raises(VerificationError) as raised:
            check(given, genesis)
        assert raised.value.reason == "FILE_UNREADABLE"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
@pytest.mark.parametrize("kind", PROOFS)
def test_truncated_or_edited_proof_is_not_authentic(kinds, verify, kind, encoding):
    text = kinds[kind].content.decode().strip()
    whole = text.encode(encoding)
    cut = [whole[:size] for size in (21, len(whole) // 2 | 1, len(whole) - 1)]
    edits = (f"x{text[1:]}", text.replace('"type":"', '"type":"x'), text.replace('":', '": ', 1))
    for content in (*cut, whole + b"\xc3", *(edit.encode(encoding) for edit in edits)):
        code, output = verify(content)
        assert code == ExitCode.VERIFICATION, output
        assert kind == "certificate" or content is cut[0] or "decision certificate" not in output


def test_damage_in_compressed_data_is_not_taken_for_an_encoding(kinds, verify):
    packed = gzip.compress(kinds["export"].content + b"\n" * 100_000, compresslevel=0)
    code, output = verify(packed.replace(b"agent-1", b"agent-\xff"), "audit.jsonl.gz")
    assert (code, "compressed data is damaged" in " ".join(output.split())) == (ExitCode.VERIFICATION, True)


def test_recording_that_ends_inside_a_character_is_reported_as_malformed(kinds, tmp_path):
    content = kinds["traces"].content
    with pytest.raises(ReplicationError, match=r"runs\.jsonl:2: invalid JSON"):
        read_traces([save(tmp_path / "a", "runs.jsonl", content[: content.rindex("ë".encode()) + 1])])


def test_size_limit_does_not_depend_on_the_encoding(tmp_path):
    for encoding in "utf-8", "utf-8-sig", "utf-16":
        assert read_file(save(tmp_path / encoding, "a", ("a" * 10).encode(encoding)), 10) == b"a" * 10
        with pytest.raises(OperatorError, match="larger than 9 bytes"):
            read_file(tmp_path / encoding / "a", 9)


@pytest.mark.parametrize("way", WAYS)
def test_edited_file_stays_valid(tmp_path, way):
    revoked = save(tmp_path / "a", "revoked", WAYS[way]("name:a Zoë\n"))
    append_revoked(revoked, {"name:b": "name:b"})
    assert read_revoked(revoked) == {"name:a", "name:b"}
    config = save(tmp_path / "b", "config.toml", WAYS[way]('# Zoë\nid = "n"\nlisten = "a:1"\n'))
    write_config(config, NodeConfig("n", "b:2"))
    assert (read_config(config).listen, "# Zoë" in config.read_text("utf-8")) == ("b:2", True)
    log = save(tmp_path / "c", "log", WAYS[way]("Zoë\n"))
    append_lines(log, b"next\n")
    assert (read_file(log, 99).decode().split(), log.stat().st_mode & 0o777) == (["Zoë", "next"], 0o600)


@pytest.mark.parametrize(
    "name", ["b.toml.txt", "b.TOML.TXT", "b.toml ", "b.toml.", "b.tml", "b.toml.rtf", "b.toml (1)", "a.toml.txt"]
)
def test_misnamed_policy_file_is_refused_with_its_name(tmp_path, name):
    directory = save(tmp_path / "policies", "a.toml", POLICY.encode()).parent
    (directory / name).write_text('agents = ["payments"]')
    with pytest.raises(PolicyError, match=f"{re.escape(name)}' looks like a policy file.*Rename it"):
        SourceFiles.read(directory)


@pytest.mark.parametrize("name", ["b.txt", "b", "b,toml", "b.toml.new.txt", "a.toml (new).txt", "#1 b.toml.txt"])
def test_policy_under_any_other_plain_name_is_refused(tmp_path, name):
    test_misnamed_policy_file_is_refused_with_its_name(tmp_path, name)


def test_every_visible_toml_file_is_loaded_and_notes_are_not(tmp_path):
    for name in "#1 a.toml", "~b.toml", "c.old.toml":
        (tmp_path / name).write_text("agents = []")
    (tmp_path / "notes.txt").write_text('Write this:\nagents = ["a"]')
    (tmp_path / "limits").write_text("amount = 5")
    assert [Path(path).name for path in read_policy(tmp_path)] == ["#1 a.toml", "c.old.toml", "~b.toml"]


def test_pem_file_with_a_blank_line_after_every_line_is_read(tmp_path):
    key, request = create_csr("a")[::-1]
    for content, read in (key, read_private), (request, lambda file: read_file(file, 4096)):
        write_private(tmp_path / "file.pem", content.replace(b"\n", b"\n \n"))
        assert read(tmp_path / "file.pem") == content


def test_unreadable_epochs_do_not_make_a_certificate_forged(home, kinds, tmp_path):
    (certificate := tmp_path / "a.json").write_bytes(kinds["certificate"].content)
    (epochs := tmp_path / "b.json").write_bytes(kinds["certificate"].content.strip()[:-1])
    result = command("verify", certificate, "--genesis", home / "genesis.json", "--epochs", epochs)
    assert (result[0], "Cannot read epoch proofs" in result[1]) == (8, True)


def test_copy_has_the_policy_files_and_none_that_editors_or_kubernetes_leave(tmp_path):
    directory = save(tmp_path / "policies", "a.TOML", POLICY.encode("utf-16")).parent
    (directory / "..data").mkdir()
    others = ".a.toml.swp a.toml~ #b.toml# .#a.toml b.toml.bak b.toml.off b.toml.dpkg-old a.TOML.1 ._a.toml README.txt"
    for name in (*others.split(), "b.toml___jb_tmp___", "b.toml.tmp.12", "b.toml:Zone.Identifier", "~$b.toml.docx"):
        (directory / name).write_bytes(b"\xff")
    write_copy(tmp_path / "copy", SourceFiles.read(directory).copy)
    assert read_copy(tmp_path / "copy") == {"a.TOML": POLICY.encode()}


def test_misnamed_voter_is_refused_with_the_cause(tmp_path):
    voter = save(tmp_path / "a", "my_voter.py.txt", VOTER.encode())
    (policy := voter.with_name("policy.toml")).write_text('[voter]\nentry = "my_voter:vote"')
    for path in voter, policy:
        with pytest.raises(PolicyError, match=r"my_voter\.py\.txt.*Rename it to my_voter\.py\."):
            SourceFiles.read(path)


def test_modules_are_imported_and_copied_in_any_encoding(tmp_path):
    source = f"# coding: cp1252\nfrom rules import names\n{VOTER}assert names.NAME == NAME == 'Zo\\xeb'\n"
    digests = set()
    for encoding, suffix in ("cp1252", "py"), ("utf-16", "PY"):
        voter = save(tmp_path / encoding, f"my_voter.{suffix}", source.encode(encoding))
        save(voter.with_name("rules"), f"names.{suffix}", 'NAME = "Zoë"'.encode("utf-16"))
        write_copy(copy := tmp_path / f"{encoding} copy", SourceFiles.read(voter).copy)
        digests |= {node_digest(voter), node_digest(copy)}
    assert len(digests) == 1


PAGE_PROGRAM = """
const fs = require("fs"), [page, genesis, ...files] = process.argv.slice(1);
(0, eval)(fs.readFileSync(page, "utf8").match(/<script>(.*)<\\/script>/s)[1]);
const open = (path, kind) => read(new File([fs.readFileSync(path)], path), kind);
const judge = async (path) =>
  (await verify(await open(path, "a decision certificate"), await open(genesis, "a genesis file"))).decision;
Promise.all(files.map((path) => judge(path).catch(headline))).then((results) => console.log(JSON.stringify(results)));
"""


@pytest.mark.external
def test_page_reads_saved_files_as_the_command_does(kinds, tmp_path):
    content = kinds["certificate"].content
    expected = {
        **{way(content.decode()): "approved" for way in WAYS.values()},
        **dict.fromkeys((b"", content + b"\xe9\n", kinds["export"].content, b"{}"), "CANNOT READ THE FILE"),
        **dict.fromkeys((content[:50], content[:999], content + b"\xc3"), "VERIFICATION FAILED"),
        content.replace(b"agent-1", b"agent-2"): "VERIFICATION FAILED",
    }
    genesis = save(tmp_path / "genesis", "genesis.json", WAYS["PowerShell"](f"\n{kinds['genesis'].content.decode()}"))
    files = [save(tmp_path / str(number), "decision.json", raw) for number, raw in enumerate(expected)]
    arguments = [program("node"), "-e", PAGE_PROGRAM, SOURCE.parent / "deploy/verify.html", genesis, *files]
    assert json.loads(subprocess.run(arguments, capture_output=True, check=True).stdout) == list(expected.values())


OWN_DECODING = re.compile(
    r"""utf.8.sig|utf.16['"_-]|\\ufeff|BOM_UTF|\\xef\\xbb|detect_encoding"""
    r"""|read_(file|private|protected|binary)\w*\(.*\.decode\([^)]*(replace|ignore)"""
)


def test_source_chooses_encodings_only_in_the_one_reader():
    allowed = {
        "replication/_util/text.py",
        "replication/admin/intake/alerts.py",  # The body of a request, in which a bad byte fails only one alert.
        "replication/cli/operations/node.py",  # The passphrases of existing backups.
        # These read no files.
        "acp_harness/fuzzing/mutation.py",
        "agent_consensus/formats/escape.py",
        "agent_consensus/formats/transcripts.py",
        "replication/admin/executor/masking.py",
    }
    found = {str(file.relative_to(SOURCE)) for file in SOURCE.rglob("*.py") if OWN_DECODING.search(file.read_text())}
    assert {name for name in found - allowed if not name.endswith("_pb2.py")} == set()

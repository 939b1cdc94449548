"""Policy servers for tests: servers with scripted answers, and their TLS keys."""

from __future__ import annotations

import asyncio
import datetime as dt
import secrets
import socket
import ssl
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from starlette.requests import Request
from starlette.responses import Response
from tests.support.policy.evaluations import encoded_call
from tests.support.served_http import ServedHttp

from agent_consensus.formats.transcripts import Transcript
from replication._util.http import connection_of, serve_http
from replication.policy.engine import EncodedCall, WorkerInput
from replication.policy.evaluation import Evaluation
from replication.policy.remote.connection import pin_of
from replication.policy.remote.settings import HttpSettings
from replication.policy.settings import PolicyKind, PolicySettings
from replication.policy.worker import PolicyProcess


class ServerKey(NamedTuple):
    """A self-signed TLS certificate, its private key and its pin."""

    certificate: Path
    key: Path
    pin: str

    def context(self) -> ssl.SSLContext:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(self.certificate, self.key)
        return context


def server_key(directory: Path) -> ServerKey:
    """Create a key and a TLS certificate that is valid for localhost."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "localhost")])
    now = dt.datetime.now(dt.UTC)
    day = dt.timedelta(days=1)
    builder = x509.CertificateBuilder(name, name, key.public_key(), x509.random_serial_number(), now - day, now + day)
    builder = builder.add_extension(x509.SubjectAlternativeName([x509.DNSName("localhost")]), critical=False)
    certificate = builder.sign(key, hashes.SHA256())
    stem = directory / secrets.token_hex(4)
    files = ServerKey(stem.with_suffix(".pem"), stem.with_suffix(".key"), pin_of(certificate))
    pem = serialization.Encoding.PEM
    files.certificate.write_bytes(certificate.public_bytes(pem))
    files.key.write_bytes(key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()))
    return files


def scripted_server(respond: Callable[[Request], Awaitable[Response]], tls: ssl.SSLContext | None = None) -> ServedHttp:
    """Return a server that passes every request to `respond`."""

    async def application(scope: Any, receive: Any, send: Any) -> None:
        connection_of(scope).mark_used("test")
        response = await respond(Request(scope, receive))
        await response(scope, receive, send)

    async def serve(listener: socket.socket) -> None:
        await serve_http(application, listener, tls=tls)

    return ServedHttp(serve)


def http_policy(protocol: Any, url: str, **options: Any) -> PolicySettings:
    return PolicySettings(PolicyKind.HTTP, http=HttpSettings(protocol, url, **options))


def call(tool: str = "transfer_funds", transcript: Transcript | None = None, /, **arguments: object) -> EncodedCall:
    """Return the input for a tool call of agent-7."""
    return encoded_call(tool, arguments, transcript)


def evaluate_all(settings: PolicySettings, *policy_inputs: WorkerInput, seconds: float = 60.0) -> list[Evaluation]:
    """Evaluate inputs one after another in one worker process."""

    async def run() -> list[Evaluation]:
        process = PolicyProcess(settings, Path(), timeout_seconds=seconds)
        try:
            await process.start()
            return [(await process.evaluate([policy_input]))[0] for policy_input in policy_inputs]
        finally:
            await process.end()

    return asyncio.run(run())

"""TLS from a job key: who has the key gets through, nobody else does, and both sides say why."""

from __future__ import annotations

import os
import socket
import ssl
import threading
from pathlib import Path

import pytest
from cryptography import x509

from paceline.network import tls
from paceline.network.job_key import JobKey
from paceline.network.tls import TlsCredentials

KEY, OTHER = JobKey(bytes(range(32))), JobKey(bytes(range(1, 33)))


def handshake_outcomes(
    server: ssl.SSLContext, client: ssl.SSLContext | None, name: str = tls.SERVER_NAME
) -> tuple[str, str]:
    """What each side has to say: "ok", or why not. The client is through when it has read a byte."""
    left, right = socket.socketpair()
    outcomes = ["", ""]

    def serve() -> None:
        try:
            with server.wrap_socket(left, server_side=True) as wrapped:
                wrapped.sendall(b"!")
            outcomes[0] = "ok"
        except ssl.SSLError as error:
            outcomes[0] = tls.describe_connection_error(error)
            left.close()
        except OSError:
            outcomes[0] = "cut"

    thread = threading.Thread(target=serve)
    thread.start()
    try:
        if client is None:
            right.sendall(b"GET / HTTP/1.1\r\n\r\n")
            right.recv(100)
        else:
            with client.wrap_socket(right, server_hostname=name) as wrapped:
                outcomes[1] = "ok" if wrapped.recv(1) == b"!" else "cut"
    except ssl.SSLError as error:
        outcomes[1] = tls.describe_connection_error(error)
        right.close()
    except OSError:
        outcomes[1] = "cut"
    finally:
        right.close()
    thread.join(10)
    return outcomes[0], outcomes[1]


def test_handshake_succeeds_with_same_key() -> None:
    one, two = TlsCredentials.issue(KEY), TlsCredentials.issue(KEY)
    assert handshake_outcomes(one.server_context, two.client_context) == ("ok", "ok")
    assert handshake_outcomes(two.server_context, one.client_context) == ("ok", "ok")


def test_wrong_key_is_refused_and_reported_on_both_sides() -> None:
    server, client = handshake_outcomes(
        TlsCredentials.issue(KEY).server_context, TlsCredentials.issue(OTHER).client_context
    )
    assert "job key" in server
    assert "another job key" in client


def test_client_without_verification_is_still_refused() -> None:
    client = TlsCredentials.issue(OTHER).client_context
    client.check_hostname, client.verify_mode = False, ssl.CERT_NONE
    server, client_outcome = handshake_outcomes(TlsCredentials.issue(KEY).server_context, client)
    assert "the peer has another job key" in server
    assert "the peer refused this process" in client_outcome


def test_client_without_certificate_is_refused() -> None:
    bare = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    bare.check_hostname, bare.verify_mode = False, ssl.CERT_NONE
    server, client = handshake_outcomes(TlsCredentials.issue(KEY).server_context, bare)
    assert server == "the peer has no job key"
    assert client == "the peer requires a job key, and this process has none"


def test_server_without_client_auth_is_refused_by_name() -> None:
    assert (
        "another job key"
        in handshake_outcomes(
            TlsCredentials.issue(KEY).server_context, TlsCredentials.issue(KEY).client_context, name="else"
        )[1]
    )


def test_older_tls_and_http_are_refused() -> None:
    client = TlsCredentials.issue(KEY).client_context
    client.minimum_version = client.maximum_version = ssl.TLSVersion.TLSv1_2
    credentials = TlsCredentials.issue(KEY)
    assert "before 1.3" in handshake_outcomes(credentials.server_context, client)[0]
    assert "speaks HTTP" in handshake_outcomes(credentials.server_context, None)[0]


def test_authority_is_deterministic_and_sole_trust_root() -> None:
    one, two = TlsCredentials.issue(KEY), TlsCredentials.issue(KEY)
    for context in (one.server_context, one.client_context):
        (authority,) = context.get_ca_certs(binary_form=True)
        assert two.server_context.get_ca_certs(binary_form=True) == [authority]
        assert context.verify_flags & ssl.VERIFY_X509_STRICT
        assert context.minimum_version == context.maximum_version == ssl.TLSVersion.TLSv1_3
        assert context.verify_mode == ssl.CERT_REQUIRED
    read = x509.load_der_x509_certificate(authority)
    assert (read.not_valid_before_utc.year, read.not_valid_after_utc.year) == (2020, 2100)
    assert read.extensions.get_extension_for_class(x509.SubjectKeyIdentifier)


def test_credentials_leak_no_private_key_or_descriptor(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    TlsCredentials.issue(KEY)
    before = len(os.listdir("/proc/self/fd"))
    TlsCredentials.issue(KEY)
    assert len(os.listdir("/proc/self/fd")) == before
    assert list(tmp_path.iterdir()) == []

"""Derives mutual TLS 1.3 from a job key: processes with the key accept each other and refuse all others.

The key determines an Ed25519 certificate authority, the same in every process. Each process issues its own certificate
under it. No certificate is requested or stored, and the system's trust store is not used. Certificates are valid from
2020 to 2100, since the hosts' clocks differ. The long validity is harmless, since a key is useless once its job has
ended.
"""

from __future__ import annotations

import os
import ssl
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from hashlib import sha256
from typing import TYPE_CHECKING, Any

from paceline.errors import HostError
from paceline.network.job_key import JobKey
from paceline.system.nameless_files import private_temporary_file

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
    from cryptography.hazmat.primitives.asymmetric.types import CertificatePublicKeyTypes
    from cryptography.x509 import Certificate, CertificateBuilder, Name

SERVER_NAME = "paceline"  # the host name in every certificate of a job; clients request this name
_AUTHORITY_PREFIX = "paceline job "
_PRIVATE_KEY_BYTES = 32  # any such bytes are an Ed25519 key (RFC 8032, 5.1.5)
_VALID_FROM = datetime(2020, 1, 1, tzinfo=UTC)
_VALID_UNTIL = datetime(2100, 1, 1, tzinfo=UTC)


@dataclass(frozen=True)
class TlsCredentials:
    """``pinned_key_hash``: if set, a client accepts only the server with this public key, whoever has certified it."""

    server_context: ssl.SSLContext
    client_context: ssl.SSLContext
    pinned_key_hash: bytes = b""

    @staticmethod
    def issue(key: JobKey) -> TlsCredentials:
        """Issues a new certificate in about 2 ms. Raises HostError without `cryptography`."""
        return _issue_credentials(key, os.urandom(_PRIVATE_KEY_BYTES))

    @staticmethod
    def for_pinned_server(key: JobKey) -> TlsCredentials:
        """Has the same public key each time, whose hash ``hash_server_key`` returns."""
        return _issue_credentials(key, key.derive_subkey("server"))

    @staticmethod
    def for_pinning_client(key: JobKey, server_key_hash: bytes) -> TlsCredentials:
        """Proves that it has ``key`` to a server that others with ``key`` cannot impersonate."""
        credentials = TlsCredentials.issue(key)
        credentials.client_context.check_hostname = False
        credentials.client_context.verify_mode = ssl.CERT_NONE  # TLS still proves that the server has its private key
        return replace(credentials, pinned_key_hash=server_key_hash)

    def accepts_server(self, sock: ssl.SSLSocket) -> bool:
        """Call it after the TLS handshake, before anything is sent."""
        if not self.pinned_key_hash:
            return True
        from cryptography import x509
        from cryptography.exceptions import UnsupportedAlgorithm

        with suppress(ValueError, x509.InvalidVersion, UnsupportedAlgorithm):
            certificate = x509.load_der_x509_certificate(sock.getpeercert(binary_form=True) or b"")
            return _hash_public_key(certificate.public_key()) == self.pinned_key_hash
        return False


def hash_server_key(key: JobKey) -> bytes:
    return _hash_public_key(_load_private_key(key.derive_subkey("server")).public_key())


def derive_authority_certificate(key: JobKey) -> bytes:
    """Returns, in DER, what a server needs to verify the clients that have ``key``."""
    authority = _derive_ca_certificate(_load_private_key(key.derive_subkey("authority")), key)
    from cryptography.hazmat.primitives.serialization import Encoding

    return authority.public_bytes(Encoding.DER)


def read_peer_fingerprint(sock: ssl.SSLSocket) -> str:
    """Returns the fingerprint of a verified peer's key. No authority can certify another one, or take its name."""
    issuer: Any = (sock.getpeercert() or {})["issuer"]
    return str(issuer[0][0][1]).removeprefix(_AUTHORITY_PREFIX)


def _issue_credentials(key: JobKey, leaf_secret: bytes) -> TlsCredentials:
    leaf_key = _load_private_key(leaf_secret)
    from cryptography.hazmat.primitives import serialization

    authority_key = _load_private_key(key.derive_subkey("authority"))
    authority = _derive_ca_certificate(authority_key, key)
    leaf = _issue_leaf_certificate(leaf_key, authority_key, authority)
    pem = leaf.public_bytes(serialization.Encoding.PEM) + leaf_key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    trusted = authority.public_bytes(serialization.Encoding.DER)
    return TlsCredentials(
        server_context=_make_ssl_context(ssl.PROTOCOL_TLS_SERVER, trusted, pem),
        client_context=_make_ssl_context(ssl.PROTOCOL_TLS_CLIENT, trusted, pem),
    )


def _load_private_key(secret: bytes) -> Ed25519PrivateKey:
    try:
        from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
    except ImportError as error:
        raise HostError(
            f"connections between machines need the package cryptography, which cannot be imported: {error}",
            fix="pip install cryptography",
        ) from None
    return Ed25519PrivateKey.from_private_bytes(secret)


def _hash_public_key(key: CertificatePublicKeyTypes) -> bytes:
    from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

    return sha256(key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)).digest()


def _make_ssl_context(protocol: int, trusted: bytes, pem: bytes) -> ssl.SSLContext:
    context = ssl.SSLContext(protocol)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.maximum_version = context.minimum_version
    context.verify_mode = ssl.CERT_REQUIRED
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    context.check_hostname = protocol == ssl.PROTOCOL_TLS_CLIENT
    if protocol == ssl.PROTOCOL_TLS_SERVER:
        # Send no session tickets: paceline resumes no TLS session, and a client that only writes would not read them.
        context.num_tickets = 0
    context.load_verify_locations(cadata=trusted)
    with private_temporary_file(pem) as path:  # ``ssl`` reads a private key only from a file
        context.load_cert_chain(path)
    return context


def _x509_name(common_name: str) -> Name:
    from cryptography import x509
    from cryptography.x509.oid import NameOID

    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name)])


def _derive_ca_certificate(key: Ed25519PrivateKey, job_key: JobKey) -> Certificate:
    """Derives the certificate authority. It is the same in every process, as Ed25519 signatures are deterministic."""
    name = _x509_name(_AUTHORITY_PREFIX + job_key.fingerprint)
    serial = int.from_bytes(job_key.derive_subkey("serial")[:8], "big") | 1
    return _certificate_builder(name, name, key, serial, is_authority=True).sign(key, None)


def _issue_leaf_certificate(
    key: Ed25519PrivateKey, authority_key: Ed25519PrivateKey, authority: Certificate
) -> Certificate:
    from cryptography import x509
    from cryptography.x509.oid import ExtendedKeyUsageOID

    usages = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
    issuer_key = x509.AuthorityKeyIdentifier.from_issuer_public_key(authority_key.public_key())
    return (
        _certificate_builder(
            _x509_name(SERVER_NAME), authority.subject, key, x509.random_serial_number(), is_authority=False
        )
        .add_extension(x509.ExtendedKeyUsage(usages), critical=False)
        .add_extension(x509.SubjectAlternativeName([x509.DNSName(SERVER_NAME)]), critical=False)
        .add_extension(issuer_key, critical=False)
        .sign(authority_key, None)
    )


def _certificate_builder(
    subject: Name, issuer: Name, key: Ed25519PrivateKey, serial: int, *, is_authority: bool
) -> CertificateBuilder:
    from cryptography import x509

    usage = x509.KeyUsage(
        digital_signature=not is_authority,
        key_cert_sign=is_authority,
        crl_sign=is_authority,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key.public_key())
        .serial_number(serial)
        .not_valid_before(_VALID_FROM)
        .not_valid_after(_VALID_UNTIL)
        .add_extension(x509.BasicConstraints(ca=is_authority, path_length=0 if is_authority else None), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )


def describe_connection_error(error: BaseException) -> str:
    """Returns why a connection has failed, as text for users."""
    if not isinstance(error, ssl.SSLError):
        text = error.strerror.lower() if isinstance(error, OSError) and error.strerror else str(error)
        return text or type(error).__name__
    reason = error.reason or ""
    if is_job_key_error(error):
        return _JOB_KEY_ERROR_TEXTS.get(reason, "the peer has another job key")
    if isinstance(error, ssl.SSLEOFError | ssl.SSLZeroReturnError):
        return "the peer closed the connection"
    return _SSL_ERROR_TEXTS.get(reason) or f"the TLS handshake failed: {reason.replace('_', ' ').lower() or error}"


def is_job_key_error(error: BaseException) -> bool:
    """True if a TLS handshake has failed because the two sides do not have the same job key."""
    return isinstance(error, ssl.SSLCertVerificationError) or (
        isinstance(error, ssl.SSLError) and error.reason in _JOB_KEY_ERROR_TEXTS
    )


_JOB_KEY_ERROR_TEXTS = {
    "CERTIFICATE_VERIFY_FAILED": "the peer has another job key",
    "PEER_DID_NOT_RETURN_A_CERTIFICATE": "the peer has no job key",
    "TLSV13_ALERT_CERTIFICATE_REQUIRED": "the peer requires a job key, and this process has none",
    "TLSV1_ALERT_UNKNOWN_CA": "the peer refused this process: it has another job key",
    "TLSV1_ALERT_DECRYPT_ERROR": "the peer refused this process: it has another job key",
    "SSLV3_ALERT_BAD_CERTIFICATE": "the peer refused this process: it has another job key",
    "SSLV3_ALERT_CERTIFICATE_UNKNOWN": "the peer refused this process: it has another job key",
}
_SSL_ERROR_TEXTS = {
    "HTTP_REQUEST": "the peer speaks HTTP: this port is not for browsers",
    "HTTPS_PROXY_REQUEST": "the peer speaks HTTP: this port is not for browsers",
    "WRONG_VERSION_NUMBER": "the peer does not use TLS: it runs with --insecure, or is not paceline",
    "UNSUPPORTED_PROTOCOL": "the peer uses a TLS version before 1.3",
    "TLSV1_ALERT_PROTOCOL_VERSION": "the peer uses a TLS version before 1.3",
}

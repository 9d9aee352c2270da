"""Checking a certificate before it is used: a bad one locks its owner out, even from renewal."""

from __future__ import annotations

import time
from contextlib import suppress
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import InvalidSignature

from sheepfs.core.errors import UsageError
from sheepfs.identity.files import AUTHORITY, KEY, read_pem
from sheepfs.identity.private_key import PublicKey, load_private
from sheepfs.runtime.units import format_duration


class CertificateError(UsageError):
    """Peers would refuse a certificate."""


def verify(pem: bytes, key: PublicKey, authorities: bytes, start: float, end: float) -> None:
    """Raise CertificateError unless a certificate is for a key, trusted, and valid throughout.

    Args:
        start, end: in seconds since 1970.
    """
    try:
        certificate = x509.load_pem_x509_certificate(pem)
        trusted = x509.load_pem_x509_certificates(authorities)
    except ValueError as error:
        raise CertificateError(f"not a certificate: {error}") from error
    if certificate.public_key() != key:
        raise CertificateError("the certificate is for another key")
    issuer = next((each for each in trusted if _has_signed(each, certificate)), None)
    if issuer is None:
        raise CertificateError("the certificate is not signed by a trusted authority")
    _check_dates("the certificate", certificate, start, end)
    _check_dates("the certificate's authority", issuer, time.time(), time.time())


def verify_for(directory: Path, pem: bytes, authorities: bytes = b"") -> None:
    """Like `verify`, now, with a directory's key and by default its authorities (UsageError)."""
    try:
        key = load_private(read_pem(directory / KEY)).public_key()
        authorities = authorities or read_pem(directory / AUTHORITY)
    except (OSError, ValueError) as error:
        raise UsageError(f"{directory} holds no identity: {error}") from error
    verify(pem, key, authorities, time.time(), time.time())


def _has_signed(authority: x509.Certificate, certificate: x509.Certificate) -> bool:
    with suppress(ValueError, TypeError, InvalidSignature):
        certificate.verify_directly_issued_by(authority)
        return True
    return False


def _check_dates(what: str, certificate: x509.Certificate, start: float, end: float) -> None:
    if (early_s := certificate.not_valid_before_utc.timestamp() - start) > 0:
        raise CertificateError(f"{what} begins {format_duration(early_s)} too late: check clocks")
    if (short_s := end - certificate.not_valid_after_utc.timestamp()) > 0:
        raise CertificateError(f"{what} ends {format_duration(short_s)} too early: check clocks")

"""Decrypting age files for one X25519 recipient.

pyrage, which writes them, takes three times as long as OpenSSL and holds the GIL meanwhile.

Always holds: nothing is returned unless the header, every chunk and the end are authentic.
Source: https://age-encryption.org/v1; the tests compare it with pyrage.
"""

from __future__ import annotations

import hmac
import re
from base64 import b64decode, b64encode

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

_BASE64 = rb"([A-Za-z0-9+/]{43})"
_HEADER = re.compile(rb"(age-encryption\.org/v1\n[\n -~]{1,4096}?\n---) %b\n" % _BASE64)
_STANZA = re.compile(rb"\n-> X25519 %b\n%b\n" % (_BASE64, _BASE64))
_BECH32 = "QPZRY9X8GF2TVDW0S3JN54KHCE6MUA7L"
_CHUNK_BYTES = 64 << 10
_TAG_BYTES = _NONCE_BYTES = 16


def private_key(identity: str) -> X25519PrivateKey:
    """Return the key in `AGE-SECRET-KEY-1…`, whose checksum the caller has checked."""
    bits = "".join(f"{_BECH32.index(letter):05b}" for letter in identity.rpartition("1")[2])
    return X25519PrivateKey.from_private_bytes(int(bits[:256], 2).to_bytes(32))


def decrypt(key: X25519PrivateKey, sealed: bytes) -> bytearray:
    """Return a file's contents. Raises ValueError if it is altered, cut off or for another key."""
    header = _HEADER.match(sealed)
    if not header or not (stanza := _STANZA.search(header[1])):
        raise ValueError("no age header")
    share, wrapped = (b64decode(text + b"=") for text in stanza.groups())
    secret = key.exchange(X25519PublicKey.from_public_bytes(share))
    salt = share + key.public_key().public_bytes_raw()
    wrapping = ChaCha20Poly1305(_derive(secret, salt, b"age-encryption.org/v1/X25519"))
    try:
        file_key = wrapping.decrypt(bytes(12), wrapped, None)
        mac = hmac.digest(_derive(file_key, b"", b"header"), header[1], "sha256")
        if not hmac.compare_digest(b64encode(mac), header[2] + b"="):
            raise ValueError("the header is altered")
        return _payload(file_key, memoryview(sealed)[header.end() :])
    except InvalidTag as error:
        raise ValueError("not authentic") from error


def _payload(file_key: bytes, payload: memoryview) -> bytearray:
    cipher = ChaCha20Poly1305(_derive(file_key, bytes(payload[:_NONCE_BYTES]), b"payload"))
    step = _CHUNK_BYTES + _TAG_BYTES
    chunks = [payload[at : at + step] for at in range(_NONCE_BYTES, len(payload), step)]
    # Only an empty file ends with an empty chunk.
    if not chunks or len(chunks[-1]) < _TAG_BYTES + (len(chunks) > 1):
        raise ValueError("cut off")
    plain = bytearray(sum(len(chunk) - _TAG_BYTES for chunk in chunks))
    rest = memoryview(plain)
    for number, chunk in enumerate(chunks):
        is_last = number == len(chunks) - 1
        cipher.decrypt_into(
            number.to_bytes(11) + bytes([is_last]), chunk, None, rest[:_CHUNK_BYTES]
        )
        rest = rest[_CHUNK_BYTES:]
    return plain


def _derive(secret: bytes, salt: bytes, purpose: bytes) -> bytes:
    return HKDF(SHA256(), 32, salt, purpose).derive(secret)

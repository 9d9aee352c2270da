"""The payloads of PULL_MANY."""

import pytest

from sheepfs.core.errors import ProtocolError
from storaged.replica.batch_format import (
    MOST_OBJECTS,
    decode_reply,
    decode_request,
    encode_reply,
    encode_request,
)
from storaged.store.rows import NO_BASE, Base, Changes, PeerCopy

BASE, HEIR = 0x21_2000_0000, 0x41_2000_0000
SUMS, DATA = b"s" * 8192, b"d" * 4096
COPIES = [PeerCopy(HEIR, b""), PeerCopy(HEIR + 1, SUMS, (9,))]
CHANGES = Changes(5, 6, Base(BASE, 3, 4), 0b10, 0b01, DATA)
REQUEST = b"".join(
    (bytes.fromhex("0000002041000000 00 00  0100002041000000 01 01"), SUMS, b"\x09" + bytes(7))
)
REPLY = b"".join(
    (
        bytes.fromhex("0000002041000000 0500000000000000 06000000"),
        bytes.fromhex("0000002021000000 0300000000000000 0400000000000000"),
        b"\2" + bytes(127) + b"\1" + bytes(127),
        b"\1\0" + DATA,
        bytes(302),
    )
)


def test_payloads_keep_their_bytes():
    assert encode_request(COPIES) == REQUEST
    assert decode_request(REQUEST) == COPIES
    assert encode_reply(COPIES, [CHANGES, None]) == REPLY
    assert decode_reply(COPIES, REPLY) == [CHANGES, None]


def test_malformed_requests_are_refused():
    too_many = encode_request([PeerCopy(n, b"") for n in range(MOST_OBJECTS + 1)])
    for payload in b"", REQUEST[:5], REQUEST[:99], REQUEST[:-1], REQUEST * 2, too_many:
        with pytest.raises(ProtocolError):
            decode_request(payload)


def test_malformed_replies_are_refused():
    wrong_answers = [
        [CHANGES._replace(discarded=0b10)],
        [CHANGES._replace(data=b"")],
        [CHANGES._replace(data=DATA * 2)],
        [CHANGES._replace(written=0b110), None],
        [CHANGES._replace(base=Base(HEIR, 1, 1))],
        [CHANGES._replace(base=Base(BASE + 1, 1, 1))],
        [None, CHANGES._replace(base=Base(BASE + 1, 1, 1))],
    ]
    payloads = [b"", REPLY[:400], REPLY[:-1], REPLY + bytes(302)]
    payloads.append(encode_reply(COPIES[1:], [CHANGES._replace(base=NO_BASE)]))
    for payload in payloads + [encode_reply(COPIES, each) for each in wrong_answers]:
        with pytest.raises(ProtocolError):
            decode_reply(COPIES, payload)

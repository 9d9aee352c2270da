"""What pyrage encrypts is decrypted, and nothing else."""

import os

import pyrage
import pytest
from pyrage.x25519 import Identity

from sheepfs.api.backups.age_files import decrypt, private_key

CHUNK, SEALED_CHUNK = 65536, 65552
REFUSALS = "header|authentic|cut off"


def encrypted(data):
    identity = Identity.generate()
    return private_key(str(identity)), pyrage.encrypt(data, [identity.to_public()])


@pytest.mark.parametrize("size", [0, 1, CHUNK - 1, CHUNK, CHUNK + 1, 3 * CHUNK])
def test_files_of_any_size_key_and_random_header_are_decrypted(size):
    data = os.urandom(size)
    for _ in range(20):
        assert decrypt(*encrypted(data)) == data


def test_every_flipped_bit_every_cut_and_another_key_are_refused():
    key, good = encrypted(b"data")
    flips = [(int.from_bytes(good) ^ 1 << bit).to_bytes(len(good)) for bit in range(8 * len(good))]
    for bad in (*flips, *(good[:n] for n in range(len(good))), good + b"\0", encrypted(b"")[1]):
        with pytest.raises(ValueError, match=REFUSALS):
            decrypt(key, bad)


def test_chunks_cannot_be_dropped_repeated_or_swapped():
    key, good = encrypted(os.urandom(3 * CHUNK))
    head = good[: -3 * SEALED_CHUNK]
    a, b, c = (good[at : at + SEALED_CHUNK] for at in range(len(head), len(good), SEALED_CHUNK))
    for chunks in (a + b, a + c, b + a + c, a + b + c + c, a + b + c[:16]):
        with pytest.raises(ValueError, match=REFUSALS):
            decrypt(key, head + chunks)

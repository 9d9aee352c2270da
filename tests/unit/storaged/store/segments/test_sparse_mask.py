"""`SparseMask` against a plain set."""

import random

import pytest

from sheepfs.core.runs import set_bits
from storaged.store.segments.masks import SparseMask


@pytest.mark.parametrize("span", [64, 4096])
def test_it_holds_what_a_set_would(span):
    rng, mask, model = random.Random(span), SparseMask(span), set()
    for _ in range(40):
        start, end = sorted(rng.sample(range(span + 1), 2))
        run = [(3 * span + start, 3 * span + end)]
        if rng.random() < 0.5:
            mask.add(run)
            model.update(range(start, end))
        else:
            mask.discard(run)
            model.difference_update(range(start, end))
        assert set(set_bits(mask.mask())) == model
    mask.discard([(0, span)])
    assert not mask

"""The rule after an outage holds in every state of its model, and no part of it is spare."""

import pytest

from e2e.soak import gate_cases, in_soak, slow
from unit.storaged.recovery.outage_model import Model, Rule, Violation, version

UNDONE, BAD = "a flushed write is undone", "a member serves a bad copy"
UNTOLD, CHANGED = "its holder is not told", "bytes change"
BROKEN = {
    "claims: a member that leaves has none": ("claims_of", lambda _: frozenset(), 2, "needlessly"),
    "claims: a write ends none": ("before_write", lambda s: s, 2, UNTOLD),
    "claims: a flush ends none": ("before_flush", lambda s: s, 2, UNDONE),
    "claims: a resync ends none": ("before_resync", lambda s: s, 2, CHANGED),
    "a crash passes for a stop": ("has_lost_nothing", lambda s: s.ended & s.up, 1, UNTOLD),
    "any former member has every write": ("has_every_write", lambda s: s.earlier & s.up, 2, UNTOLD),
    "1: no position is recorded": ("is_behind", lambda gap, short: gap, 1, UNDONE),
    "1: a gap is ignored": ("is_behind", lambda gap, short: short, 1, BAD),
    "2: any member is a source": ("sources", lambda state: state.last & state.up, 2, BAD),
    "2: only versions are compared": ("is_equal", lambda a, b, _: version(a) == version(b), 2, BAD),
    "3: there is no peer wait": ("resumes", lambda s, _: Rule().resumes(s, True), 2, UNDONE),
    "3: all must be back": ("resumes", lambda s, _: Rule().resumes(s, False), 3, "needlessly"),
    "3: the first copy wins": ("winner", lambda own, _: own, 2, UNDONE),
    "3: a read is not final": ("before_read", lambda s: s, 2, CHANGED),
    "4: one of three resumes": ("resumes", lambda _, has_waited: has_waited, 3, UNDONE),
    "5: nothing is quarantined": ("quarantines", lambda *_: False, 2, "destroyed"),
    "5: that is not recorded": ("records_at_rejoin", lambda *_: False, 2, CHANGED),
}
"""The method of `Rule` that is replaced, its replacement, the nodes, and what goes wrong then."""


@slow
@pytest.mark.parametrize(("nodes", "writes", "faults"), [(1, 2, 1), (2, 1, 1), (3, 1, 0)])
def test_the_rule_holds(nodes, writes, faults):
    Model(Rule(), nodes, writes, faults).search()


@in_soak
@pytest.mark.parametrize(("nodes", "writes", "faults"), [(2, 3, 2), (3, 2, 0), (3, 1, 1)])
def test_the_rule_holds_within_larger_bounds(nodes, writes, faults):
    Model(Rule(), nodes, writes, faults).search()


@slow
@gate_cases(*(name for name in BROKEN if not name.startswith("4")))
@pytest.mark.parametrize("name", BROKEN)
def test_a_broken_rule_has_a_counterexample(name):
    method, replacement, nodes, symptom = BROKEN[name]
    rule = Rule()
    setattr(rule, method, replacement)
    with pytest.raises(Violation, match=symptom):
        Model(rule, nodes, writes=1, faults=1).search()

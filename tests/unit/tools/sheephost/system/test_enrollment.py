"""The certificates that `cluster init` makes, wherever it is interrupted."""

import pytest

from sheepfs.core.errors import UsageError
from sheepfs.identity.authority import Authority
from sheepfs.identity.credentials import describe
from sheepfs.identity.files import AUTHORITY, AUTHORITY_KEY, CERTIFICATE, KEY
from sheephost.system import enrollment, host_plan


@pytest.fixture(autouse=True)
def begun(machine):
    enrollment.make_authority(machine, "default", "10.0.0.1")


def test_who_began_a_cluster_joins_no_other_one(machine):
    with pytest.raises(UsageError, match="`sheepctl leave` undoes that"):
        enrollment.refuse_second_cluster(machine, Authority.create("default").certificate)
    enrollment.refuse_second_cluster(machine)  # `sheepctl cluster init` goes on.


@pytest.mark.parametrize("written", range(5))
def test_init_goes_on_after_any_file_of_its_certificates(machine, written):
    files = [machine.new_authority / file for file in (AUTHORITY_KEY, AUTHORITY)]
    files += [machine.identity_dir / file for file in (KEY, CERTIFICATE, AUTHORITY)]
    for file in files[written:]:
        file.unlink()
    assert not host_plan.has_identity(machine)
    enrollment.make_authority(machine, "default", "10.0.0.1")
    assert describe(machine.identity_dir).authority == Authority.load(machine.new_authority).id


async def test_init_finishes_removing_the_authority_that_etcd_has(machine, fake_etcd):
    (machine.new_authority / AUTHORITY_KEY).unlink()
    await enrollment.keep_authority(machine, fake_etcd, "default")
    enrollment.end_init(machine)
    assert not enrollment.is_init_begun(machine)

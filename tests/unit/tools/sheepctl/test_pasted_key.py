"""A saved cluster key is read after mail programs and word processors have had it."""

import pytest

from sheepctl.commands.cluster_key import read_cluster_key
from sheepfs.core.errors import UsageError
from sheepfs.identity.cluster_key import ClusterKey

KEY = ClusterKey(bytes(range(32)))
START, END = KEY.text[:50], KEY.text[50:]


def read(tmp_path, text, encoding="utf-8"):
    (tmp_path / "key").write_bytes(text.encode(encoding))
    return read_cluster_key(str(tmp_path / "key"))


@pytest.mark.parametrize(
    "text",
    [
        f"{START}\N{NO-BREAK SPACE}{END}",
        f"{START}\N{ZERO WIDTH SPACE}{END}",
        f"{START}\N{SOFT HYPHEN}\n{END}",
        f"Ann wrote:\r\n> > {START}\r\n> > {END}\r\n",
        KEY.text.replace("-", "\N{NON-BREAKING HYPHEN}"),
        KEY.text.replace("-", "\N{MINUS SIGN}"),
    ],
)
def test_what_pasting_adds_is_passed_over(text, tmp_path):
    assert read(tmp_path, text) == KEY


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "cp1252"])
def test_a_file_from_windows_is_read(encoding, tmp_path):
    text = f"{START}\N{NO-BREAK SPACE}{END}".replace("-", "\N{EN DASH}")
    assert read(tmp_path, text, encoding) == KEY


@pytest.mark.parametrize(
    ("char", "shown"), [("O", "'O'"), ("\N{CYRILLIC CAPITAL LETTER A}", r"'\u0410'")]
)
def test_another_character_is_named_and_the_key_is_not_shown(char, shown, tmp_path):
    with pytest.raises(UsageError) as refused:
        read(tmp_path, START + char + END[1:])
    assert str(refused.value).endswith(f"breaks off after 50 characters, at {shown}")
    assert START[-8:] not in str(refused.value)


def test_two_keys_are_still_refused(tmp_path):
    with pytest.raises(UsageError, match=r"expected one whole cluster key.*prints it$"):
        read(tmp_path, f"> {KEY.text}\n> {ClusterKey(bytes(32)).text}")

"""The join token. sheepctl/test_wrong_files.py has tokens that came by mail."""

from pathlib import Path

import pytest

from sheepfs.core.errors import UsageError
from sheephost.system.token import Token

TOKEN = Token("prod", "https://10.0.0.1:2379", {"identity.key": "secret\n" * 30})


def test_a_token_is_one_word_that_has_it_all(tmp_path: Path) -> None:
    word = TOKEN.encode()
    assert word.isascii()
    assert not set(word) & set(" '\"$\\`\n")
    found = Token.decode(f" {word}\n")
    assert found == TOKEN
    found.unpack(tmp_path)
    assert (tmp_path / "identity.key").read_text() == "secret\n" * 30
    assert (tmp_path / "identity.key").stat().st_mode & 0o77 == 0


@pytest.mark.parametrize(
    "text",
    [
        "",
        "sheepfs-",
        "host1:2379",
        TOKEN.encode()[:-9],
        TOKEN.encode()[:40],
        Token("prod", "", {"a": "0" * (1 << 20)}).encode(),
        Token("prod", "", {"../../etc/passwd": "root"}).encode(),
    ],
)
def test_what_is_no_token_is_refused(text: str) -> None:
    with pytest.raises(UsageError, match="this"):
        Token.decode(text)

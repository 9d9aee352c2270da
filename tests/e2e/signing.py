"""`tools/package --sign`, with a key that lasts for one test."""

import os
import subprocess
import tempfile
from contextlib import contextmanager

from e2e.debian_hosts import REPOSITORY
from e2e.three_hosts import commands_in

MAKE_KEY, _, ADD_SOURCE, _ = commands_in("guide/install.md", "Make an apt repository")


@contextmanager
def signer():
    """Give a function that makes a repository of a directory's packages."""
    # Not in a test's directory: the path of the agent's socket must be short.
    with tempfile.TemporaryDirectory() as home:
        env = {**os.environ, "GNUPGHOME": home}

        def sign(directory, key="sheepfs packages"):
            line = [REPOSITORY / "tools/package", "--no-build", "--sign", key, directory]
            return subprocess.run(line, env=env, capture_output=True, text=True)

        try:
            make_key = MAKE_KEY.replace("gpg", "gpg --quiet --batch --passphrase ''")
            subprocess.run(["sh", "-c", make_key], env=env, check=True)
            yield sign
        finally:
            subprocess.run(["gpgconf", "--kill", "gpg-agent"], env=env, check=True)

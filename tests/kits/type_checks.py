"""Runs mypy on examples, to test what the type checkers of users see. ``make lint`` checks only the source."""

import os
import subprocess
import sys

from tests import ROOT


def assert_types_are_right(*paths: str) -> None:
    """Fail if mypy finds an error in these files, or a ``type: ignore`` on a line that has none."""
    # Without a cache, because tests run in parallel, and these options would invalidate that of ``make lint``.
    options = ["--follow-imports=silent", "--warn-unused-ignores", f"--cache-dir={os.devnull}"]
    done = subprocess.run(
        [sys.executable, "-m", "mypy", *options, *paths], cwd=ROOT, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr

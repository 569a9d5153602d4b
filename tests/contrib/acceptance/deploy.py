"""The steps of ``tests.acceptance.deploy`` for Kubernetes, with a class and its migration.

``python -m tests.contrib.acceptance.deploy`` needs the same as that program.
"""

from __future__ import annotations

import tempfile
from pathlib import Path

from tests.acceptance._machines import Image, expect, private_network
from tests.acceptance.deploy import DEPLOY, Site, edit, kubernetes, run

MIGRATION = """
def add_a_thousand(data):
    data["count"] += 1000


@dataclass
class Counter(replicated.Replicated):
    migrations = {"thousand": add_a_thousand}
"""
"""The start of the class in the second release of the web server."""


class CounterSite(Site):
    """The counter of ``examples/contrib/embedded/fastapi_counter.py`` in all pods."""

    path = "/"
    migrated_application = "fastapi_counter:Counter"

    def deploy_a_migration(self) -> None:
        """The migration runs once."""
        program = self.image.root / "srv" / "site" / "fastapi_counter.py"
        text = edit(program.read_text("utf-8"), "\n@dataclass\nclass Counter(replicated.Replicated):\n", MIGRATION)
        for path in (program, Path(program.name)):  # the second is for zconsensus restore
            path.write_text(text, encoding="utf-8")
        self.most += 1000
        migrated = self.least + 1000
        self.roll_out()
        expect(self.least > migrated, True)


def main() -> None:
    """Make the image, then deploy a cluster."""
    with tempfile.TemporaryDirectory() as directory:
        image = Image(Path(directory, "root"), DEPLOY / "Containerfile")
        site = image.extended(DEPLOY / "contrib" / "Containerfile.fastapi")
        private_network()
        run(directory, kubernetes, CounterSite(site))


if __name__ == "__main__":
    main()

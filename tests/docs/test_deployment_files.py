"""The deployment files in docs/deploy are valid for their tools, and the documentation quotes or links each."""

from __future__ import annotations

import re
import subprocess
import sys
import textwrap
from pathlib import Path
from typing import Any

import kubernetes_validate  # type: ignore[import-untyped]
import pytest
import yaml
from twisted.trial.unittest import SynchronousTestCase

from tests import DOCS
from zlayer_consensus.cli._files import write_new_file
from zlayer_consensus.daemon._config._effective import effective_config
from zlayer_consensus.daemon._config._parser import load_config
from zlayer_consensus.tls import CertificateAuthority

DEPLOY = DOCS / "deploy"


class DeployTests(SynchronousTestCase):
    def test_documentation_quotes_or_links_each_deployment_file(self) -> None:
        pages = "".join(page.read_text(encoding="utf-8") for page in DOCS.rglob("*.rst"))
        linked = set(re.findall(r"<\.\./deploy/(\S+)>`", pages))
        quoted = {path.name for path in DEPLOY.iterdir() if textwrap.indent(path.read_text("utf-8"), "   ") in pages}
        self.assertEqual(linked | quoted, {path.name for path in DEPLOY.iterdir()})

    @pytest.mark.slow
    def test_compose_file_matches_the_compose_schema(self) -> None:
        command = [sys.executable, "-m", "check_jsonschema", "--builtin-schema", "vendor.compose-spec"]
        found = subprocess.run([*command, DEPLOY / "compose.yaml"], capture_output=True, text=True, check=False)
        self.assertEqual(found.returncode, 0, found.stdout)

    def test_kubernetes_objects_and_their_node_configuration_are_valid(self) -> None:
        with (DEPLOY / "kubernetes.yaml").open(encoding="utf-8") as file:
            objects: dict[str, Any] = {each["kind"]: each for each in yaml.safe_load_all(file)}
        for each in objects.values():
            kubernetes_validate.validate(each, kubernetes_validate.latest_version(), strict=True)

        [container] = objects["StatefulSet"]["spec"]["template"]["spec"]["containers"]
        self.assertEqual(container["lifecycle"], {"preStop": {"sleep": {"seconds": 5}}})
        self.assertIn("memory", container["resources"]["requests"])

        root, pod = Path(self.mktemp()).resolve(), "zconsensus-1"
        CertificateAuthority(str(root)).issue({pod: [f"{pod}.members"]})
        text = objects["ConfigMap"]["data"]["node.toml"].replace('"/tls/', f'"{root}/{pod}/')
        for client in ("operator", "prometheus"):
            write_new_file(str(root / client), client.encode() * 8)
        (root / "node.toml").write_text(text.replace('"/tokens/', f'"{root}/'), encoding="utf-8")
        variables = {each["name"]: pod for each in container["env"]}
        config = effective_config(load_config(str(root / "node.toml"), variables)).config
        self.assertEqual((config.node_id, config.name, config.warnings), (2, pod, ()))
        self.assertGreater(objects["StatefulSet"]["spec"]["minReadySeconds"], config.consensus.probation)
        self.assertEqual(set(config.certificates), {"peer", "client"})

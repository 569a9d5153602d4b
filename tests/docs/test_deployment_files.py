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
BASE = DEPLOY / "kubernetes"


class DeployTests(SynchronousTestCase):
    def test_documentation_quotes_or_links_each_deployment_file(self) -> None:
        pages = "".join(page.read_text(encoding="utf-8") for page in DOCS.rglob("*.rst"))
        linked = set(re.findall(r"<\.\./deploy/(\S+)>`", pages))
        files = {path.relative_to(DEPLOY).as_posix(): path for path in DEPLOY.rglob("*") if path.is_file()}
        quoted = {name for name, path in files.items() if textwrap.indent(path.read_text("utf-8"), "   ") in pages}
        self.assertEqual(linked | quoted, set(files))

    @pytest.mark.slow
    def test_compose_file_matches_the_compose_schema(self) -> None:
        command = [sys.executable, "-m", "check_jsonschema", "--builtin-schema", "vendor.compose-spec"]
        found = subprocess.run([*command, DEPLOY / "compose.yaml"], capture_output=True, text=True, check=False)
        self.assertEqual(found.returncode, 0, found.stdout)

    def test_kustomization_sets_the_image_and_generates_the_config_map_that_the_pods_use(self) -> None:
        """Kustomize silently ignores an image or a ConfigMap whose name does not match."""
        kustomization = yaml.safe_load((BASE / "kustomization.yaml").read_text(encoding="utf-8"))
        [resources] = kustomization["resources"]
        objects = {each["kind"]: each for each in yaml.safe_load_all((BASE / resources).read_text(encoding="utf-8"))}
        pod = objects["StatefulSet"]["spec"]["template"]["spec"]

        [image] = kustomization["images"]
        self.assertEqual({each["image"] for each in pod["initContainers"] + pod["containers"]}, {image["name"]})

        [mounted] = [volume["configMap"]["name"] for volume in pod["volumes"] if "configMap" in volume]
        self.assertEqual(kustomization["configMapGenerator"], [{"name": mounted, "files": ["node.toml"]}])
        self.assertNotIn("generatorOptions", kustomization)  # it could switch off the hash that rolls the pods

    @pytest.mark.slow
    def test_kubernetes_objects_and_their_node_configuration_are_valid(self) -> None:
        with (BASE / "resources.yaml").open(encoding="utf-8") as file:
            objects: dict[str, Any] = {each["kind"]: each for each in yaml.safe_load_all(file)}
        for each in objects.values():
            kubernetes_validate.validate(each, kubernetes_validate.latest_version(), strict=True)

        [container] = objects["StatefulSet"]["spec"]["template"]["spec"]["containers"]
        self.assertEqual(container["lifecycle"], {"preStop": {"sleep": {"seconds": 5}}})
        self.assertIn("memory", container["resources"]["requests"])

        root, pod = Path(self.mktemp()).resolve(), "zconsensus-1"
        CertificateAuthority(str(root)).issue({pod: [f"{pod}.members"]})
        text = (BASE / "node.toml").read_text(encoding="utf-8").replace('"/tls/', f'"{root}/{pod}/')
        for client in ("operator", "prometheus"):
            write_new_file(str(root / client), client.encode() * 8)
        (root / "node.toml").write_text(text.replace('"/tokens/', f'"{root}/'), encoding="utf-8")
        variables = {each["name"]: pod for each in container["env"]}
        config = effective_config(load_config(str(root / "node.toml"), variables)).config
        self.assertEqual((config.node_id, config.name, config.warnings), (2, pod, ()))
        self.assertEqual(config.application, "stock:application")
        min_ready_seconds = objects["StatefulSet"]["spec"]["minReadySeconds"]
        self.assertGreater(min_ready_seconds, config.consensus.probation)
        self.assertGreater(min_ready_seconds, 2 * config.consensus.digest_interval)
        self.assertEqual(set(config.certificates), {"peer", "client"})

"""The deployment files in docs/deploy are valid for their tools, and the documentation quotes or links each."""

from __future__ import annotations

import re
import subprocess
import sys
import textwrap
from pathlib import Path
from typing import Any

import kubernetes_validate  # type: ignore[import-untyped]
import msgspec
import pytest
import yaml
from twisted.trial.unittest import SynchronousTestCase

from tests import DOCS
from zlayer_consensus.cli._files import write_new_file
from zlayer_consensus.daemon._config._effective import effective_config
from zlayer_consensus.daemon._config._parser import load_config
from zlayer_consensus.status import ReleaseStatus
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


KUBECTL = """
kubectl() {
    case "$*" in
        apply*) echo apply; code=$after ;;
        *undo*) echo undo ;;
        rollout*) waits=$((waits + 1)); [ $waits -gt $timeouts ] ;;
        "get statefulset"*) echo $updated | cut -d , -f $waits ;;
        get*) printf 'pod/zconsensus-%s\\n' 0 1 2 ;;
        wait*zconsensus-$down*) return 1 ;;
        wait*) ;;
        *--json) echo "$release"; return $code ;;
        *) return $code ;;
    esac
}
code=$1 after=$2 timeouts=$3 release=$4 down=$5 updated=$6 waits=0
. "$0"
"""


@pytest.mark.parametrize(
    ("before", "after", "is_stuck", "release", "expected"),
    [
        pytest.param(0, 0, False, {}, (0, "apply"), id="good"),
        pytest.param(9, 0, False, {}, (0, "apply"), id="fix"),
        pytest.param(14, 0, False, {}, (14,), id="member down"),
        pytest.param(0, 14, True, {"failure": "bug"}, (1, "apply"), id="failed, and another member down"),
        pytest.param(0, 0, True, {}, (1, "apply"), id="slow"),
        pytest.param(0, 9, True, {"failure": "bug"}, (1, "apply", "undo"), id="failed"),
        pytest.param(0, 9, False, {"failure": "bug"}, (1, "apply", "undo"), id="failed but ready"),
        pytest.param(9, 9, True, {"failure": "bug"}, (1, "apply"), id="failed fix"),
        pytest.param(0, 9, False, {"failure": "bug", "migrated": ("rename",)}, (1, "apply"), id="migrated"),
        pytest.param(0, 9, True, {"failure": "bug", "lacks": ("rename",)}, (1, "apply"), id="another has migrated"),
    ],
)
def test_rollout_goes_back_only_from_a_failed_release_to_one_that_works(
    before: int, after: int, is_stuck: bool, release: dict[str, Any], expected: tuple[object, ...]
) -> None:
    assert roll_out(before, after, is_stuck, release, down=1) == expected


def test_rollout_ships_a_fix_while_only_the_pod_that_it_replaces_first_is_down() -> None:
    assert roll_out(14, 0, False, {}, down=2) == (0, "apply")


@pytest.mark.parametrize(("replaced", "code"), [("2,3", 0), ("2,2", 1), ("1,2", 1)])
def test_rollout_waits_beyond_its_timeout_only_while_further_pods_are_replaced(replaced: str, code: int) -> None:
    assert roll_out(0, 0, 2, {}, down=1, replaced=replaced) == (code, "apply")


def roll_out(
    before: int, after: int, timeouts: int, release: dict[str, Any], down: int, replaced: str = "1"
) -> tuple[object, ...]:
    """Return the script's exit code and its actions.

    :param timeouts: how often waiting for the rollout times out.
    :param down: the pod for which ``status`` may exit with 14.
    :param replaced: how many pods are replaced at each timeout, with commas.
    """
    reported = msgspec.json.encode(ReleaseStatus("id", **release)).decode()
    arguments = map(str, [DEPLOY / "rollout.sh", before, after, int(timeouts), reported, down, replaced])
    done = subprocess.run(["sh", "-c", KUBECTL, *arguments], capture_output=True, text=True, check=False)
    return done.returncode, *done.stdout.split()

"""A node and its commands never print a token, even at the debug log level (A-36)."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.kits.applications import keys
from tests.kits.real_nodes.processes import WAIT_TIMEOUT, ProcessesTestCase
from tests.kits.system import TWISTD, child_environment

TOKEN = "correct-horse-battery-staple"
WRONG = "wrong-horse-battery-staple"


@pytest.mark.slow
class SecretTests(ProcessesTestCase):
    application = keys.NAME

    def run_command(self, arguments: list[str], **variables: str) -> tuple[int, str]:
        environment = {**child_environment(), **variables}
        ended = subprocess.run(
            arguments, cwd=self.node, env=environment, capture_output=True, text=True, timeout=WAIT_TIMEOUT, check=False
        )
        return ended.returncode, ended.stdout + ended.stderr

    async def test_tokens_never_appear_in_logs_responses_or_command_output(self) -> None:
        cluster = self.new_cluster(token=TOKEN)
        cluster.prepare(1)
        self.node = cluster.nodes[1].directory
        with open(os.path.join(self.node, "node.toml"), "a", encoding="utf-8") as file:
            file.write('[log]\nlevel = "debug"\n')
        cluster.restart(1)
        await cluster.wait_ready(timeout=WAIT_TIMEOUT)
        client = cluster.client(keys.KEYS)
        await client.propose(keys.Put(b"key", b"value"))

        outputs = [json.dumps(await cluster.status(1))]
        wrong: dict[str, Any] = {"headers": {"Authorization": f"Bearer {WRONG}"}}
        for method, path in (("GET", "/v1/status"), ("PUT", "/v1/keys/key"), ("GET", "/x")):
            code, headers, body = await cluster.request(1, method, path, **wrong)
            self.assertEqual(code, 401)
            outputs += [repr(headers), repr(body)]
        code, _, body = await cluster.request(1, "GET", "/v1/members?nonsense=1")
        self.assertEqual(code, 400)
        outputs.append(repr(body))

        backup = [sys.executable, "-m", "zlayer_consensus.cli", "backup", "--endpoints", cluster.nodes[1].url]
        for name, variables, expected in (
            ("a", {"ZCONSENSUS_TOKEN": TOKEN}, 0),
            ("b", {"ZCONSENSUS_TOKEN_FILE": "token"}, 0),
            ("c", {"ZCONSENSUS_TOKEN": WRONG}, 14),
            ("e", {"ZCONSENSUS_TOKEN_FILE": TOKEN}, 2),
            ("d", {"ZCONSENSUS_TOKEN": TOKEN + "\x01"}, 2),
        ):
            code, output = self.run_command([*backup, name], **variables)
            self.assertEqual(code, expected, output)
            outputs.append(output)
        check = [*TWISTD, "zconsensus", "--config", "node.toml", "--check"]
        code, output = self.run_command(check)
        self.assertEqual(code, 0, output)
        outputs.append(output)
        Path(self.node, "token").write_text(f"{TOKEN} {TOKEN}é", encoding="utf-8")
        code, output = self.run_command(check)
        self.assertEqual(code, 2, output)
        outputs.append(output)

        while (await cluster.request(1, "GET", "/v1/status"))[0] != 401:  # until the node has read the damaged file
            await cluster.sleep(0.1)

        cluster.stop()
        log = Path(cluster.nodes[1].log_path).read_text(encoding="utf-8")
        self.assertIn("#debug]", log)
        for text in (*outputs, log):
            self.assertNotIn(TOKEN, text)
            self.assertNotIn(WRONG, text)

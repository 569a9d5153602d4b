"""Nodes in programs that read the daemon's configuration, secrets in variables, and ``exit_on_failure``."""

from __future__ import annotations

import asyncio
import logging
import os
import subprocess
import sys
import traceback
from pathlib import Path

import pytest

import zlayer_consensus as zc
from tests.kits.applications.counter import COUNTER, Add
from tests.kits.real_nodes.deployment import TIMEOUT, wait_for
from tests.kits.system import child_environment, free_ports
from zlayer_consensus import aio, blocking
from zlayer_consensus.errors import ExitCode, RequestRefused
from zlayer_consensus.tls import CertificateAuthority

TOKEN = "a-token-that-nobody-may-see"
PROGRAM = """
import zlayer_consensus as zc

def main(node):
    print("main runs")
    raise LookupError("no such machine")

application = zc.Application(zc.FunctionStateMachine({}, lambda state, command: None).fresh, main=main)
"""


@pytest.fixture(autouse=True)
def settings(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Configure a cluster of one node with variables alone."""
    peer, client = free_ports(2)
    monkeypatch.chdir(tmp_path)
    for name, value in {
        "NODE__ID": "1",
        "NODE__DATA_DIR": "data",
        "LISTEN__PEER": f"tcp:{peer}:interface=127.0.0.1",
        "LISTEN__CLIENT": f"tcp:{client}:interface=127.0.0.1",
        "CLUSTER__MEMBERS": f'[{{id = 1, peer = "127.0.0.1:{peer}", client = "127.0.0.1:{client}"}}]',
    }.items():
        monkeypatch.setenv(f"ZCONSENSUS_{name}", value)


@pytest.fixture
def key(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    """Put certificates, the key and the operator's token into variables; return the key."""
    CertificateAuthority(str(tmp_path / "issued")).issue({"node-1": ["127.0.0.1"]})
    for kind in ("certificate", "key", "authority", "crl"):
        monkeypatch.setenv(
            f"OUR_{kind.upper()}", (tmp_path / "issued" / "node-1" / f"{kind}.pem").read_text(encoding="ascii")
        )
        monkeypatch.setenv(f"ZCONSENSUS_TLS__PEER__{kind.upper()}", f"env:OUR_{kind.upper()}")
    monkeypatch.setenv("ZCONSENSUS_TLS__CLIENT", '{certificate = "env:OUR_CERTIFICATE", key = "env:OUR_KEY"}')
    monkeypatch.setenv("OUR_TOKEN", TOKEN)
    monkeypatch.setenv("ZCONSENSUS_CLIENTS__OPERATOR", '{token = "env:OUR_TOKEN", write = [""], administer = true}')
    return os.environ["OUR_KEY"]


def refusal() -> zc.ConfigError:
    with pytest.raises(zc.ConfigError) as raised:
        blocking.Node.from_environment(COUNTER).start()
    return raised.value


def python(*arguments: str) -> subprocess.CompletedProcess[str]:
    environment = {**child_environment(), "PYTHONUNBUFFERED": ""}
    command = [sys.executable, *arguments]
    return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=TIMEOUT, check=False)


@pytest.mark.slow
def test_file_is_read_at_the_start_and_variables_take_precedence(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = aio.Node.from_environment(COUNTER)
    (tmp_path / "etc").mkdir()
    (tmp_path / "etc" / "node.toml").write_text(
        f'[node]\ndata_dir = "other"\napplication = "{__name__}:COUNTER"\n[log]\n'
    )
    monkeypatch.setenv("ZCONSENSUS_CONFIG", "etc/node.toml")

    async def add() -> int:
        async with node:
            return await node.propose(Add())

    assert asyncio.run(add()) == 1
    assert sorted(os.listdir(tmp_path / "etc")) == ["data", "node.toml"]


@pytest.mark.parametrize(("key", "value"), [("log.level", "debug"), ("node.application", f"{__name__}:TOKEN")])
def test_setting_that_would_have_no_effect_is_refused(monkeypatch: pytest.MonkeyPatch, key: str, value: str) -> None:
    variable = f"ZCONSENSUS_{key.upper().replace('.', '__')}"
    monkeypatch.setenv(variable, value)
    error = refusal()
    assert (error.field, str(error).partition(":")[0]) == (key, variable)
    assert os.listdir() == []


@pytest.mark.slow
def test_node_with_arguments_warns_of_the_variables_that_it_ignores(caplog: pytest.LogCaptureFixture) -> None:
    with blocking.Node(1, {1: f"127.0.0.1:{free_ports(1)[0]}"}, "elsewhere", wait=False):
        wait_for(lambda: "ZCONSENSUS_NODE__DATA_DIR" in caplog.text)


@pytest.mark.slow
def test_node_and_client_use_secrets_from_variables_and_do_not_show_them(
    key: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG)
    with blocking.Node.from_environment(COUNTER):
        monkeypatch.setenv("ZCONSENSUS_CONFIG", os.devnull)
        with blocking.ApplicationClient(COUNTER) as client:
            assert client.propose(Add()) == 1
            shown = repr(client.status())
        monkeypatch.setenv("ZCONSENSUS_TOKEN", "another-token-than-that")
        with blocking.ApplicationClient(COUNTER) as client, pytest.raises(RequestRefused):
            client.propose(Add())
    assert "ZCONSENSUS_TLS__PEER__KEY" in caplog.text
    assert TOKEN not in shown + caplog.text
    assert key.split()[3] not in shown + caplog.text


@pytest.mark.parametrize(
    ("variable", "value"),
    [
        ("ZCONSENSUS_CLIENTS__OPERATOR__TOKEN", "{token}"),
        ("ZCONSENSUS_CLIENTS__OPERATOR__TOKEN", "env:{token}"),
        ("ZCONSENSUS_CLIENTS__OPERATOR", "{token}"),
        ("ZCONSENSUS_CLIENTS__OPERATOR", '{{token = "{token}"}}'),
        ("OUR_TOKEN", "{token} !"),
        ("ZCONSENSUS_TLS__PEER__KEY", "{key}"),
        ("ZCONSENSUS_TLS__PEER__KEY", "env:{key}"),
        ("ZCONSENSUS_TLS__PEER__CERTIFICATE", "{key}"),
        ("OUR_CERTIFICATE", "{key}"),
        ("OUR_KEY", "{token}"),
    ],
)
def test_error_about_a_misplaced_secret_does_not_show_it(
    key: str, monkeypatch: pytest.MonkeyPatch, variable: str, value: str
) -> None:
    monkeypatch.setenv(variable, value.format(token=TOKEN, key=key))
    error = refusal()
    shown = "".join(traceback.format_exception(error)) + repr(vars(error))
    assert TOKEN not in shown
    assert key.split()[3][:20] not in shown


@pytest.mark.slow
@pytest.mark.parametrize(
    ("variables", "code"), [({}, ExitCode.APPLICATION_FAILED), ({"ZCONSENSUS_NODE__IDD": "1"}, ExitCode.CONFIGURATION)]
)
def test_web_server_ends_with_the_exit_code_of_its_node(
    monkeypatch: pytest.MonkeyPatch, variables: dict[str, str], code: ExitCode
) -> None:
    text = """
from fastapi import FastAPI
from zlayer_consensus import aio

async def lifespan(app):
    async with aio.Node.from_environment(application, wait=False, exit_on_failure=True):
        yield

app = FastAPI(lifespan=lifespan)
"""
    Path("server.py").write_text(PROGRAM + text, encoding="utf-8")
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    # The server reports its start from another thread, so these lines could follow the node's last one.
    ended = python("-m", "uvicorn", "server:app", "--port", "0", "--log-level", "warning")
    assert ended.returncode == code, ended.stderr
    assert ended.stderr.endswith(f"(exit code {int(code)})\n")
    assert ended.stdout == ("" if variables else "main runs\n")


@pytest.mark.slow
def test_run_from_environment_follows_the_settings_of_the_log(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ZCONSENSUS_LOG__FORMAT", "json")
    ended = python("-c", PROGRAM + "zc.run_from_environment(application)")
    assert ended.returncode == ExitCode.APPLICATION_FAILED, ended.stderr
    assert ended.stdout.startswith('{"time"')

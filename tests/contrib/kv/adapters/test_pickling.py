"""Tests for clients that are passed to another process, as ``multiprocessing`` does unless it forks."""

from __future__ import annotations

import asyncio
import multiprocessing
from pathlib import Path

import pytest

from tests.kits.cases.pickling import copied
from tests.kits.network.pki import issue, write
from zlayer_consensus.contrib.kv import aio, blocking
from zlayer_consensus.tls import ClientTls


def test_copy_of_a_used_client_has_its_cluster_and_connections_of_its_own(client: blocking.KeyValueClient) -> None:
    with client.lease(), copied(client) as copy:
        assert copy.cluster_id == client.cluster_id != ""
        with copy.lock("lock"):
            copy.put("key", "value")
    assert client.range("key").count == 1


def test_client_for_asyncio_can_be_pickled(address: str) -> None:
    async def run() -> None:
        async with aio.KeyValueClient([address], timeout=60) as client:
            first = await client.put("key", "1")
            async with copied(client) as copy:
                assert (await copy.put("key", "2")).revision == first.revision + 1

    asyncio.run(run())


def test_copy_has_the_credentials_and_follows_the_token_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    authority = issue("authority", None)
    certificate, key, trusted = write(tmp_path, [issue("client", authority)], [authority])
    (token := tmp_path / "token").write_text("first")
    monkeypatch.setenv("ZCONSENSUS_TOKEN_FILE", str(token))
    with blocking.KeyValueClient(tls=ClientTls(trusted, certificate, key)) as client:
        monkeypatch.delenv("ZCONSENSUS_TOKEN_FILE")
        with copied(client) as copy:
            token.write_text("second")
            settings = copy._known.settings
            assert (settings.token(), settings.tls.files) == ("second", (trusted, certificate, key, ""))


@pytest.mark.slow
def test_spawned_process_can_use_the_client_of_its_parent(client: blocking.KeyValueClient) -> None:
    process = multiprocessing.get_context("spawn").Process(target=client.put, args=("by", "child"))
    process.start()
    process.join(120)
    assert (process.exitcode, client.range("by").count) == (0, 1)

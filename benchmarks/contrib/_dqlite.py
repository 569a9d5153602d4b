"""Three nodes of dqlite, and a Python that has its client. Both are fetched into the checkout at their first use."""

from __future__ import annotations

import os
import platform
import shutil
import socket
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Final

from tests import ROOT
from tests.contrib.compat._environment import install
from tests.kits.real_nodes.clusters import HOST, MeasuredCluster, wait_for
from tests.kits.system import free_ports

__all__ = ["Dqlite", "NoDqlite", "fetch_dqlite"]

_SERVER: Final = ROOT / ".venv-dqlite-server"
"""Git ignores a directory with such a name, and ``make clean`` removes it."""
_SUITE: Final = "trixie"
_PACKAGES: Final = ("go-dqlite", "libdqlite0", "libc6", "liblz4-1", "libsqlite3-0", "libuv1t64", "libxxhash0")
"""With all its libraries, the server of Debian 13 also runs on another release."""
_KEYRING: Final = "/usr/share/keyrings/debian-archive-keyring.gpg"


class NoDqlite(Exception):
    """This machine cannot get dqlite or its client. The text says what it lacks."""


def fetch_dqlite() -> str:
    """Get the server and the client, unless the checkout has them; return the Python that has the client.

    :raises NoDqlite: if that is not possible.
    """
    python = _python_for_client()
    try:
        if not _SERVER.exists():
            _unpack_server()
        return install("dqlite", python)
    except subprocess.CalledProcessError as error:
        command = " ".join(map(str, error.cmd))
        raise NoDqlite(f"dqlite could not be fetched, because this command has failed: {command}") from None


def _python_for_client() -> str:
    of_pyenv = Path.home().glob(".pyenv/versions/3.13.*/bin/python")
    check = "import sys; sys.exit(sys.version_info < (3, 13))"
    for python in filter(None, [sys.executable, shutil.which("python3.13"), *of_pyenv]):
        if subprocess.run([python, "-c", check], capture_output=True, check=False).returncode == 0:
            return str(python)
    raise NoDqlite("dqlite's client needs Python 3.13, which is neither on PATH nor among the versions of pyenv")


def _unpack_server() -> None:
    """Download the packages with a state of apt that is ours alone. That needs no root, and installs nothing."""
    source = f"deb [signed-by={_KEYRING}] {_debian_mirror()} {_SUITE} main\n"
    print(f"Unpacking dqlite into {_SERVER.name} ...", flush=True)
    with tempfile.TemporaryDirectory(prefix=_SERVER.name, dir=ROOT) as name:
        home = Path(name)
        (home / "sources.list").write_text(source, encoding="utf-8")
        (home / "lists").mkdir()
        options = {
            "Dir::Etc::SourceList": home / "sources.list",
            "Dir::Etc::SourceParts": os.devnull,
            "Dir::State::Lists": home / "lists",
            "Dir::State::Status": os.devnull,
            "Dir::Cache": home,
        }
        apt = ["apt-get", "-qq", *(f"--option={key}={value}" for key, value in options.items())]
        subprocess.run([*apt, "--error-on=any", "update"], check=True)
        subprocess.run([*apt, "download", *_PACKAGES], cwd=home, check=True)

        unpacked = home / "unpacked"
        for package in home.glob("*.deb"):
            subprocess.run(["dpkg-deb", "--extract", package, unpacked], check=True)
        [library] = home.glob("libdqlite0_*.deb")
        version = subprocess.check_output(["dpkg-deb", "--field", library, "Version"], text=True)
        (unpacked / "version").write_text(version.rpartition("-")[0], encoding="utf-8")
        unpacked.rename(_SERVER)  # last, so that an interrupted download leaves nothing


def _debian_mirror() -> str:
    """Return the address from which apt gets this machine's own release."""
    system = platform.freedesktop_os_release()
    if system["ID"] != "debian":
        raise NoDqlite(f"dqlite is fetched from the machine's mirror of Debian, but this is {system['PRETTY_NAME']}")

    release = system.get("VERSION_CODENAME", "sid")
    query = ["apt-get", "indextargets", "--no-release-info", "--format=$(REPO_URI)", f"Release: {release}"]
    mirrors = subprocess.check_output([*query, "Component: main"], text=True).split()
    if not mirrors:
        raise NoDqlite(f"dqlite is fetched from the machine's mirror of Debian, but apt has no source for {release}")
    return mirrors[0]


class Dqlite(MeasuredCluster):
    """Processes of ``dqlite-demo`` with its default settings. Call :func:`fetch_dqlite` first.

    :ivar name: its name in the results.
    :ivar addresses: where the nodes serve dqlite's protocol.
    """

    nodes = 3

    def __init__(self, directory: str) -> None:
        os.makedirs(directory)
        self.name = f"dqlite {(_SERVER / 'version').read_text(encoding='utf-8')}"
        addresses = [f"{HOST}:{port}" for port in free_ports(2 * self.nodes)]
        self.addresses = addresses[: self.nodes]
        self._processes: list[subprocess.Popen[bytes]] = []
        try:
            for address, api in zip(self.addresses, addresses[self.nodes :], strict=True):
                self._start(directory, address, api)
        except BaseException:
            self.stop()
            raise

    def _start(self, directory: str, address: str, api: str) -> None:
        """Start a node, and wait until it is a member."""
        [libraries] = _SERVER.glob("usr/lib/*-linux-gnu")
        [loader] = libraries.glob("ld-linux*")
        command = [loader, "--library-path", libraries, _SERVER / "usr/bin/dqlite-demo"]
        command += ["--dir", directory, "--db", address, "--api", api]
        if self._processes:
            command += ["--join", self.addresses[0]]

        log = Path(directory, f"{address}.log")
        with log.open("wb") as output:
            process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
        self._processes.append(process)

        def has_joined() -> bool:
            if process.poll() is not None:
                raise RuntimeError(f"dqlite has ended: {log.read_text(encoding='utf-8')}")
            host, _, port = api.partition(":")
            with socket.socket() as probe:  # the demo opens this port last
                return probe.connect_ex((host, int(port))) == 0

        wait_for(has_joined)

    def pid(self, node: int) -> int:
        return self._processes[node].pid

    def leader(self) -> int:
        """Return the node that has founded the cluster. If another node takes over, the calls at this one fail."""
        return 0

    def stop(self) -> None:
        for process in self._processes:
            process.kill()
            process.wait()

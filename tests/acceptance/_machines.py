"""Machines in a private network: systemd-nspawn containers that share a root directory built from a Containerfile."""

from __future__ import annotations

import copy
import ctypes
import json
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TypeVar

from tests import ROOT

__all__ = ["Image", "Machine", "expect", "kill_machines", "private_network", "shut_down", "until", "zconsensus"]

SOURCE = ROOT
CA_BUNDLE = Path("/etc/ssl/certs/ca-certificates.crt")
"""The CAs that this machine trusts, which may include that of a proxy for the package registry."""
USER = 10001
"""The id of the user ``zconsensus`` in the image."""
WAIT_TIMEOUT = 120.0
NEW_NAMESPACES = 0x40000000 | 0x00020000
"""CLONE_NEWNET and CLONE_NEWNS."""

T = TypeVar("T")
_started: list[Machine] = []


def expect(found: object, expected: object) -> None:
    """Raise an error, which :func:`until` takes as a reason to try again, unless the values are equal."""
    if found != expected:
        raise OSError(f"expected {expected!r}, not {found!r}")


def until(step: Callable[[], T]) -> T:
    """Repeat a step until it succeeds."""
    deadline = time.monotonic() + WAIT_TIMEOUT
    while True:
        try:
            return step()
        except (OSError, subprocess.CalledProcessError):
            if time.monotonic() > deadline:
                raise
        time.sleep(0.5)


def zconsensus(*arguments: str) -> str:
    """Run a command on this machine; return what it prints."""
    command = [sys.executable, "-m", "zlayer_consensus.cli", *arguments]
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout


def private_network() -> None:
    """
    Move this process into a new network namespace, in which it is 10.0.0.254. The namespace ends with the process.
    """
    if ctypes.CDLL(None, use_errno=True).unshare(NEW_NAMESPACES):
        raise OSError(ctypes.get_errno(), "cannot make a network")
    for command in (
        "mount --make-rprivate /",
        "ip link set lo up",
        "ip link add lan type bridge",
        "ip address add 10.0.0.254/24 dev lan",
        "ip link set lan up",
    ):
        subprocess.run(command.split(), check=True)


def shut_down(machine: Machine, command: str) -> None:
    """Let systemd end a machine, and wait for that."""
    with suppress(subprocess.CalledProcessError):  # the shutdown may kill systemctl before it has exited
        machine.run("systemctl", command)
    machine.wait()


def kill_machines() -> None:
    """Kill all machines that are still running."""
    for machine in _started:
        machine.kill()


class Image:
    """A root directory built from a Containerfile, with systemd added.

    :param root: a directory that does not exist yet.
    """

    def __init__(self, root: Path, containerfile: Path) -> None:
        self.root = root
        self.command: list[str] = []
        self.environment = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin"}
        self._build(containerfile)

    def extended(self, containerfile: Path) -> Image:
        """Return the image of a Containerfile that starts from this one. The two share their files."""
        image = copy.deepcopy(self)
        image._build(containerfile)
        return image

    def _build(self, containerfile: Path) -> None:
        for line in containerfile.read_text(encoding="utf-8").replace("\\\n", "").splitlines():
            if line and not line.startswith("#"):
                print(line, flush=True)
                self._execute(*line.split(" ", 1))

    def run(self, command: str) -> None:
        """Run a shell command as root, with the network of this machine."""
        variables = [f"{name}={value}" for name, value in {**self.environment, "PIP_CERT": "/authorities.pem"}.items()]
        subprocess.run(["chroot", self.root, "/usr/bin/env", "-i", *variables, "sh", "-c", command], check=True)

    def _execute(self, instruction: str, rest: str) -> None:
        match instruction:
            case "FROM" if self.root.exists():
                pass
            case "FROM":
                suite = rest.removeprefix("debian:").removesuffix("-slim")
                bootstrap = [
                    "debootstrap",
                    "--variant=minbase",
                    "--include=systemd,systemd-sysv",
                    suite,
                    str(self.root),
                ]
                subprocess.run(bootstrap, check=True, stdout=subprocess.DEVNULL)
                shutil.copy(CA_BUNDLE, self.root / "authorities.pem")
            case "RUN":
                self.run(rest)
            case "COPY":
                *names, target = rest.split()
                host_path = self.root / target[1:]
                for name in names:
                    if (SOURCE / name).is_dir():
                        shutil.copytree(
                            SOURCE / name, host_path, ignore=shutil.ignore_patterns("__pycache__", "*.cache")
                        )
                    else:
                        host_path.mkdir(parents=True, exist_ok=True)
                        shutil.copy(SOURCE / name, host_path)
            case "ENV":
                name, _, self.environment[name] = rest.partition("=")
            case "CMD":
                self.command = json.loads(rest)
            case "USER" | "VOLUME" | "EXPOSE":
                pass
            case _:
                raise SystemExit(f"unknown instruction: {instruction}")


class Machine:
    """A machine in the private network.

    :param number: the last part of its address, 10.0.0.NUMBER.
    :param names: host names, in the order of their machines' numbers.
    :param command: what it runs as process 1, as the user of the image and with a read-only root. Without a command, it
        runs systemd, and can write everywhere.
    :param environment: the variables of the command.
    :param mounts: directories of the host, by their path in the container.
    :param group: a supplementary group of the command's user.
    """

    def __init__(
        self,
        image: Image,
        name: str,
        number: int,
        names: Iterable[str] = (),
        command: Sequence[str] = (),
        environment: Mapping[str, str] | None = None,
        mounts: Mapping[str, Path] | None = None,
        group: int | None = None,
    ) -> None:
        self.address = f"10.0.0.{number}"
        variables = [f"{key}={value}" for key, value in {**image.environment, **(environment or {})}.items()]
        groups = "--init-groups" if group is None else f"--groups={group}"
        user = ["setpriv", "--reuid=zconsensus", "--regid=zconsensus", groups, "--no-new-privs"]
        self._prefix = [*user, "env", "-i", *variables] if command else []
        options = ["--quiet", "--register=no", "--keep-unit", "--link-journal=no", "--console=pipe", "--timezone=off"]
        options += ["--resolv-conf=off", "--network-bridge=lan", f"--machine={name}", f"--directory={image.root}"]
        for path, host_path in (mounts or {}).items():
            (image.root / path[1:]).mkdir(parents=True, exist_ok=True)  # the root is read-only afterwards
            options.append(f"--bind={host_path}:{path}")
        hosts = "".join(f"10.0.0.{at} {each}\n" for at, each in enumerate(names, 1))
        (new := image.root / "etc" / "hosts.new").write_text(f"127.0.0.1 localhost\n{hosts}", encoding="utf-8")
        new.replace(new.with_suffix(""))  # at once, because other machines may be reading it
        options += ["--read-only", *self._prefix, *command] if command else ["--boot"]
        environ = {**os.environ, "SYSTEMD_NSPAWN_UNIFIED_HIERARCHY": "1"}
        self._process = subprocess.Popen(["systemd-nspawn", *options], stdin=subprocess.DEVNULL, env=environ)
        _started.append(self)
        until(self._connect)

    def _connect(self) -> None:
        if self._process.poll() is not None:
            return  # its command has already finished
        enter = ["nsenter", f"--target={self._leader}", "--net", "ip"]
        subprocess.run([*enter, "address", "replace", f"{self.address}/24", "dev", "host0"], check=True)
        subprocess.run([*enter, "link", "set", "host0", "up"], check=True)

    @property
    def _leader(self) -> int:
        """The host's process id for the container's process 1."""
        children = subprocess.run(["pgrep", "--parent", str(self._process.pid)], check=True, stdout=subprocess.PIPE)
        return int(children.stdout.split()[0])

    def command_inside(self, *command: str) -> list[str]:
        """Return the command line that runs a command in the container, with the user and environment of process 1."""
        return ["nsenter", f"--target={self._leader}", "--all", "--", *self._prefix, *command]

    def run(self, *command: str) -> str:
        """Run a command in the container, and return its output."""
        return subprocess.run(self.command_inside(*command), check=True, stdout=subprocess.PIPE, text=True).stdout

    def wait(self, seconds: float = WAIT_TIMEOUT) -> int:
        """Wait for the machine to exit, and return its exit code."""
        return self._process.wait(seconds)

    def kill(self) -> None:
        """Kill the machine if it is running. Its files are no longer in use afterwards."""
        self._signal(signal.SIGKILL)
        self._process.wait()

    def terminate(self) -> None:
        """Send SIGTERM to process 1, as ``docker stop`` does."""
        self._signal(signal.SIGTERM)

    def _signal(self, number: int) -> None:
        if self._process.poll() is None:
            with suppress(ProcessLookupError, subprocess.CalledProcessError):  # process 1 has just exited
                os.kill(self._leader, number)

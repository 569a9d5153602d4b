"""Stands in for Kubernetes: runs the manual's commands, and the pods of the StatefulSet in a Kustomize base.

It does not roll the pods when their image or their configuration changes; a scenario restarts them itself.
"""

from __future__ import annotations

import os
import shlex
import shutil
import socket
import ssl
import subprocess
import sys
import urllib.request
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import yaml

from ._machines import WAIT_TIMEOUT, Image, Machine, expect, until

MAX_PODS = 5
_FUNCTIONS = f"""
zconsensus() {{ {shlex.quote(sys.executable)} -m zlayer_consensus.cli "$@"; }}
kubectl() {{ local command; echo "${{@@Q}}" >&$API; read -r -u $API command; eval "$command"; }}
"""
"""``kubectl`` sends its arguments to :meth:`Kubernetes.shell`, and runs the command that comes back."""


def _kustomize(base: Path) -> dict[str, Any]:
    """Return the objects of a Kustomize base by their kind, with the ConfigMap that it generates."""
    kustomization = yaml.safe_load((base / "kustomization.yaml").read_text("utf-8"))
    [resources] = kustomization["resources"]
    objects = {each["kind"]: each for each in yaml.safe_load_all((base / resources).read_text("utf-8"))}

    [generator] = kustomization["configMapGenerator"]
    objects["ConfigMap"] = {"data": {name: (base / name).read_text("utf-8") for name in generator["files"]}}
    return objects


class Kubernetes:
    """A cluster of machines for one StatefulSet. Its volumes and Secrets are in the current directory."""

    def __init__(self, image: Image) -> None:
        self.pods: dict[str, Machine] = {}
        """By name, in the order of their first start."""
        self._image = image
        self._objects: dict[str, Any] = {}

    def shell(self, commands: str) -> None:
        """Run shell commands. The first one that fails ends them.

        :raises CalledProcessError: if one fails.
        """
        print(commands, flush=True)
        ours, theirs = socket.socketpair()
        command = ["bash", "-e", "-o", "pipefail", "-c", _FUNCTIONS + commands]
        with theirs:
            environment = {**os.environ, "API": str(theirs.fileno())}
            process = subprocess.Popen(command, env=environment, pass_fds=[theirs.fileno()], stdin=subprocess.DEVNULL)
        with process, ours, ours.makefile(encoding="utf-8") as requests:
            for request in requests:
                ours.sendall(f"{shlex.join(self._kubectl(shlex.split(request)))}\n".encode())
        if process.returncode:
            raise subprocess.CalledProcessError(process.returncode, commands)

    def _kubectl(self, arguments: list[str]) -> Sequence[str]:
        """Execute a call of ``kubectl``; return the command that the shell has to run for it."""
        match arguments:
            case ["exec", "service/zconsensus", "--", *command]:
                return self.pods[max(self.pods, key=self._is_ready)].command_inside(*command)
            case ["exec", name, "--", *command] | ["exec", "-i", name, "--", *command]:
                return self.pods[name].command_inside(*command)
            case ["create", "secret", "generic", name, option]:
                source, secret = Path(option.removeprefix("--from-file=")), Path("secrets", name)
                secret.mkdir(parents=True, exist_ok=True)
                for file in source.iterdir() if source.is_dir() else [source]:
                    shutil.copy(file, secret)
            case ["apply", "-k", path]:
                self._objects = _kustomize(Path(path))
                self._scale(self._objects["StatefulSet"]["spec"]["replicas"])
            case ["wait", *_]:
                self.wait_for("livenessProbe")
            case ["delete", "pvc", claim]:
                volume, _, name = claim.partition("-")
                expect(name in self.pods, False)  # Kubernetes would wait until the pod is gone
                shutil.rmtree(Path(name, volume))
            case ["delete", "pod", *names]:
                self.restart(*names)
            case _:
                raise SystemExit(f"unknown command: kubectl {shlex.join(arguments)}")
        return ["true"]

    def restart(self, *names: str) -> None:
        """Stop these pods, unless they have ended, and start them again."""
        self._stop(names)
        for name in names:
            self.pods[name] = self._start(name)

    def lose_volumes(self, *names: str) -> None:
        """Let the machines of these pods fail for good. The pods start elsewhere, with new volumes."""
        for name in names:
            self.pods[name].kill()
            shutil.rmtree(Path(name, "data"))
        self.restart(*names)

    def probe(self, name: str, kind: str) -> None:
        """Send a pod its ``livenessProbe`` or its ``readinessProbe``.

        :raises OSError: if it fails.
        """
        container = self._spec["containers"][0]
        ports, get = {port["name"]: port["containerPort"] for port in container["ports"]}, container[kind]["httpGet"]
        url = f"{get['scheme'].lower()}://{self.pods[name].address}:{ports[get['port']]}{get['path']}"
        urllib.request.urlopen(url, timeout=WAIT_TIMEOUT, context=ssl._create_unverified_context()).close()

    def _is_ready(self, name: str) -> bool:
        try:
            self.probe(name, "readinessProbe")
        except OSError:
            return False
        return True

    def wait_for(self, kind: str) -> None:
        """Wait until each pod has passed a probe."""
        for name in self.pods:
            until(lambda name=name: self.probe(name, kind))  # type: ignore[misc]

    @property
    def _spec(self) -> Any:
        return self._objects["StatefulSet"]["spec"]["template"]["spec"]

    def _scale(self, replicas: int) -> None:
        wanted = [f"zconsensus-{ordinal}" for ordinal in range(replicas)]
        self._stop([name for name in self.pods if name not in wanted])
        for name in wanted:
            self._fill_volumes(name)  # a running pod sees a changed ConfigMap or Secret, too
        self.pods = {name: self.pods.get(name) or self._start(name) for name in wanted}

    def _stop(self, names: Sequence[str]) -> None:
        for name in names:
            self.pods[name].terminate()
        for name in names:
            self.pods[name].wait(self._spec["terminationGracePeriodSeconds"])

    def _fill_volumes(self, name: str) -> None:
        group = self._spec["securityContext"]["fsGroup"]
        for volume in [{"name": "data", "emptyDir": {}}, *self._spec["volumes"]]:
            directory, files = Path(name, volume["name"]), {}
            directory.mkdir(parents=True, exist_ok=True)
            os.chown(directory, 0, group)
            directory.chmod(0o2777 if "emptyDir" in volume else 0o2755)
            if "secret" in volume:
                secret = Path("secrets", volume["secret"]["secretName"])
                files = {each.name: each.read_bytes() for each in secret.iterdir()}
            elif "configMap" in volume:
                files = {file: text.encode() for file, text in self._objects["ConfigMap"]["data"].items()}
            for file, content in files.items():
                new = directory / "..new"  # replaced at once, because a node may be reading it
                new.write_bytes(content)
                new.chmod(volume.get("secret", {}).get("defaultMode", 0o644) | 0o440)
                new.replace(directory / file)

    def _start(self, name: str) -> Machine:
        self._fill_volumes(name)
        hosts = [f"zconsensus-{ordinal}.members" for ordinal in range(MAX_PODS)]
        number, group = hosts.index(f"{name}.members") + 1, self._spec["securityContext"]["fsGroup"]

        def start(container: Mapping[str, Any]) -> Machine:
            environment = {each["name"]: name for each in container.get("env", ())}  # each variable is the pod's name
            mounts = {each["mountPath"]: Path(name, each["name"]).resolve() for each in container["volumeMounts"]}
            command = container.get("command", self._image.command)
            return Machine(self._image, name, number, hosts, command, environment, mounts, group)

        for container in self._spec["initContainers"]:
            expect(start(container).wait(), 0)
        return start(self._spec["containers"][0])

"""Simulated machines with the documentation's addresses, on which its commands run unchanged.

They are namespaces of this machine: each has its own ``/etc`` and ``/var/lib``, and nothing outside of them changes.
``ssh``, ``scp`` and ``systemctl`` are fakes. Python programs are forked from a process that has imported all modules,
because each would otherwise take a second or more to start.
"""

from __future__ import annotations

import atexit
import importlib
import marshal
import os
import pty
import runpy
import shutil
import signal
import socket
import subprocess
import sys
import sysconfig
import tempfile
import termios
import traceback
from collections.abc import Sequence
from multiprocessing import get_context
from pathlib import Path
from typing import Any

from .namespaces import LIBC, MOUNTS, NETWORK, PROCESSES, USERS, setns, unshare

__all__ = ["INIT", "MISSING", "Machines"]

INIT = r"""
start_nodes() {  # types the commands that "init" or "restore" has printed for other machines, and waits for the nodes
    for module in stock.py stock_v2.py; do
        [ ! -f $module ] || for folder in $1/node-*; do cp $module $folder; done
    done
    . <(sed -nE 's/^ +(start=|load=|tar )/\1/p' printed) >/dev/null
    [ -z "${PAGE_BOOTSTRAPS-}" ] || return 0
    . <(sed -nE 's/^ +(zconsensus bootstrap)/command \1/p' printed) >/dev/null 2>&1
    command zconsensus status --wait --config $1/node-1/node.toml >/dev/null
}
zconsensus() {
    [[ "$1 $2" =~ ^(init\ (cluster|new)$|restore) ]] || { command zconsensus "$@"; return; }
    command zconsensus "$@" >printed 2>&1
    cat printed
    [[ $1 == restore ]] || start_nodes $2
}
"""
"""Shell functions that make ``zconsensus init`` and ``restore`` also start the nodes on their machines.

They create the cluster, too, unless ``PAGE_BOOTSTRAPS`` is set.
"""

_CONTEXT = get_context("forkserver")
_CONTEXT.set_forkserver_preload(["tests.kits.real_nodes.preloaded"])
_DIE_WITH_PARENT = 1  # PR_SET_PDEATHSIG
_SCRIPTS = sysconfig.get_path("scripts")

_SETUP = """
set -e
mount --make-rprivate /
mount -t proc proc /proc
mount -t tmpfs tmpfs /srv
mkdir /srv/opt /srv/etc
# Python or the checkout may be in /opt, so all else stays there.
mount --rbind /opt /srv/opt
mount -t tmpfs tmpfs /opt
find /srv/opt -mindepth 1 -maxdepth 1 ! -name zconsensus -exec ln -s {} /opt ';'
mkdir -p /opt/zconsensus/bin
mount --bind "$1" /opt/zconsensus/bin
mount --rbind /etc /srv/etc
mount -o remount,bind,ro /srv/etc
ip link add name lan type bridge
ip link set lan up
for n in 1 2 3 4 5 11 12 13; do
    machine=/srv/10.0.0.$n
    mkdir -p $machine/{etc,lib}
    ln -s /srv/etc/* $machine/etc
    touch $machine/network
    unshare --net=$machine/network ip link set lo up
    ip link add name lan$n type veth peer name eth0 netns $machine/network
    ip link set lan$n master lan up
    nsenter --net=$machine/network ip address add 10.0.0.$n/24 dev eth0
    nsenter --net=$machine/network ip link set eth0 up
done
"""

# Runs a Python program in a fork of the server, with this process's files, directory and environment.
_CLIENT = """\
#!{python} -IS
import _socket, array, marshal, os, signal, sys
link = _socket.socket(_socket.AF_UNIX, _socket.SOCK_SEQPACKET)
link.connect("{programs}")
files = array.array("i", [0, 1, 2, *(os.open(f"/proc/self/ns/{{each}}", os.O_RDONLY) for each in ("mnt", "net"))])
message = marshal.dumps([sys.argv, os.getcwd(), dict(os.environ)])
link.sendmsg([message], [(_socket.SOL_SOCKET, _socket.SCM_RIGHTS, files)])
process = int(link.recv(16))
for each in (signal.SIGINT, signal.SIGTERM):
    signal.signal(each, lambda number, _: os.kill(process, number))
os._exit(int(link.recv(16) or 137))
"""

_FAKE_COMMANDS = {
    "ssh": """\
#!/bin/bash
machine=/srv/${1#*@}; shift
exec nsenter --net=$machine/network unshare --mount \\
    bash -c "mount --bind $machine/etc /etc && mount --bind $machine/lib /var/lib || exit; $*"
""",
    "scp": """\
#!/bin/bash
target=${@: -1}
exec ssh "${target%%:*}" "cd $PWD; cp ${*:1:$#-1} ${target#*:}"
""",
    "systemctl": """\
#!/bin/bash
if [[ $* =~ stop ]] || [[ $* =~ restart ]]; then
    kill $(</var/lib/pid)
    while kill -0 $(</var/lib/pid) 2>/dev/null; do sleep 0.05; done
fi
if [[ $* =~ start ]] || [[ $* =~ --now ]] && ! { kill -0 $(</var/lib/pid); } 2>/dev/null; then
    mkdir -p /var/lib/zconsensus
    export $(sed -n s/^Environment=//p /etc/zconsensus/zconsensus.service)
    $(sed -n s/^ExecStart=//p /etc/zconsensus/zconsensus.service) </dev/null >>/var/lib/log 2>&1 &
    echo $! >/var/lib/pid
fi
""",
}


def _missing() -> str:
    """Return why this host cannot simulate machines, or an empty string if it can."""
    command = ["unshare", "--user", "--map-root-user", "--net", "ip", "link", "add", "name", "eth0", "type", "veth"]
    try:
        done = subprocess.run(command, capture_output=True, text=True, check=False)
    except OSError as error:
        return f"needs util-linux and iproute2: {error}"
    return f"needs user namespaces, which containers may lack: {done.stderr}" if done.returncode else ""


MISSING = _missing()
"""Why this host cannot simulate machines; empty if it can."""


class Machines:
    """The machines 10.0.0.1 to 10.0.0.5, and 10.0.0.11 to 10.0.0.13. Scripts run on the first one."""

    def __init__(self) -> None:
        self._directory = tempfile.mkdtemp()
        self.home = Path(self._directory, "home")
        """The working directory of scripts."""
        self.home.mkdir()
        programs = Path(self._directory, "bin")
        programs.mkdir()
        texts = {"run": _CLIENT.format(python=sys.executable, programs=f"{self._directory}/programs"), **_FAKE_COMMANDS}
        for name, text in texts.items():
            (programs / name).write_text(text, encoding="utf-8")
            (programs / name).chmod(0o755)
        for name in ("zconsensus", "twistd", "python"):
            (programs / name).symlink_to("run")
        for name in ("pytest", "trial"):
            (programs / name).symlink_to(Path(_SCRIPTS, name))
        for name in ("chgrp", "chown", "pip", "useradd"):
            (programs / name).symlink_to(shutil.which("true") or "")
        self._run = str(programs / "run")
        ready, notify = _CONTEXT.Pipe(duplex=False)
        self._process = _CONTEXT.Process(target=_serve, args=(self._directory, notify), daemon=True)
        self._process.start()
        notify.close()
        ready.recv()

    def type(self, script: str, answers: str = "", timeout: float = 600.0) -> str:
        """Run a shell script, and return what it prints on standard output and standard error.

        :param answers: the terminal input for commands that prompt.
        """
        path = self.home.parent / "script"
        path.write_text(script, encoding="utf-8")
        keyboard, terminal = pty.openpty()
        settings = termios.tcgetattr(terminal)
        settings[3] &= ~termios.ECHO
        termios.tcsetattr(terminal, termios.TCSANOW, settings)
        os.write(keyboard, answers.encode())
        command = [self._run, "ssh", "10.0.0.1", f"cd {self.home}; bash {path}"]
        try:
            done = subprocess.run(
                command, stdin=terminal, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, timeout=timeout, check=False
            )
            return done.stdout.decode()
        except subprocess.TimeoutExpired as error:
            return f"{(error.output or b'').decode()}\ntimed out after {timeout:g} s"
        finally:
            os.close(keyboard)
            os.close(terminal)

    def close(self) -> None:
        """End all processes, and remove all files."""
        self._process.kill()
        self._process.join()
        shutil.rmtree(self._directory)


def _serve(directory: str, ready: Any) -> None:
    """Create the namespaces, and run programs in them."""
    os.setsid()
    user, group = os.getuid(), os.getgid()
    unshare(USERS | MOUNTS | PROCESSES | NETWORK)
    for name, text in (("setgroups", "deny"), ("uid_map", f"0 {user} 1"), ("gid_map", f"0 {group} 1")):
        Path("/proc/self", name).write_text(text, encoding="ascii")
    LIBC.prctl(_DIE_WITH_PARENT, signal.SIGKILL)
    # The first child is the init process of the new namespace: all others end with it.
    if first := os.fork():
        os.waitpid(first, 0)
        return
    LIBC.prctl(_DIE_WITH_PARENT, signal.SIGKILL)
    subprocess.run(["bash", "-c", _SETUP, "", f"{directory}/bin"], check=True)
    # The scripts find the same programs whether or not the virtual environment is active.
    outside = [each for each in os.get_exec_path() if each != _SCRIPTS or sys.prefix == sys.base_prefix]
    os.environ["PATH"] = os.pathsep.join(["/opt/zconsensus/bin", *outside])
    sys.prefix = "/opt/zconsensus"
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
        listener.bind(f"{directory}/programs")
        listener.listen()
        ready.send(True)
        while True:
            link, _ = listener.accept()
            message, files, _, _ = socket.recv_fds(link, 1 << 18, 5)
            if not os.fork():
                listener.close()
                _run_program(link, files, *marshal.loads(message))
            link.close()
            for each in files:
                os.close(each)


def _run_program(link: socket.socket, files: Sequence[int], argv: list[str], directory: str, variables: Any) -> None:
    """Run a program, and send the client its process id and then its exit code."""
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    link.send(b"%d" % os.getpid())
    for number, each in enumerate(files[:3]):
        os.dup2(each, number)
    name = os.path.basename(argv[0])
    if name != "run":
        setns(files[3], MOUNTS)
        setns(files[4], NETWORK)
        os.environ.clear()
        os.environ.update(variables)
        sys.path[:0] = filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))
    os.chdir(directory)
    sys.stdin = os.fdopen(0, encoding="utf-8", closefd=False)
    sys.stdout.reconfigure(line_buffering=True)  # type: ignore[union-attr]
    code: Any = 0
    try:
        code = _main(name, argv)
    except SystemExit as end:
        code = end.code
        if isinstance(code, str):
            print(code, file=sys.stderr)
            code = 1
    except BaseException:
        traceback.print_exc()
        code = 1
    finally:
        atexit._run_exitfuncs()
        sys.stdout.flush()
        link.send(b"%d" % (code or 0))
        os._exit(code or 0)


def _main(name: str, argv: list[str]) -> int:
    if name == "run":
        return subprocess.call(argv[1:])
    sys.argv = argv
    if name == "python":
        sys.argv = argv[1:]
        if argv[1] == "-c":
            exec(argv[2], {"__name__": "__main__"})
        elif argv[1] == "-":
            sys.path.insert(0, os.getcwd())
            exec(sys.stdin.read(), {"__name__": "__main__"})
        elif argv[1] == "-m":
            sys.argv = argv[2:]
            sys.path.insert(0, os.getcwd())
            runpy.run_module(argv[2], run_name="__main__", alter_sys=True)
        else:
            sys.path.insert(0, os.path.dirname(os.path.abspath(argv[1])))
            runpy.run_path(argv[1], run_name="__main__")
        return 0
    sys.argv[0] = name
    program = {"twistd": "twisted.scripts.twistd:run", "zconsensus": "zlayer_consensus.cli:program"}[name]
    module, _, function = program.partition(":")
    getattr(importlib.import_module(module), function)()
    return 0

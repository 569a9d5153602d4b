"""Run the shell commands of the documentation verbatim and in order, on machines in separate network namespaces.

In a page, a literal block (``::``) has commands, and a ``console`` block also has their output. Numbers may differ, and
``…`` matches anything. Commands that need more than these machines are not run; a test checks that they exist.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from unittest import skipIf

from twisted.trial.unittest import SynchronousTestCase

from tests.kits.network.machines import MISSING, Machines
from tests.kits.shell_blocks import examples, normalize
from zlayer_consensus._util.version import VERSION

SKIPPED = re.compile(
    r"\b(docker|kubectl|control-plane|etcdctl|make|m pip|m venv|ssh -L|tests\.\w+|zlayer_consensus\.testing\.\w+)\b"
)
"""Commands that need other machines or take minutes. ``make compat`` runs those for etcd's programs."""
FAILED = "(failed)"
RELEASE = VERSION.partition(".dev")[0]
"""The version as the pages show it, also while it is being developed."""
STOP = '[ -z "$(jobs -p)" ] || { kill $(jobs -p); wait || true; }\n'
"""Stops the running example programs, because they all use the same ports."""
CURL = 'curl() { command curl --silent --show-error --fail "$@"; }'
"""Makes an error response a failure of the command."""
_PLAIN = r"""
curl() {  # replaces the page's ids of a session and of its cluster with the real ones
    set -- "${@/Session: 17/Session: $(cut -d, -f1 session | tr -dc 0-9)}"
    set -- "${@/Cluster: 6a1f0c7e53d84b0e9b1d2f60c4a89e11/Cluster: $(cut -d'"' -f6 session)}"
    command curl --silent --show-error "$@" | tee response
    ! grep -q '^{"session"' response || cp response session
}
touch session
zconsensus init trial --application $application node-1 node-2 node-3
zconsensus init trial --join 127.0.0.1:7001 node-4
sed -i -e '/^.tls.client/,/^$/d' -e '/^.clients/,/^$/d' trial/*/node.toml
for n in 1 2 3 4; do twistd -n --pidfile= zconsensus --config trial/node-$n/node.toml >>log.txt 2>&1 & done
zconsensus status --wait
"""


def plain_nodes(application: str) -> str:
    """Return commands that start three nodes as ``zconsensus dev`` does, and a fourth that waits to be added."""
    return f"application={application}{_PLAIN}"


def runnable(command: str, printed: str) -> str:
    """Return a command with the steps that a reader does by hand, such as waiting for a node."""
    if SKIPPED.search(command):
        return ":\n"
    if command.startswith("cat "):  # the page shows a file that the reader has
        return f"cat >{command[4:-1]} <<'END'\n{printed}END\n{command}"
    # The reader starts each node in a separate terminal, and continues when they are ready.
    if nodes := re.findall(r"(?m)^twistd -n .*--config (\S+)$", command):
        command = re.sub(r"(?m)^twistd -n .*$", r"\g<0> >>log.txt 2>&1 &", command)
        command += f"zconsensus status --wait --config {nodes[-1]} >/dev/null\n"
    command = re.sub(r"(?m)^(for n in 1 2 3; do (python|NODE=\S+)|zconsensus dev) ", rf"{STOP}\g<0>", command)
    # The cluster refuses to replace a member that was running a moment ago, and gives up a transfer whose target is
    # not elected within an election timeout. So retry.
    command = re.sub(r"(?m)^curl .*/v1/transfer$", r"""\g<0> | grep '^{"leader_id"'""", command)
    retried = r"(?m)^(zconsensus (member replace|transfer) |curl .*/v1/transfer ).*$"
    command = re.sub(retried, r"until \g<0>; do sleep 0.2; done", command)
    return re.sub(r"(?m)^curl -N .*$", r"\g<0> | sed '/^event: events/{n;q}'", command)  # the response is endless


def assert_events_happen(meanwhile: Iterable[str], typed: Sequence[tuple[str, str]]) -> None:
    """Assert that a command begins with each prefix. It may have moved to another page."""
    unused = [start for start in meanwhile if not any(command.startswith(start) for command, _ in typed)]
    assert not unused, f"no command begins with {unused}"


def script(before: str, typed: Sequence[tuple[str, str]], meanwhile: Mapping[str, str]) -> str:
    """Return a script that prints a zero byte after each example, and FAILED for each command that fails."""
    lines = [
        "set -E -o pipefail",
        f"trap 'printf \"{FAILED}\"' ERR",
        f"break() {{ printf '{FAILED}'; }}",
        before,
        "printf '\\0'",
    ]
    for command, printed in typed:
        lines += [event for start, event in meanwhile.items() if command.startswith(start)]
        lines += [runnable(command, printed), "printf '\\0'"]
    return "\n".join(lines)


@skipIf(MISSING, MISSING)
class PagesTestCase(SynchronousTestCase):
    """Each test runs the commands of some pages, one page after the other, on the same machine."""

    def follow(
        self, *pages: str | Path, before: str = "", meanwhile: Mapping[str, str] | None = None, after: str = ""
    ) -> str:
        """Run the commands of pages, and compare their output with what the pages show.

        :param before: setup commands.
        :param meanwhile: maps the prefix of a command to commands that run just before it.
        :param after: commands that run at the end, and must not fail. What they print is returned.
        """
        machines = Machines()
        self.addCleanup(machines.close)
        typed = [example for page in pages for example in examples(page)]
        assert_events_happen(meanwhile or {}, typed)
        asked = re.compile(r"(\[y/N\]|confirm): (.+)")
        answers = [f"{answer}\n" for _, shown in typed for _, answer in asked.findall(shown)]
        output_of_all = machines.type(f"{script(before, typed, meanwhile or {})}\n{after}", "".join(answers))
        printed = output_of_all.replace(VERSION, RELEASE).split("\0")
        problems = []
        for (command, shown), output in zip([(before, ""), *typed], printed, strict=False):
            expected = ".*".join(map(re.escape, normalize(asked.sub(r"\1: ", shown)).split("…")))
            # A command may fail only if the page shows its output, as it does for errors.
            if not re.search(expected, normalize(output)) or (FAILED in output and not shown):
                problems.append(f"$ {command}prints\n{output}\nand the page has\n{shown}\n")
        self.assertFalse(problems, "".join(problems))
        self.assertEqual(len(printed), len(typed) + 2, printed[-1])
        self.assertNotIn(FAILED, printed[-1] if after else "")
        return printed[-1]

    def paste(self, page: str, files: Mapping[str, str], meanwhile: Mapping[str, str], after: str = "") -> str:
        """Save files, and run the commands of a page without any further wait or retry; return what they print.

        :param after: commands that run at the end.
        """
        machines = Machines()
        self.addCleanup(machines.close)
        for name, code in files.items():
            (machines.home / name).write_text(code, encoding="utf-8")
        typed = [each for each in examples(page) if not SKIPPED.search(each[0])]
        assert_events_happen(meanwhile, typed)
        steps = [f"trap '{STOP}' EXIT"]
        for command, shown in typed:
            steps += [event for start, event in meanwhile.items() if command.startswith(start)]
            # A job on these machines only passes signals on to its program, which it cannot do with SIGKILL.
            pasted = command.replace("kill -9 %1", "kill -9 $(cat cluster/node-1/data/LOCK)")
            # Only a command whose output is shown may fail.
            steps += ["set +e" if shown else "set -e", pasted, "printf '\\0'"]
        printed = machines.type("\n".join([*steps, "set -e", after, "echo the end"]), timeout=300)
        self.assertTrue("the end" in printed, printed)
        for (command, shown), output in zip(typed, printed.split("\0")[:-1], strict=True):
            expected = ".*".join(map(re.escape, normalize(shown).split("…")))
            self.assertTrue(re.search(expected, normalize(output)), f"$ {command}{output}")
        logs = "".join(log.read_text("utf-8") for log in machines.home.glob("*.log"))
        self.assertEqual((printed + logs).count("Traceback"), sum(shown.count("Traceback") for _, shown in typed))
        return printed

    def assert_pages_are_followed(self, pages: Iterable[str], *tests: Path) -> None:
        """Assert that one of the files of tests names each of the pages that has commands to run."""
        source = "".join(path.read_text("utf-8") for path in tests)
        for page in pages:
            if not all(SKIPPED.search(command) for command, _ in examples(page)):
                self.assertRegex(source, f'"{page}("| before )')

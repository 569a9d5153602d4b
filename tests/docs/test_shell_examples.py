"""Run the shell commands of the documentation verbatim and in order, on machines in separate network namespaces.

In a page, a literal block (``::``) has commands, and a ``console`` block also has their output. Numbers may differ, and
``…`` matches anything. Commands that need more than these machines are not run; a test checks that they exist.
"""

from __future__ import annotations

import json
import re
import shlex
import subprocess
from collections.abc import Mapping, Sequence
from importlib.util import find_spec
from pathlib import Path
from textwrap import dedent
from unittest import skipIf

import pytest
from click.testing import CliRunner
from twisted.trial.unittest import SynchronousTestCase

from tests import DOCS, ROOT
from tests.kits.network.machines import INIT, MISSING, Machines
from tests.kits.shell_blocks import PAGES, edited, examples, normalize
from zlayer_consensus import ConsensusConfig
from zlayer_consensus._util.version import VERSION
from zlayer_consensus.cli import program

SKIPPED = re.compile(
    r"\b(docker|kubectl|control-plane|etcdctl|make|m pip|m venv|ssh -L|tests\.\w+|zlayer_consensus\.testing\.\w+)\b"
)
"""Commands that need other machines or take minutes. ``make compat`` runs those for etcd's programs."""
FAILED = "(failed)"
RELEASE = VERSION.partition(".dev")[0]
"""The version as the pages show it, also while it is being developed."""

CLUSTER = f"""{INIT}
zconsensus init cluster --application kv node-1=10.0.0.1 node-2=10.0.0.2 node-3=10.0.0.3 --token operator >/dev/null
"""
"""The cluster of deploy.rst."""
PLAIN = r"""
curl() {  # replaces the page's session 17 with the real id
    command curl --silent --show-error "${@/Session: 17/Session: $(tr -dc 0-9 <session)}" | tee response
    ! grep -q '^{"session"' response || cp response session
}
touch session
zconsensus init trial --application kv node-1 node-2 node-3
zconsensus init trial --join 127.0.0.1:7001 node-4
sed -i '/^.tls.client/,/^$/d' trial/*/node.toml
for n in 1 2 3 4; do twistd -n --pidfile= zconsensus --config trial/node-$n/node.toml >>log.txt 2>&1 & done
zconsensus status --wait
"""
"""Nodes without TLS for clients, as ``zconsensus dev`` starts them, and a fourth one that waits to be added."""
STOP = '[ -z "$(jobs -p)" ] || { kill $(jobs -p); wait || true; }\n'
"""Stops the running example programs, because they all use the same ports."""
CURL = 'curl() { command curl --silent --show-error --fail "$@"; }'
"""Makes an error response a failure of the command."""
FOURTH = """from embedding import shop, zc
zc.run(4, [zc.InitialMember(4, "127.0.0.1:7004", "127.0.0.1:8004")], "stock4", shop, join=["127.0.0.1:7001"])"""
"""The node that node.rst adds."""
BAD_DEPLOY = r"""
probation() {{ ssh root@10.0.0.1 "sed -i 's/^probation = .*/probation = $1/' /etc/zconsensus/node.toml"; }}
sleep() {{ command sleep 0.1; }}
probation 100
set +e
{}echo the deploy has ended with $?
set -e; kill $!
for n in 2 3; do ssh root@10.0.0.$n '! grep trim /etc/zconsensus/jobs.py'; done
until zconsensus propose add '{{"body": "meanwhile"}}'; do sleep 0.1; done
probation 1
"""
"""Wraps the tutorial's deploy of a bad release. Its probation is so long that it cannot pass on a slow machine."""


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
    # The cluster refuses to replace a member that was running a moment ago, so retry.
    command = re.sub(r"(?m)^zconsensus member replace .*$", r"until \g<0>; do sleep 0.2; done", command)
    return re.sub(r"(?m)^curl -N .*$", r"\g<0> | sed '/^event: events/{n;q}'", command)  # the response is endless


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


@pytest.mark.slow
@skipIf(MISSING, MISSING)
class DocumentedCommandTests(SynchronousTestCase):
    """Each test runs the commands of some pages, one page after the other, on the same machine."""

    def follow(self, *pages: str, before: str = "", meanwhile: Mapping[str, str] | None = None) -> None:
        """Run the commands of pages, and compare their output with what the pages show.

        :param before: setup commands.
        :param meanwhile: maps the prefix of a command to commands that run just before it.
        """
        machines = Machines()
        self.addCleanup(machines.close)
        typed = [example for page in pages for example in examples(page)]
        asked = re.compile(r"(\[y/N\]|confirm): (.+)")
        answers = [f"{answer}\n" for _, shown in typed for _, answer in asked.findall(shown)]
        output_of_all = machines.type(script(before, typed, meanwhile or {}), "".join(answers))
        printed = output_of_all.replace(VERSION, RELEASE).split("\0")
        problems = []
        for (command, shown), output in zip([(before, ""), *typed], printed, strict=False):
            expected = ".*".join(map(re.escape, normalize(asked.sub(r"\1: ", shown)).split("…")))
            # A command may fail only if the page shows its output, as it does for errors.
            if not re.search(expected, normalize(output)) or (FAILED in output and not shown):
                problems.append(f"$ {command}prints\n{output}\nand the page has\n{shown}\n")
        self.assertFalse(problems, "".join(problems))
        self.assertEqual(len(printed), len(typed) + 2, printed[-1])

    def test_quickstart_commands_print_the_documented_output(self) -> None:
        self.follow("quickstart")

    def test_tutorial_works_when_it_is_followed_word_for_word(self) -> None:
        """The reader saves files, pastes commands, runs those that init prints, and sees the worker do each job."""
        machines = Machines()
        self.addCleanup(machines.close)
        text, steps, files = PAGES["job-queue"].read_text(encoding="utf-8"), [], dict[str, str]()
        for name, diff, console, indented in re.findall(
            r"(?:as\s``(\S+)``:\n\n.*python|code-block:: (?:(diff)|(console))|\w::)\n\n((?:   .*\n|\n)+)", text
        ):
            block = dedent(indented).strip() + "\n"
            if path := "jobs.py" if diff else name:
                files[path] = edited(files[path], block) if diff else block
                steps.append(f"cat >{path} <<'END'\n{files[path]}END\n")
            elif console:
                steps.append(BAD_DEPLOY.format("".join(re.findall(r"(?m)^\$ (.*\n)", block))))
            elif "priority" in block:  # the reader waits for the reload
                steps.append(f"until {block.strip()}; do sleep 0.2; done\n")
            elif not SKIPPED.search(block):
                steps.append(block.replace("worker.py &", "worker.py >>jobs.log &").replace("; wait", "; wait || true"))
            if "zconsensus init" in block:
                steps[-1] = steps[-1].replace("workers\n", "workers >printed\n")
                steps.append(r"printf '\n[raft]\nprobation = 1\n' | tee -a queue/*/node.toml" + "\n")
                steps.append(r". <(sed -nE 's/^ +(start=|tar )/\1/p' printed)" + "\n")
            if not console and (body := re.search(r'"body": " ?(\w+)', block)):
                steps.append(f"until grep -q 'working on {body[1]}' jobs.log; do sleep 0.1; done\n")
        printed = machines.type(f"set -e; trap '{STOP}' EXIT\n{''.join(steps)}cat jobs.log", timeout=300)
        expected = [" 1 passed", *(f"^working on {each}$" for each in ("hello", "urgent", "deployed", "changed"))]
        self.assertRegex(printed, "(?ms)" + ".*".join(expected))
        [shown] = [output for _, output in examples("job-queue") if output]
        for line in shown.splitlines():  # two programs print these, in any order
            self.assertRegex(printed, re.sub(r"\w*\d\w*", r"\\w+", re.escape(line)).replace("…", ".*"))
        self.assertIn("the deploy has ended with 9", printed)

    def test_installation_and_deployment_commands_print_the_documented_output(self) -> None:
        self.follow(
            "install", "deploy", "security", before=f"{INIT}PAGE_BOOTSTRAPS=yes; cp {ROOT}/examples/toolkit/stock.py ."
        )

    def test_backup_and_maintenance_commands_print_the_documented_output(self) -> None:
        status = """
            zconsensus snapshot
            zconsensus transfer node-3
            ssh root@10.0.0.2 systemctl stop zconsensus
        """
        self.follow(
            "backup",
            "configuration",
            "command-line",
            "contrib/command-line",
            "running",
            before=f"""{CLUSTER}
                zconsensus kv put greeting hello --config cluster/node-1/node.toml
                echo logo >logo.png
                touch constraints.txt zlayer_consensus-{RELEASE}-py3-none-any.whl
            """,
            meanwhile={
                "zconsensus kv get greeting --config new": "start_nodes new",
                "twistd zconsensus --check": "for n in 1 2 3; do ssh root@10.0.0.1$n systemctl stop zconsensus; done",
                "zconsensus status\n": status,
                "zconsensus member list": "ssh root@10.0.0.2 systemctl start zconsensus",
            },
        )

    def test_troubleshooting_commands_report_the_injected_faults(self) -> None:
        port = """
            systemctl stop zconsensus; python -m http.server 8001 >/dev/null 2>&1 &
            until curl http://127.0.0.1:8001/ >page 2>&1; do sleep 0.1; done
        """
        lost = """
            kill %1; wait %1 2>/dev/null || true; systemctl start zconsensus
            ssh root@10.0.0.2 'rm -r /var/lib/zconsensus; systemctl start zconsensus'
            export ZCONSENSUS_CONFIG=cluster/node-1/node.toml
            until [[ $(zconsensus doctor) =~ 'member replace' ]]; do sleep 0.1; done
        """
        stop = """
            for n in 1 2 3 4; do zconsensus kv put key-$n value; done
            systemctl stop zconsensus
        """
        damage = r"""
            at=$(zconsensus log dump /var/lib/zconsensus | sed -nE 's/^ *@([0-9]+) +batch.*/\1/p' | tail -3 | head -1)
            segment=$(ls /var/lib/zconsensus/wal/*.seg | tail -1)
            printf x | dd of=$segment bs=1 seek=$((at + 70)) conv=notrunc status=none
        """
        self.follow(
            "troubleshooting",
            "disaster before lost-majority",
            "log-tool",
            before=CLUSTER,
            meanwhile={
                "zconsensus doctor --endpoints": "ssh root@10.0.0.2 systemctl stop zconsensus",
                "zconsensus doctor --config": port,
                "zconsensus member replace": lost,
                "zconsensus certs": "ssh root@10.0.0.2 systemctl stop zconsensus",
                "zconsensus log stat": stop,
                "systemctl stop zconsensus\nmv": damage,
            },
        )

    def test_recovery_commands_print_the_documented_output_after_a_majority_is_lost(self) -> None:
        """Of three nodes, one is lost, and one is damaged. Only the third has the last write in an intact log."""
        disaster = r"""
            export ZCONSENSUS_CONFIG=cluster/node-1/node.toml
            zconsensus transfer node-1; zconsensus kv put colour red; zconsensus snapshot
            ssh root@10.0.0.3 systemctl stop zconsensus
            for n in 1 2 3 4 5 6; do zconsensus kv put key-$n value; done
            zconsensus kv put colour blue
            unset ZCONSENSUS_CONFIG
        """
        damage = r"""
            ssh root@10.0.0.2 '
                cd /var/lib/zconsensus
                # As after a crash. The snapshot of the clean stop would cover the damage.
                rm -r snap/$(ls snap | sort -n | tail -1)
                at=$(zconsensus log dump . | sed -nE "s/^ *@([0-9]+) +batch.*/\1/p" | tail -4 | head -1)
                printf "\356" | dd of=$(ls wal/*.seg | tail -1) bs=1 seek=$((at + 70)) conv=notrunc status=none
            '
        """
        meanwhile = {"mkdir -m 700 rescue": damage, "zconsensus status --wait": "start_nodes cluster"}
        self.follow("disaster from lost-majority", before=f"{CLUSTER}{disaster}", meanwhile=meanwhile)

    def test_http_requests_get_the_documented_responses(self) -> None:
        self.follow(
            "http-api", "etcd-protocol", "keys", before=f"{PLAIN}cp {ROOT}/examples/contrib/store/next_number.py ."
        )

    def test_example_programs_run_with_the_documented_commands(self) -> None:
        before = f"{CURL}; trap '{STOP}' EXIT; cp {ROOT}/examples/*/*.{{py,tac}} ."
        fourth = f"""
            {STOP}
            for n in 1 2 3; do python embedding.py $n >stock$n.log & done
            zconsensus status --wait --endpoints 127.0.0.1:8001 >/dev/null
            echo '{FOURTH}' >fourth.py
            python fourth.py >stock4.log &
            until curl http://127.0.0.1:8004/v1/status >page 2>&1; do sleep 0.2; done
        """
        self.follow("examples", "node", before=before, meanwhile={'curl --json \'{"id": 4': fourth})

    def test_nodes_join_by_themselves_with_the_documented_commands(self) -> None:
        before = f"trap '{STOP}' EXIT; cp {ROOT}/examples/toolkit/fleet*.py ."
        promoted = "until [ $(zconsensus member list | grep -c voter) = 3 ]; do sleep 0.2; done"
        self.follow("joining", before=before, meanwhile={"zconsensus member list": promoted})

    def test_calls_of_a_state_machine_in_json_work_at_the_nodes_of_zconsensus_dev(self) -> None:
        before = f"""{CURL}; trap '{STOP}' EXIT; cp {ROOT}/examples/toolkit/stock_v2.py .
            zconsensus dev stock_v2:application >dev.log &
            until grep -q 'is ready' dev.log; do sleep 0.2; done
        """
        self.follow("clients", before=before)

    def test_calls_of_a_class_in_json_work_at_the_nodes_of_zconsensus_dev(self) -> None:
        before = f"""{CURL}; trap '{STOP}' EXIT; cp {ROOT}/examples/contrib/classes/seats.py .
            zconsensus dev seats:Seats >dev.log &
            until grep -q 'is ready' dev.log; do sleep 0.2; done
        """
        self.follow("class-clients", before=before)

    def paste(self, page: str, files: Mapping[str, str], meanwhile: Mapping[str, str], after: str = "") -> str:
        """Save files, and run the commands of a page without any further wait or retry; return what they print.

        :param after: commands that run at the end.
        """
        machines = Machines()
        self.addCleanup(machines.close)
        for name, code in files.items():
            (machines.home / name).write_text(code, encoding="utf-8")
        typed = [each for each in examples(page) if not SKIPPED.search(each[0])]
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

    def test_readme_commands_succeed_when_pasted_unchanged(self) -> None:
        text = PAGES["README"].read_text(encoding="utf-8")
        files = dict(re.findall(r"(?s)Save this as `(\S+)`:\n\n```python\n(.*?)```", text))
        [durable] = re.findall(r"(?s)```python\n(    .*?)```", text)
        self.assertEqual(len(files) + 1, text.count("```python"))
        files["durable.py"] = re.sub(r"    log_store = .*\n.*\n", durable, files["quickstart.py"])
        in_the_text = "python quickstart.py; python durable.py; python durable.py"
        printed = self.paste("README", files, {}, in_the_text).replace("\0", "")
        expected = ["^3$", "^7$", "1 in stock$", "^PASSED", " 1 passed", "^3\n3\n6$"]
        self.assertRegex(printed, "(?ms)" + ".*".join(expected))
        self.assertNotRegex(printed, "(?im)^error: ")  # set -e misses commands that run in the background

    def test_toolkit_tutorial_works_when_it_is_followed_word_for_word(self) -> None:
        text = PAGES["toolkit"].read_text(encoding="utf-8")
        block = r"\n\n((?:   .*\n|\n)+)"
        files = {name: dedent(code) for name, code in re.findall(rf"as\s``(\S+)``:\n\n.*python{block}", text)}
        durable, bug, fix = (dedent(each).strip("\n") + "\n" for each in re.findall(f"code-block:: diff{block}", text))
        files["edited.py"] = edited(files["one_node.py"], durable)
        files["bug.py"] = edited(files["stock.py"], bug)
        files["fix.py"] = edited(files["bug.py"], fix)
        meanwhile = {
            "python one_node.py &&": "mv edited.py one_node.py",
            "kill $(jobs -p); wait": "cat *.log >earlier.log; cp bug.py stock.py",  # the restart empties the logs
            "zconsensus log replay cluster/node-1/data --application stock:application --state": "cp fix.py stock.py",
        }
        printed = self.paste("toolkit", files, meanwhile)
        expected = ["^3 apples$", "^3 apples\n6 apples$", "^2 apples$", "^3$", "^7$", "^KeyError", "^2$"]
        self.assertRegex(printed.replace("\0", ""), "(?ms)" + ".*".join(expected))

    def test_every_page_with_commands_has_a_test(self) -> None:
        source = "".join(
            path.read_text("utf-8") for path in (Path(__file__), ROOT / "tests" / "contrib" / "compat" / "_page.py")
        )
        for page in PAGES:
            if not all(SKIPPED.search(command) for command, _ in examples(page)):
                self.assertRegex(source, f'"{page}("| before )')


class PageNameTests(SynchronousTestCase):
    def test_no_two_pages_have_the_same_name(self) -> None:
        """The tests find a page by its name alone, and would leave out the other one."""
        self.assertEqual(set(PAGES.values()), {ROOT / "README.md", *DOCS.rglob("*.rst")})


class ReadmeTests(SynchronousTestCase):
    def test_table_of_settings_has_the_defaults(self) -> None:
        text = PAGES["README"].read_text(encoding="utf-8")
        settings = re.findall(r'\| `(\w+)`[^|]* \| `?("\w+"|[0-9.]+)`? ', text)
        self.assertEqual(len(settings), 8)
        for name, default in settings:
            self.assertEqual(getattr(ConsensusConfig(), name), json.loads(default), name)


class MovedKeysTests(SynchronousTestCase):
    def test_check_for_moved_keys_ends_with_the_mirror_and_succeeds_only_for_equal_stores(self) -> None:
        [check] = [command for command, _ in examples("etcd") if "kill $mirror" in command]
        for etcdctl, is_same in (("echo keys", True), ("return 1", False), ('echo "$2"', False)):
            setup = f"etcdctl() {{ {etcdctl}; }}; true & mirror=$!; wait"
            ended = subprocess.run(["bash", "-c", f"{setup}\n{check}"], capture_output=True, timeout=30, check=False)
            self.assertEqual((ended.returncode == 0, b"have moved" in ended.stdout), (is_same, is_same), etcdctl)


class DocumentedOptionTests(SynchronousTestCase):
    @pytest.mark.slow
    def test_documented_commands_and_options_exist(self) -> None:
        """Every command in the documentation exists, even if it is only mentioned in the text or is too slow to run."""
        makefile = (ROOT / "Makefile").read_text(encoding="utf-8")
        for page, path in PAGES.items():
            text = path.read_text(encoding="utf-8")
            commands = [" ".join(each.split()) for each in re.findall(r"``((?:zconsensus|make) [^`]+)``", text)]
            commands += [line for command, _ in examples(page) for line in command.replace("\\\n", "").splitlines()]
            for command in commands:
                for arguments in re.findall(r"(?<!chgrp )\bzconsensus ([a-z]+(?=\s|$)(?:'[^']*'|[^|>;&)])*)", command):
                    # The help is shown before anything is done, but after unknown commands and options are refused.
                    # In the text, the last option may lack its value.
                    words = shlex.split(arguments.partition(" -- ")[0], comments=True)
                    words += ["value"] if words[-1].startswith("-") else []
                    found = CliRunner().invoke(program, [*words, "--help"])
                    self.assertEqual(found.exit_code, 0, f"{page}: {command}: {found.output}")
                for target in re.findall(r"^make (?:[A-Z]+=\S+ )*([a-z]+)", command):
                    self.assertIn(f"\n{target}: ", makefile, f"{page}: {command}")
                for module in re.findall(r"python3? -m ([\w.]+)", command):
                    self.assertIsNotNone(find_spec(module), f"{page}: {command}")

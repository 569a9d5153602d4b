"""Runs the shell commands in the pages of contrib."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path
from textwrap import dedent

import pytest
from twisted.trial.unittest import SynchronousTestCase

from tests import ROOT
from tests.kits.documented_commands import CURL, SKIPPED, STOP, PagesTestCase, plain_nodes
from tests.kits.network.machines import Machines
from tests.kits.shell_blocks import PAGES, edited, examples, is_of_contrib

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
CLIENT = "with blocking.ApplicationClient(Jobs{}) as client:"
"""A line of the tutorial's worker, with a place for further arguments."""
SAVED_OR_PASTED = r"(?:as\s``(\S+)``:\n\n.*python|code-block:: (?:(diff)|(console))|\w::)\n\n((?:   .*\n|\n)+)"
"""A block of a tutorial: the name of the file to save, whether it is a diff or shows output, and its text."""
WITHOUT_SQLALCHEMY = """python - <<'END'
import sys
sys.modules["sqlalchemy"] = sys.modules["apsw"] = None
from zlayer_consensus import blocking
from zlayer_consensus.contrib import replicated
from zlayer_consensus.contrib.replicated.sqlite import ReplicatedDatabase

class Bookshop(ReplicatedDatabase):
    @replicated.command
    def add(self, title: str, author: str) -> int: ...

with blocking.ApplicationClient(Bookshop) as client:
    print("without SQLAlchemy:", client.propose(Bookshop.add("Kipps", "Wells")))
END
"""


@pytest.mark.slow
class DocumentedCommandTests(PagesTestCase):
    def test_quickstart_commands_print_the_documented_output(self) -> None:
        self.follow("store before store-client")

    def test_tutorial_works_when_it_is_followed_word_for_word(self) -> None:
        """The reader saves files, pastes commands, runs those that init prints, and sees the worker do each job."""
        machines = Machines()
        self.addCleanup(machines.close)
        text, steps, files = PAGES["job-queue"].read_text(encoding="utf-8"), [], dict[str, str]()
        for name, diff, console, indented in re.findall(SAVED_OR_PASTED, text):
            block = dedent(indented).strip() + "\n"
            if "kill -9" in block:  # dev ends all nodes if one ends before it has seen them ready
                steps.append("until grep -q 'is ready' dev.log; do sleep 0.1; done\n")
            if name == "worker.py":  # a call may have to outlast a reload
                block = edited(block, f"-{CLIENT.format('')}\n+{CLIENT.format(', timeout=300')}\n")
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

    def test_sqlite_file_gets_to_three_nodes_and_a_search_when_its_page_is_followed(self) -> None:
        machines = Machines()
        self.addCleanup(machines.close)
        steps = []
        files = {}
        for name, diff, console, indented in re.findall(SAVED_OR_PASTED, PAGES["sqlite"].read_text(encoding="utf-8")):
            block = dedent(indented).strip() + "\n"
            if name or diff:
                path = name or "bookshop.py"
                files[path] = edited(files[path], block) if diff else block
                steps.append(f"cat >{path} <<'END'\n{files[path]}END\n")
            elif console:
                steps += [*re.findall(r"(?m)^\$ (.*\n)", block), WITHOUT_SQLALCHEMY]
            elif not SKIPPED.search(block):
                steps.append(re.sub(r"; wait.*", r"\g<0> || true", block).replace("|| break", "|| exit"))
            if "zconsensus restore" in block:
                steps.append(r"printf '\n[raft]\nprobation = 1\n' | tee -a cluster/*/node.toml" + "\n")

        printed = machines.type(f"set -e; trap '{STOP}' EXIT\n{''.join(steps)}echo the end", timeout=300)
        [shown] = [output.strip() for _, output in examples("sqlite") if output]
        both = "['The Time Machine', 'The War of the Worlds']"
        expected = [both, shown, "without SQLAlchemy: 3", " 1 passed", "the end"]
        self.assertRegex(printed, "(?s)" + ".*".join(map(re.escape, expected)))

    def test_calls_of_a_class_in_json_work_at_the_nodes_of_zconsensus_dev(self) -> None:
        before = f"""{CURL}; trap '{STOP}' EXIT; cp {ROOT}/examples/contrib/classes/seats.py .
            zconsensus dev seats:Seats >dev.log &
            until grep -q 'is ready' dev.log; do sleep 0.2; done
        """
        self.follow("classes", before=before)

    def test_http_requests_get_the_documented_responses(self) -> None:
        before = f"{plain_nodes('kv')}cp {ROOT}/examples/contrib/store/next_number.py ."
        pages = "store-reference from store-routes", "etcd before moving-keys", "store from store-client"
        self.follow(*pages, before=before)

    def test_commands_of_the_store_print_the_documented_output(self) -> None:
        before = f"""trap '{STOP}' EXIT
            {plain_nodes("kv")}
            export ZCONSENSUS_CONFIG=trial/node-1/node.toml
            zconsensus kv put greeting hello
            echo logo >logo.png
        """
        self.follow("store-reference before store-routes", "coordination", before=before)

    def test_example_programs_run_with_the_documented_commands(self) -> None:
        before = f"{CURL}; trap '{STOP}' EXIT; cp {ROOT}/examples/contrib/*/*.py ."
        self.follow(ROOT / "examples" / "contrib" / "README.md", before=before)

    def test_every_page_with_commands_has_a_test(self) -> None:
        pages = [name for name, path in PAGES.items() if is_of_contrib(path)]
        self.assert_pages_are_followed(pages, Path(__file__), ROOT / "tests" / "contrib" / "compat" / "_page.py")


class MovedKeysTests(SynchronousTestCase):
    def test_check_for_moved_keys_ends_with_the_mirror_and_succeeds_only_for_equal_stores(self) -> None:
        [check] = [command for command, _ in examples("etcd") if "kill $mirror" in command]
        for etcdctl, is_same in (("echo keys", True), ("return 1", False), ('echo "$2"', False)):
            setup = f"etcdctl() {{ {etcdctl}; }}; true & mirror=$!; wait"
            ended = subprocess.run(["bash", "-c", f"{setup}\n{check}"], capture_output=True, timeout=30, check=False)
            self.assertEqual((ended.returncode == 0, b"have moved" in ended.stdout), (is_same, is_same), etcdctl)

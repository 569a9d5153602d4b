"""Runs the shell commands in the README and in the toolkit's pages."""

from __future__ import annotations

import re
import shlex
from importlib.util import find_spec
from pathlib import Path
from textwrap import dedent

import pytest
from click.testing import CliRunner
from twisted.trial.unittest import SynchronousTestCase

from tests import DOCS, ROOT
from tests.kits.documented_commands import CURL, RELEASE, STOP, PagesTestCase, plain_nodes
from tests.kits.network.machines import INIT
from tests.kits.shell_blocks import PAGES, edited, examples, is_of_contrib
from zlayer_consensus.cli import program

STOCK = f"cp {ROOT}/examples/toolkit/stock_v2.py .; export PYTHONPATH=$PWD"
"""Gives the reader the application of the pages on operating a cluster."""
CLUSTER = f"""{INIT}{STOCK}
add() {{ zconsensus propose Add '{{"item": "apple", "count": 1}}' "$@"; }}
zconsensus init cluster node-1=10.0.0.1 node-2=10.0.0.2 node-3=10.0.0.3 --token operator \\
    --application stock_v2:application >/dev/null
"""
"""The cluster of deploy.rst."""
FOURTH = """from embedding import shop, zc
zc.run(4, [zc.InitialMember(4, "127.0.0.1:7004", "127.0.0.1:8004")], "stock4", shop, join=["127.0.0.1:7001"])"""
"""The node that node.rst adds."""
BLOCK = r"\n\n((?:   .*\n|\n)+)"
"""The text of a block of code, after the line of its directive."""


def saved_files(page: str) -> dict[str, str]:
    """Return the programs that a page has the reader save, by their names."""
    text = PAGES[page].read_text(encoding="utf-8")
    return {name: dedent(code) for name, code in re.findall(rf"as\s``(\S+)``:\n\n.*python{BLOCK}", text)}


def diffs(page: str) -> list[str]:
    """Return the changes that a page has the reader make."""
    text = PAGES[page].read_text(encoding="utf-8")
    return [dedent(each).strip("\n") + "\n" for each in re.findall(f"code-block:: diff{BLOCK}", text)]


@pytest.mark.slow
class DocumentedCommandTests(PagesTestCase):
    def test_installation_and_deployment_commands_print_the_documented_output(self) -> None:
        self.follow(
            "deploy",
            "containers",
            "security",
            before=f"{INIT}PAGE_BOOTSTRAPS=yes; cp {ROOT}/examples/toolkit/stock.py .",
        )

    def test_backup_and_maintenance_commands_print_the_documented_output(self) -> None:
        status = """
            zconsensus snapshot
            until zconsensus transfer node-3; do sleep 0.2; done
            ssh root@10.0.0.2 systemctl stop zconsensus
        """
        self.follow(
            "backup",
            "configuration",
            "command-line",
            "upgrade",
            "members before self-joining",
            before=f"""{CLUSTER}
                add --config cluster/node-1/node.toml
                touch constraints.txt zlayer_consensus-{RELEASE}-py3-none-any.whl
            """,
            meanwhile={
                "zconsensus query Count --config new": "start_nodes new",
                "twistd zconsensus --check": "for n in 1 2 3; do ssh root@10.0.0.1$n systemctl stop zconsensus; done",
                "zconsensus status\n": status,
                "zconsensus member list": "ssh root@10.0.0.2 systemctl start zconsensus",
            },
        )

    def test_troubleshooting_commands_report_the_injected_faults(self) -> None:
        down = """
            ssh root@10.0.0.2 systemctl stop zconsensus
            add --config cluster/node-1/node.toml >/dev/null  # waits for a leader
        """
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
        # The page shows a record with a single command. A follower that lags writes several entries at once.
        stop = """
            until zconsensus log dump /var/lib/zconsensus | grep -A1 ' 1 entry ' | grep ' command '; do add; done
            systemctl stop zconsensus
        """
        damage = r"""
            at=$(zconsensus log dump /var/lib/zconsensus | sed -nE 's/^ *@([0-9]+) +batch.*/\1/p' | tail -3 | head -1)
            segment=$(ls /var/lib/zconsensus/wal/*.seg | tail -1)
            printf x | dd of=$segment bs=1 seek=$((at + 70)) conv=notrunc status=none
        """
        self.follow(
            "troubleshooting",
            "lost-data before lost-majority",
            "log-tool",
            before=CLUSTER,
            meanwhile={
                "zconsensus doctor --endpoints": down,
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
            until zconsensus transfer node-1; do sleep 0.2; done
            add; zconsensus snapshot
            ssh root@10.0.0.3 systemctl stop zconsensus
            for n in 1 2 3 4 5 6; do add; done
            zconsensus propose Add '{"item": "pear", "count": 1}'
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
        self.follow("lost-data from lost-majority", before=f"{CLUSTER}{disaster}", meanwhile=meanwhile)

    def test_wrong_write_is_undone_although_the_cluster_has_been_restarted_since(self) -> None:
        mistake = """
            export ZCONSENSUS_CONFIG=cluster/node-1/node.toml
            zconsensus propose Add '{"item": "apple", "count": 7}'
            zconsensus propose Add '{"item": "apple", "count": -7}'
            for n in 1 2 3; do ssh root@10.0.0.$n systemctl stop zconsensus; done
            for n in 1 2 3; do ssh root@10.0.0.$n systemctl start zconsensus; done
            zconsensus status --wait
            zconsensus propose Add '{"item": "pear", "count": 2}'
            replay() { zconsensus log replay "$@" --application stock_v2:application; }
            until [[ $(replay /var/lib/zconsensus --from 1) =~ "item='pear'" ]]; do sleep 0.1; done
            unset ZCONSENSUS_CONFIG
        """
        index = "replay rescue/log.backup | awk '/=-7/ && !seen++ {print $1}'"
        meanwhile = {
            "zconsensus log replay rescue/log.backup --application stock_v2:application \\": f"wrong=$({index})",
            "zconsensus status --wait": "start_nodes cluster",
        }
        self.follow("undo", before=f"{CLUSTER}{mistake}", meanwhile=meanwhile)

    def test_later_commands_with_nested_classes_enums_bytes_and_unions_are_proposed_again_after_an_undo(self) -> None:
        """The reader's application has further commands here. In the end, only the wrong write is missing."""
        orders = CLUSTER.replace(
            f"cp {ROOT}/examples/toolkit/stock_v2.py .",
            f"cp {ROOT}/tests/kits/applications/stock_orders.py stock_v2.py",
        )
        mistake = """
            export ZCONSENSUS_CONFIG=cluster/node-1/node.toml
            zconsensus propose Add '{"item": "apple", "count": 7}'
            zconsensus propose Resize '{"size": "s"}'
            zconsensus propose Add '{"item": "apple", "count": -7}'
            zconsensus propose Add '{"item": "pear", "count": 2}'
            zconsensus propose Add '{"item": "apple", "count": -1}' || true  # it is refused, and would succeed later
            zconsensus propose Order '{"lines": [{"item": "fig", "size": "l"}], "payment": {"Card": {"token": "/wA="}}}'
            zconsensus propose Order '{"lines": [], "payment": {"Cash": {"amount": "1.10"}}, "within": "PT1H"}'
            zconsensus propose Resize '{"size": "l"}'
            replay() { zconsensus log replay "$@" --application stock_v2:application; }
            until [[ $(replay /var/lib/zconsensus --from 1) =~ "Resize(size=<Size.LARGE" ]]; do sleep 0.1; done
            replay /var/lib/zconsensus --state | sed "s/'apple'] = 0/'apple'] = 7/" >expected
            unset ZCONSENSUS_CONFIG
        """
        index = "replay rescue/log.backup | awk '/=-7/ && !seen++ {print $1}'"
        meanwhile = {
            "zconsensus log replay rescue/log.backup --application stock_v2:application \\": f"wrong=$({index})",
            "zconsensus status --wait": "start_nodes cluster",
        }
        compare = "zconsensus backup new.backup; replay new.backup --state | diff expected -; grep token expected"
        printed = self.follow("undo", before=f"{orders}{mistake}", meanwhile=meanwhile, after=compare)
        self.assertIn("state.others[1].payment.token = b'\\xff\\x00'", printed)

    def test_http_requests_get_the_documented_responses(self) -> None:
        # The history is empty until the node has taken its first sample.
        sampled = """
            events() { command curl --silent --max-time 1 -H @header http://127.0.0.1:8001/v1/events; }
            until [[ $(events) =~ 'data: [{"seconds"' ]]; do sleep 0.1; done
        """
        before = f"{STOCK}; {plain_nodes('stock_v2:application')}"
        self.follow("http-api", before=before, meanwhile={"curl -N": sampled})

    def test_example_programs_run_with_the_documented_commands(self) -> None:
        before = f"{CURL}; trap '{STOP}' EXIT; cp {ROOT}/examples/toolkit/*.{{py,tac}} ."
        fourth = f"""
            {STOP}
            for n in 1 2 3; do python embedding.py $n >stock$n.log & done
            zconsensus status --wait --endpoints 127.0.0.1:8001 >/dev/null
            echo '{FOURTH}' >fourth.py
            python fourth.py >stock4.log &
            until curl http://127.0.0.1:8004/metrics >page 2>&1; do sleep 0.2; done
        """
        self.follow("node", before=before, meanwhile={"zconsensus token": fourth})

    def test_nodes_join_by_themselves_with_the_documented_commands(self) -> None:
        before = f"trap '{STOP}' EXIT; cp {ROOT}/examples/toolkit/fleet*.py ."
        promoted = "until [ $(zconsensus member list | grep -c voter) = 3 ]; do sleep 0.2; done"
        self.follow("members from self-joining", before=before, meanwhile={"zconsensus member list": promoted})

    def test_calls_of_a_state_machine_in_json_work_at_the_nodes_of_zconsensus_dev(self) -> None:
        before = f"""{CURL}; trap '{STOP}' EXIT; cp {ROOT}/examples/toolkit/stock_v2.py .
            zconsensus dev stock_v2:application >dev.log &
            until grep -q 'is ready' dev.log; do sleep 0.2; done
        """
        self.follow("clients", before=before)

    def test_scheduler_runs_jobs_with_the_documented_commands(self) -> None:
        before = f"trap '{STOP}' EXIT; cp {ROOT}/examples/toolkit/*.py ."
        meanwhile = {
            "zconsensus query Running": "until [[ $(zconsensus query Running) =~ sleep ]]; do sleep 0.2; done",
            "zconsensus query History": "until [[ $(zconsensus query History) =~ exit_code ]]; do sleep 0.2; done",
        }
        self.follow("scheduler", before=before, meanwhile=meanwhile)

    def test_agent_runs_a_service_with_the_documented_commands(self) -> None:
        before = f"trap '{STOP}' EXIT; cp {ROOT}/examples/toolkit/*.py ."
        meanwhile = {"grep 'is up'": "until grep -q 'is up' agent.log; do sleep 0.2; done"}
        self.follow("services", before=before, meanwhile=meanwhile)

    def test_readme_commands_succeed_when_pasted_unchanged(self) -> None:
        text = PAGES["README"].read_text(encoding="utf-8")
        files = dict(re.findall(r"(?s)Save this as `(\S+)`:\n\n```python\n(.*?)```", text))
        self.assertEqual(len(files), text.count("```python"))
        printed = self.paste("README", files, {}).replace("\0", "")
        expected = ["^3$", "^7$", r"count=4\) by operator -> 7$", "^3\n6$", "^PASSED", " 1 passed"]
        self.assertRegex(printed, "(?ms)" + ".*".join(expected))
        self.assertNotRegex(printed, "(?im)^error: ")  # set -e misses commands that run in the background

    def test_toolkit_tutorial_works_when_it_is_followed_word_for_word(self) -> None:
        files = saved_files("tutorial")
        [durable] = diffs("tutorial")
        files["edited.py"] = edited(files["one_node.py"], durable)
        printed = self.paste("tutorial", files, {"python one_node.py &&": "mv edited.py one_node.py"})
        expected = ["^3 apples$", "^3 apples\n6 apples$", "^2 apples$", "^3$"]
        self.assertRegex(printed.replace("\0", ""), "(?ms)" + ".*".join(expected))

    def test_practice_of_repairs_works_when_it_is_followed_word_for_word(self) -> None:
        files = saved_files("tutorial")
        bug, fix = diffs("practice")
        files["bug.py"] = edited(files["stock.py"], bug)
        files["fix.py"] = edited(files["bug.py"], fix)
        meanwhile = {
            "kill $(jobs -p); wait": "cat *.log >earlier.log; cp bug.py stock.py",  # the restart empties the logs
            "zconsensus log replay cluster/node-1/data --application stock:application --state": "cp fix.py stock.py",
        }
        printed = self.paste("practice", files, meanwhile)
        expected = ["^3$", "^7$", "^KeyError", "^2$"]
        self.assertRegex(printed.replace("\0", ""), "(?ms)" + ".*".join(expected))

    def test_every_page_with_commands_has_a_test(self) -> None:
        pages = [name for name, path in PAGES.items() if not is_of_contrib(path)]
        self.assert_pages_are_followed(pages, Path(__file__))


class PageNameTests(SynchronousTestCase):
    def test_no_two_pages_have_the_same_name(self) -> None:
        """The tests find a page by its name alone, and would leave out the other one."""
        self.assertEqual(set(PAGES.values()), {ROOT / "README.md", *DOCS.rglob("*.rst")})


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
                    self.assertTrue(re.search(rf"(?m)^{target}::? ", makefile), f"{page}: {command}")
                for module in re.findall(r"python3? -m ([\w.]+)", command):
                    self.assertIsNotNone(find_spec(module), f"{page}: {command}")

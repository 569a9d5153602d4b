"""The help and the summaries of ``zconsensus log`` are complete, and claim only what is known."""

from __future__ import annotations

from tests.kits.simulated_nodes.real_files import LibraryTestCase


class WordingTests(LibraryTestCase):
    def test_help_cuts_no_summary_short(self) -> None:
        commands = self.run_log("--help", terminal_width=78).output.partition("Commands:")[2]
        self.assertIn("verify", commands)
        self.assertNotIn("...", commands)

    def test_help_of_dump_says_that_commands_are_masked(self) -> None:
        self.assertIn("Commands are masked", self.run_log("dump", "--help").output)

    def test_first_entry_of_a_cluster_is_shown_without_a_time(self) -> None:
        self.start()
        self.lend()
        self.assertRegex(self.run_log("stat", self.data).output, r"time +from the bootstrap to 20")
        self.assertNotIn("time 0", self.run_log("dump", self.data).output)

    def test_verdict_says_that_the_application_was_not_tried(self) -> None:
        self.start()
        for command in ("verify", "stat"):
            output = self.run_log(command, self.data).output
            self.assertIn("the application was not tried", output)
            self.assertNotRegex(output, "succeeds|would start")

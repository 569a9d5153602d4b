"""A test of the scheduler. Run it with: python -m twisted.trial test_scheduler"""

from scheduler import Running, Submit, application, run_worker
from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase

from zlayer_consensus.testing import Cluster


class SchedulerTests(SynchronousTestCase):
    def test_job_of_a_node_that_is_cut_off_stops_before_it_starts_elsewhere(self):
        events = []

        def main(node):
            async def run_job(job, lease):
                events.append(("start", node.node_id))
                try:
                    await Deferred()  # until it is cancelled
                finally:
                    events.append(("stop", node.node_id))

            return run_worker(node, str(node.node_id), run_job)

        cluster = self.enterContext(Cluster(application.replace(main=main)))
        cluster.propose(Submit("backup"))
        first = int(cluster.wait_until(Running())[0].worker)

        cluster.partition([first])
        cluster.advance(20)
        second = int(cluster.query(Running())[0].worker)
        self.assertNotEqual(second, first)
        self.assertEqual(events, [("start", first), ("stop", first), ("start", second)])

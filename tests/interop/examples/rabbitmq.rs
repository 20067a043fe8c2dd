//! Tests the order pipeline on a RabbitMQ cluster.

use corriere_tests::rabbitmq::RabbitMq;

use crate::examples::data_set::DataSet;
use crate::examples::distributed::DistributedRun;

#[test]
#[ignore = "needs RabbitMQ; run `cargo xtask release-check slow`"]
fn every_order_gets_its_email_when_the_queue_leader_is_killed() {
    let mut cluster = RabbitMq::start(3, &std::env::temp_dir(), "");
    // All processes connect to the first node, which therefore leads the queues that they declare.
    let url = format!(
        "failover:({})?randomize=false",
        [0, 1, 2].map(|node| cluster.url(node)).join(",")
    );
    let mut run = DistributedRun::with_workers_ready(&url, DataSet::sample(), 6, || {
        let is_replicated = |_| {
            let queues = cluster.control(0, "list_queues name leader online");
            queues.lines().any(|line| {
                line.starts_with("shop.orders\tnode0@localhost\t") && line.split(',').count() == 3
            })
        };
        assert!(
            (0..20).any(is_replicated),
            "node 0 should lead three replicas of the order queue"
        );
    });
    run.wait_for_emails(run.expected_emails() / 4);
    cluster.kill(0);
    run.finish();
}

//! A promoted replica that has lagged issues the ids of the old primary again.

use super::*;

/// A primary, and a promoted replica that misses whatever happens after [`Self::cut_off_replica`].
struct Pair {
    primary: Database,
    replica: Option<Database>,
    address: FaultProxy,
}

impl Pair {
    async fn start() -> Self {
        let primary = Database::postgres();
        let address = FaultProxy::start(&format!("tcp://127.0.0.1:{}", primary.port())).await;
        Self {
            primary,
            replica: None,
            address,
        }
    }

    /// Returns a process whose connections follow the failover.
    fn process(&self) -> Peer {
        let direct = format!("127.0.0.1:{}", self.primary.port());
        let url = self
            .primary
            .url()
            .replace(&direct, self.address.url().trim_start_matches("tcp://"));
        Schema("jobs").process_at(&url, "")
    }

    /// Promotes a copy of the primary, whose sequences continue exactly where the primary's do.
    fn cut_off_replica(&mut self) {
        let align = "SELECT setval('jobs.' || sequencename, 1000) FROM pg_sequences WHERE schemaname = 'jobs'";
        self.primary.execute("corriere", align);
        let replica = self.primary.start_replica();
        assert_eq!(replica.execute("postgres", "SELECT pg_promote()"), "t");
        self.replica = Some(replica);
    }

    fn replica(&self) -> &Database {
        self.replica.as_ref().unwrap()
    }

    fn fail_over(&self) {
        self.address
            .set_target(&format!("tcp://127.0.0.1:{}", self.replica().port()));
        self.address.cut();
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn handler_from_before_a_failover_cannot_delete_a_new_message_with_its_id() {
    let mut pair = Pair::start().await;
    let process = pair.process();
    let holder = consumer(&process, 0).await;
    pair.cut_off_replica();
    send(&process, ["old"]).await;
    let old = next(&holder).await;

    pair.fail_over();
    assert!(available(&holder).await.is_empty());
    let newcomer = Schema("jobs").process_at(&pair.replica().url(), "");
    send(&newcomer, ["new"]).await;

    // The holder may lose its connection here. It never acknowledges the new message.
    _ = or_timeout(holder.receive()).await;
    _ = or_timeout(old.acknowledge()).await;
    _ = or_timeout(holder.session().connection().close()).await;
    assert_eq!(
        pair.replica()
            .execute("corriere", "SELECT id FROM jobs.queue_messages"),
        "1001"
    );
    assert_eq!(
        text(next(&consumer(&newcomer, 0).await).await.message()),
        "new"
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn clients_and_consumers_of_the_new_primary_share_no_id_with_those_of_the_old() {
    let mut pair = Pair::start().await;
    pair.process().connect("").await.close().await.unwrap();
    pair.cut_off_replica();

    let _old = consumer(&pair.process(), 0).await;
    let _new = consumer(&Schema("jobs").process_at(&pair.replica().url(), ""), 0).await;

    // A shared client id would pass one client's receipt off as the commit of the other's send.
    for select in [
        "SELECT client FROM jobs.queue_consumers",
        "SELECT id FROM jobs.queue_consumers",
    ] {
        assert_ne!(
            pair.primary.execute("corriere", select),
            pair.replica().execute("corriere", select)
        );
    }
}

/// A pooler can switch servers without breaking a connection.
#[tokio::test]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn consumer_compares_its_claims_with_another_server_although_no_connection_has_failed() {
    let schema = Schema("seamless_failover");
    let process = schema.process("");
    let holder = consumer(&process, 0).await;
    send(&process, ["job"]).await;

    // The new server has missed the end of this claim.
    schema.sql(
        "UPDATE queue_messages SET state = 'claimed', consumer = (SELECT id FROM queue_consumers); \
         UPDATE queue_consumers SET server_started_at = 'epoch'",
    );
    assert_eq!(available(&holder).await, ["job"]);
}

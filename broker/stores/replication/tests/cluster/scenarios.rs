//! Forming a cluster, changing its members, and rejecting the wrong ones.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use corriere_broker_journal::JournalStore;
use corriere_broker_replication::{
    ClusterClient, Error, Member, Node, ReplicatedStore, Tls, promote,
};
use corriere_broker_simulation::{CrashMode, SimFileSystem};
use corriere_broker_store::fs::FileSystem;
use corriere_broker_store::{
    Addressee, Completion, EnqueueReason, MessageStore, RemoveReason, StoreEvent, StoreOperation,
    StoreTransaction, StoredId,
};
use corriere_core::message::DUPLICATE_ID;
use corriere_core::{
    AcknowledgeMode, Clock, ConnectionId, Destination, Message, Schedule, SendOptions,
};

use crate::certificates::Certificates;
use crate::cluster::{Cluster, DIRECTORY, Machine};
use crate::history::{Id, Violation};
use crate::workload::{Clients, DEADLINE, RUNTIME, body, failover, open_session, wait_until};

fn started(name: &str, size: usize) -> (Cluster, Clients) {
    let mut cluster = Cluster::new(name, size);
    cluster.start_all();
    let mut clients = Clients::start(&cluster.broker_urls());
    serve(&mut clients);
    (cluster, clients)
}

#[track_caller]
fn serve(clients: &mut Clients) {
    clients.allow(40);
    wait_until("the cluster serves the clients", || {
        clients.outstanding() == 0
    });
}

#[track_caller]
fn run<T>(future: impl Future<Output = T>) -> T {
    let future = Box::pin(future);
    RUNTIME
        .block_on(async { tokio::time::timeout(DEADLINE, future).await })
        .unwrap()
}

fn append(stored: u64, message: Message, transaction: Option<StoreTransaction>) -> StoreOperation {
    StoreOperation::Append {
        stored: StoredId(stored),
        recipients: [Addressee::queue(Destination::queue("old").unwrap())].into(),
        reason: EnqueueReason::Sent,
        message: Arc::new(message),
        delivery_time: None,
        transaction,
    }
}

fn write(store: &dyn MessageStore, operation: StoreOperation) -> bool {
    let (sender, result) = mpsc::channel();
    store.write(
        vec![operation].into(),
        Completion::new(move |it| _ = sender.send(it)),
    );
    result.recv_timeout(DEADLINE).unwrap().is_ok()
}

/// Gives a machine the journal of a single broker with one message, which no client of the test has
/// sent.
fn add_old_message(cluster: &Cluster, index: usize) -> Id {
    let (id, files) = (
        Id {
            producer: 99,
            number: 1,
        },
        Arc::new(cluster.machines[index].files.clone()),
    );
    let journal = JournalStore::open(files, cluster.journal.clone()).unwrap();
    assert!(write(
        &journal,
        append(1, Message::from_text(body(id)), None)
    ));
    journal.close().unwrap();
    id
}

fn tls(certificates: &Certificates, name: &str) -> Option<Tls> {
    let [certificate, ca] = [name, "ca"].map(|it| PathBuf::from(certificates.path(it)));
    Some(Tls {
        private_key: certificate.clone(),
        certificate,
        ca,
    })
}

/// Starts the only member of `cluster` without a broker.
fn lead(cluster: &Cluster) -> (Node, ReplicatedStore) {
    let (machine, mut options) = (&cluster.machines[0], cluster.options.clone());
    (options.name, options.election_timeout) =
        (machine.member.name.clone(), Duration::from_secs(60));
    let node = Node::start(
        Arc::new(machine.files.clone()),
        cluster.journal.clone(),
        options,
    )
    .unwrap();
    let store = RUNTIME.block_on(node.lead()).unwrap();
    (node, store)
}

#[test]
fn member_that_lost_its_directory_returns_and_can_lead() {
    let (mut cluster, mut clients) = started("wiped", 3);
    let leader = cluster.settle();
    cluster.wipe(leader);
    serve(&mut clients);
    cluster.start(leader);
    cluster.settle();
    wait_until("the member leads again", || {
        RUNTIME
            .block_on(
                cluster
                    .operator()
                    .transfer(Some(&cluster.machines[leader].member.name)),
            )
            .is_ok()
    });
    serve(&mut clients);
    assert_eq!(cluster.check(clients), []);
}

/// The store conformance suite covers subscriptions, delivery counts and prepared transactions
/// across takeovers.
#[test]
fn schedules_and_duplicate_ids_survive_the_loss_of_the_leader() {
    let (mut cluster, delay) = (Cluster::new("scheduled", 3), Duration::from_secs(3_600));
    cluster.clock = Clock::manual(Clock::system().now());
    cluster.start_all();
    let session = run(open_session(
        &failover(&cluster.broker_urls()),
        AcknowledgeMode::Client,
    ));
    let (queue, options) = (
        Destination::queue("orders").unwrap(),
        SendOptions::default(),
    );
    let send = |message: &Message| _ = run(session.send(&queue, message, &options)).unwrap();
    let (mut once, mut scheduled) = (Message::from_text("once"), Message::from_text("scheduled"));
    once.set_property(DUPLICATE_ID, "order-1").unwrap();
    Schedule::after(delay).apply_to(&mut scheduled);
    send(&scheduled);
    send(&once);

    let leader = cluster.settle();
    cluster.wipe(leader);
    send(&once);
    send(&Message::from_text("plain"));
    cluster.clock.advance(delay);
    let consumer = run(session.create_consumer(&queue)).unwrap();
    let (mut ids, mut texts) = (BTreeSet::new(), Vec::new());
    while texts.len() < 3 {
        let message = run(consumer.receive()).unwrap().unwrap().into_message();
        // Another election would redeliver the messages.
        if ids.insert(message.headers().message_id.clone()) {
            texts.push(message.as_text().unwrap().unwrap().to_owned());
        }
    }
    assert_eq!(texts, ["once", "plain", "scheduled"]);
    _ = run(session.connection().close());
}

#[test]
fn leader_without_a_majority_stops_its_broker_and_returns_as_a_follower() {
    let (mut cluster, mut clients) = started("deposed", 3);
    let leader = cluster.settle();
    cluster.cut(leader, true, true);
    let name = cluster.machines[leader].member.name.clone();
    wait_until("the broker has stopped", || {
        !corriere_broker::Broker::running().contains(&name)
    });
    serve(&mut clients);
    cluster.network.heal();
    assert_eq!(cluster.check(clients), []);
}

#[test]
fn follower_replaces_a_dead_leader_without_waiting_for_the_election_timeout() {
    let (mut cluster, mut clients) = started("succession", 3);
    let leader = cluster.settle();
    let (successor, voter) = ((leader + 1) % 3, (leader + 2) % 3);
    // By its timeout, the successor would neither campaign nor vote before the test gives up.
    cluster.stop(successor);
    cluster.options.election_timeout = 3 * DEADLINE;
    cluster.start(successor);
    cluster.settle();
    // The third member misses entries, so it can vote but cannot win, and the vote cannot split.
    cluster.separate(leader, voter);
    serve(&mut clients);

    // The other two may have changed roles before they were separated.
    let leader = [leader, voter]
        .into_iter()
        .max_by_key(|index| cluster.status(*index).applied)
        .unwrap();
    cluster.kill(leader);
    wait_until("the successor leads", || {
        cluster.status(successor).is_leader
    });
    serve(&mut clients);
}

#[test]
fn leader_whose_disk_hangs_is_replaced_and_returns_as_a_follower() {
    let (mut cluster, mut clients) = started("stalled", 3);
    let leader = cluster.settle();
    cluster.machines[leader].files.stall(|| serve(&mut clients));
    serve(&mut clients);
    assert_eq!(cluster.check(clients), []);
}

#[test]
fn member_restored_from_a_backup_is_refused_and_elects_nobody() {
    let (mut cluster, mut clients) = started("restored", 3);
    cluster.settle();
    cluster.crash(0, CrashMode::Process);
    let backup = cluster.machines[0].files.clone();
    cluster.machines[0].files = backup.crash(CrashMode::Process);
    cluster.start(0);
    // The entries of the second round record that the member has those of the first.
    for _ in 0..2 {
        serve(&mut clients);
        cluster.settle();
    }
    // Only members 0 and 2 get the next messages.
    cluster.crash(1, CrashMode::Process);
    serve(&mut clients);
    cluster.crash(0, CrashMode::Process);
    cluster.crash(2, CrashMode::Process);

    // The member cannot ask the others, so it answers requests for its vote.
    cluster.machines[0].files = backup.crash(CrashMode::Process);
    cluster.cut(0, true, false);
    cluster.start(0);
    cluster.start(1);
    wait_until("both members run", || {
        (0..2).all(|index| cluster.status(index).term > 0)
    });
    // Too short a time could only hide a fault.
    std::thread::sleep(3 * cluster.options.election_timeout);
    assert!(!cluster.status(1).is_leader);
    cluster.network.heal();
    wait_until("the member is refused", || {
        cluster.status(0).integrity.damage.is_some()
    });

    cluster.start_all();
    assert_eq!(cluster.check(clients), []);
}

#[test]
fn cluster_forms_again_if_its_founder_is_wiped_before_it_has_sent_a_snapshot() {
    let mut cluster = Cluster::new("refounded", 3);
    for machine in &cluster.machines[1..] {
        machine
            .files
            .make_read_only(format!("{DIRECTORY}/replication/incoming"));
    }
    cluster.start_all();
    wait_until("the others have joined", || {
        (1..3).all(|index| cluster.status(index).term > 0)
    });
    cluster.wipe(0);
    // The restart makes their disks writable.
    for index in 1..3 {
        cluster.crash(index, CrashMode::Process);
        cluster.start(index);
    }
    cluster.start(0);
    let mut clients = Clients::start(&cluster.broker_urls());
    serve(&mut clients);
    assert_eq!(cluster.check(clients), []);
}

#[test]
fn existing_broker_brings_its_messages_into_a_new_cluster() {
    let mut cluster = Cluster::new("existing", 3);
    let old = add_old_message(&cluster, 2);
    cluster.start_all();
    let clients = Clients::start(&cluster.broker_urls());
    assert_eq!(cluster.check(clients), [Violation::Phantom(old)]);
}

#[test]
fn data_of_another_cluster_broker_or_member_is_refused() {
    let (mut cluster, clients) = started("home", 3);
    cluster.settle();
    let mut other = Cluster::new("other", 1);
    other.machines[0].member.name = "home-2".to_owned();
    other.options.members = vec![other.machines[0].member.clone()];
    drop(lead(&other));

    // A member can tell that it is the stranger only while the others have a leader.
    let is_refused = |cluster: &mut Cluster, files: SimFileSystem| {
        wait_until("the member is refused", || {
            cluster.crash(2, CrashMode::Process);
            wait_until("another member leads", || {
                (0..2).any(|index| cluster.status(index).is_leader)
            });
            cluster.machines[2].files = files.crash(CrashMode::Process);
            cluster.start(2);
            wait_until("the member has checked its data", || {
                cluster.has_failed(2) || cluster.status(2).term > 0
            });
            cluster.has_failed(2)
        });
        cluster.failure(2)
    };
    drop(clients);
    let error = is_refused(&mut cluster, other.machines[0].files.clone());
    assert!(matches!(error, Error::ForeignData { .. }), "{error}");

    cluster.wipe(2);
    add_old_message(&cluster, 2);
    let files = cluster.machines[2].files.clone();
    let error = is_refused(&mut cluster, files);
    assert!(matches!(error, Error::ForeignData { .. }), "{error}");
    let log = PathBuf::from(DIRECTORY).join("replication");
    assert!(
        cluster.machines[2].files.list(&log).is_err(),
        "a single broker would refuse the directory"
    );

    cluster.crash(1, CrashMode::Process);
    cluster.machines[2].files = cluster.machines[1].files.clone();
    cluster.start(2);
    assert!(
        cluster
            .failure(2)
            .to_string()
            .contains("belongs to member `home-1`, not to `home-2`")
    );
}

#[test]
fn survivor_of_a_pair_is_promoted_and_the_former_member_joins_only_after_a_wipe() {
    let (mut cluster, mut clients) = started("pair", 2);
    let leader = cluster.settle();
    let survivor = 1 - leader;
    cluster.crash(leader, CrashMode::Process);
    cluster.stop(survivor);
    let files = Arc::new(cluster.machines[survivor].files.clone());
    let former = RUNTIME
        .block_on(promote(files, cluster.journal.clone()))
        .unwrap();
    assert_eq!(former, [cluster.machines[leader].member.name.clone()]);
    cluster.start(survivor);
    serve(&mut clients);

    cluster.start(leader);
    assert!(matches!(cluster.failure(leader), Error::Superseded { .. }));
    cluster.wipe(leader);
    cluster.start(leader);
    serve(&mut clients);
    assert_eq!(cluster.check(clients), []);
}

#[test]
fn new_member_joins_only_after_it_has_been_added() {
    let mut cluster = Cluster::new("growing", 1);
    cluster.machines.push(Machine::new("growing-1"));
    let (operator, member) = (cluster.operator(), cluster.machines[1].member.clone());
    cluster.start(0);
    // The clients know both brokers, because either may lead in the end.
    let mut clients = Clients::start(&cluster.broker_urls());
    serve(&mut clients);
    cluster.options.members.push(member.clone());
    cluster.start(1);
    serve(&mut clients);
    assert_eq!(cluster.status(0).members.len(), 1);
    wait_until("the member is added", || {
        _ = RUNTIME.block_on(operator.add(member.clone()));
        cluster.status(0).members.len() == 2
    });
    assert_eq!(cluster.check(clients), []);
}

#[test]
fn members_with_tls_answer_only_certificates_of_their_ca() {
    let certificates = Certificates::generate();
    let tls = |name| tls(&certificates, name);
    let mut cluster = Cluster::new("tls", 2);
    cluster.options.tls = tls("valid");
    cluster.start_all();
    cluster.settle();
    let status = |tls| {
        RUNTIME.block_on(
            ClusterClient::new(vec![cluster.machines[0].member.address.clone()], tls).status(),
        )
    };
    wait_until("an operator gets an answer", || status(tls("shop")).is_ok());
    wait_until("the leader knows when each certificate expires", || {
        (0..2).any(|index| {
            cluster
                .status(index)
                .members
                .iter()
                .filter_map(|it| it.certificate_expiry)
                .count()
                == 2
        })
    });
    for tls in [None, tls("untrusted"), tls("expired")] {
        assert!(status(tls.clone()).is_err(), "{tls:?}");
    }
}

#[test]
fn only_the_certificate_of_a_member_may_change_the_cluster() {
    let (certificates, mut cluster) = (Certificates::generate(), Cluster::new("admin", 1));
    cluster.options.tls = tls(&certificates, "valid");
    let _leader = lead(&cluster);
    let Member { name, address } = cluster.machines[0].member.clone();
    let stranger = ClusterClient::new(vec![address], tls(&certificates, "other-host"));
    let is_refused = |result: Result<(), Error>| {
        result.is_err_and(|error| {
            error
                .to_string()
                .contains("not valid for the host of any member")
        })
    };
    let added: Member = "evil=other.example:1".parse().unwrap();
    wait_until("`add` is refused", || {
        is_refused(RUNTIME.block_on(stranger.add(added.clone())))
    });
    wait_until("`remove` is refused", || {
        is_refused(RUNTIME.block_on(stranger.remove(&name)))
    });
    wait_until("`transfer` is refused", || {
        is_refused(RUNTIME.block_on(stranger.transfer(None)))
    });
    wait_until("a member may transfer", || {
        RUNTIME
            .block_on(cluster.operator().transfer(Some(&name)))
            .is_ok()
    });
}

#[test]
fn member_with_tls_accepts_a_leader_that_was_added_while_it_was_down() {
    let (certificates, mut cluster) = (Certificates::generate(), Cluster::new("missed", 3));
    cluster.options.tls = tls(&certificates, "valid");
    cluster.start_all();
    cluster.settle();
    cluster.crash(0, CrashMode::Process);
    cluster.machines.push(Machine::new("missed-3"));
    let (operator, added) = (cluster.operator(), cluster.machines[3].member.clone());
    wait_until("the member is added", || {
        RUNTIME
            .block_on(operator.add(added.clone()))
            .is_err_and(|it| it.to_string().contains("already exists"))
    });
    cluster.options.members.push(added.clone());
    cluster.start(3);
    wait_until("the new member leads", || {
        RUNTIME
            .block_on(operator.transfer(Some(&added.name)))
            .is_ok()
    });
    cluster.options.members.pop();
    cluster.start(0);
    cluster.settle();
}

#[test]
fn operation_that_no_replica_could_store_fails_only_its_transaction() {
    let cluster = Cluster::new("oversized", 1);
    let (node, store) = lead(&cluster);
    let transaction = StoreTransaction::Local(ConnectionId::unique(), 1);
    let mut oversized = Message::from_text("order");
    oversized
        .set_property("JMSXUserID", "x".repeat(20_000))
        .unwrap();
    assert!(write(
        &store,
        append(1, Message::from_text("order"), Some(transaction.clone()))
    ));
    assert!(!write(
        &store,
        append(2, oversized, Some(transaction.clone()))
    ));
    assert!(!write(&store, StoreOperation::Commit(transaction)));
    assert!(write(&store, append(3, Message::from_text("order"), None)));

    drop(store);
    let recovered = RUNTIME
        .block_on(node.lead())
        .unwrap()
        .open(Box::new(drop))
        .unwrap()
        .recovered;
    assert_eq!(
        Vec::from_iter(recovered.queues[0].messages.iter().map(|it| it.stored)),
        [StoredId(3)]
    );
}

#[test]
fn leader_answers_while_its_broker_is_busy_with_a_confirmation() {
    let cluster = Cluster::new("busy", 1);
    let (_node, store) = lead(&cluster);
    let ((enter, entered), (release, released)) = (mpsc::channel(), mpsc::channel::<()>());
    let completion = Completion::new(move |_| {
        enter.send(()).unwrap();
        _ = released.recv();
    });
    store.write(
        vec![append(1, Message::from_text("order"), None)].into(),
        completion,
    );
    entered.recv_timeout(DEADLINE).unwrap();
    wait_until("the leader answers", || {
        RUNTIME.block_on(cluster.operator().status()).is_ok()
    });
    drop(release);
}

#[test]
fn leader_reports_a_full_store_until_the_messages_are_removed() {
    let mut cluster = Cluster::new("limited", 1);
    cluster.journal.store_limit = Some(512 << 10);
    let ((_node, store), (sender, events)) = (lead(&cluster), mpsc::channel());
    store
        .open(Box::new(move |event| _ = sender.send(event)))
        .unwrap();
    for stored in 1..=60 {
        assert!(write(
            &store,
            append(stored, Message::from_bytes(vec![1; 10_000]), None)
        ));
    }

    assert!(matches!(
        events.recv_timeout(DEADLINE),
        Ok(StoreEvent::Full { .. })
    ));
    assert!(write(
        &store,
        StoreOperation::RemoveQueue(Destination::queue("old").unwrap())
    ));
    assert_eq!(
        events.recv_timeout(DEADLINE),
        Ok(StoreEvent::SpaceAvailable)
    );
}

#[test]
fn leader_compacts_a_full_store_without_waiting_for_the_cleanup_interval() {
    let mut cluster = Cluster::new("sparse", 1);
    cluster.journal.store_limit = Some(512 << 10);
    cluster.journal.cleanup_interval = Duration::from_secs(3_600);
    let ((_node, store), (sender, events)) = (lead(&cluster), mpsc::channel());
    store
        .open(Box::new(move |event| _ = sender.send(event)))
        .unwrap();
    for stored in 1..=60 {
        assert!(write(
            &store,
            append(2 * stored, Message::from_bytes(vec![1; 10_000]), None)
        ));
        assert!(write(
            &store,
            append(2 * stored + 1, Message::from_text("stays"), None)
        ));
    }

    assert!(matches!(
        events.recv_timeout(DEADLINE),
        Ok(StoreEvent::Full { .. })
    ));
    for stored in 1..=60 {
        let (stored, reason) = (StoredId(2 * stored), RemoveReason::Acknowledged);
        assert!(write(
            &store,
            StoreOperation::Remove {
                stored,
                reason,
                transaction: None
            }
        ));
    }

    assert_eq!(
        events.recv_timeout(DEADLINE),
        Ok(StoreEvent::SpaceAvailable)
    );
}

#[test]
fn full_store_rejects_the_copies_of_a_repeating_schedule() {
    let mut cluster = Cluster::new("copies", 1);
    cluster.journal.store_limit = Some(512 << 10);
    let ((_node, store), (sender, events)) = (lead(&cluster), mpsc::channel());
    store
        .open(Box::new(move |event| _ = sender.send(event)))
        .unwrap();
    let copy = |stored| {
        let mut operation = append(stored, Message::from_text("tick"), None);
        if let StoreOperation::Append { reason, .. } = &mut operation {
            *reason = EnqueueReason::Copied;
        }
        write(&store, operation)
    };
    for stored in 1..=60 {
        assert!(write(
            &store,
            append(stored, Message::from_bytes(vec![1; 10_000]), None)
        ));
    }

    assert!(matches!(
        events.recv_timeout(DEADLINE),
        Ok(StoreEvent::Full { .. })
    ));
    assert!(!copy(61));
    assert!(write(
        &store,
        StoreOperation::RemoveQueue(Destination::queue("old").unwrap())
    ));
    assert_eq!(
        events.recv_timeout(DEADLINE),
        Ok(StoreEvent::SpaceAvailable)
    );
    assert!(copy(62));
}

#[test]
fn leader_reports_when_it_starts_and_stops_using_its_reserve() {
    let mut cluster = Cluster::new("reserve", 1);
    cluster.journal.store_limit = Some(512 << 10);
    let ((_node, store), (sender, events)) = (lead(&cluster), mpsc::channel());
    let watcher = move |event| {
        if let StoreEvent::Reserve { bytes } = event {
            _ = sender.send(bytes);
        }
    };
    store.open(Box::new(watcher)).unwrap();
    store.report_reserve();
    for stored in 1..=45 {
        assert!(write(
            &store,
            append(stored, Message::from_bytes(vec![1; 10_000]), None)
        ));
    }

    assert_eq!(events.recv_timeout(DEADLINE), Ok(Some(128 << 10)));
    assert!(write(
        &store,
        StoreOperation::RemoveQueue(Destination::queue("old").unwrap())
    ));
    assert_eq!(events.recv_timeout(DEADLINE), Ok(None));
}

#[test]
fn store_limit_that_the_active_segment_would_fill_is_refused() {
    let cluster = Cluster::new("tiny", 1);
    let (mut journal, mut options) = (cluster.journal.clone(), cluster.options.clone());
    journal.store_limit = Some(journal.max_file_length);
    options.name.clone_from(&cluster.machines[0].member.name);
    let error = Node::start(Arc::new(SimFileSystem::new()), journal, options).unwrap_err();
    assert!(
        error.to_string().contains("must be at least 262144"),
        "{error}"
    );
}

//! What survives a restart or a crash.

use std::path::PathBuf;
use std::sync::Arc;

use corriere_broker::{Broker, BrokerConfig};
use corriere_broker_journal::{JournalOptions, JournalStore};
use corriere_broker_net::{BrokerContext, Listener, Network, Protocols};
use corriere_broker_simulation::{CrashMode, SimFileSystem};
use corriere_broker_store::fs::{Disk, FileSystem};
use corriere_core::Clock;
use corriere_tests::broker_helpers::start_unique_broker;
use rmqtt_codec::types::Publish;
use rmqtt_codec::v5::{Packet, QoS};

use super::client::{Device, clean, id, persistent, pubcomp, publish, pubrec, pubrel};
use super::start_named;

#[tokio::test(flavor = "multi_thread")]
async fn sessions_and_retained_messages_survive_a_restart_on_the_journal_and_on_sqlite() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().display();
    for store in [
        format!("data_directory = '{path}'"),
        format!("store.url = 'sqlite:{path}/store.db'"),
    ] {
        let (app, url) = start_named("mqtt-restarted", "mqtt", &store).await;
        let (mut device, _) = Device::connect(&url, persistent("device")).await;
        device.subscribe("commands/+", QoS::AtLeastOnce).await;
        device.disconnect().await;
        let (mut sender, _) = Device::connect(&url, clean("sender")).await;
        sender
            .publish(publish("commands/a", QoS::AtLeastOnce, "before"))
            .await;
        for (topic, payload) in [
            ("state/a", "old"),
            ("state/b", "gone"),
            ("state/a", "new"),
            ("state/b", ""),
        ] {
            sender
                .publish(Publish {
                    retain: true,
                    ..publish(topic, QoS::AtLeastOnce, payload)
                })
                .await;
        }
        sender.disconnect().await;
        drop(app.stop().await);

        let (app, url) = start_named("mqtt-restarted", "mqtt", &store).await;
        let (mut sender, _) = Device::connect(&url, clean("sender")).await;
        sender
            .publish(publish("commands/b", QoS::AtLeastOnce, "after"))
            .await;
        let (mut device, ack) = Device::connect(&url, persistent("device")).await;
        assert!(ack.session_present, "{store}");
        assert_eq!(device.receive("before").await.topic.as_str(), "commands/a");
        device.receive("after").await;
        device.subscribe("state/#", QoS::AtLeastOnce).await;
        assert!(device.receive("new").await.retain);
        sender
            .publish(publish("state/c", QoS::AtLeastOnce, "last"))
            .await;
        device.receive("last").await;
        drop((device, sender));
        drop(app.stop().await);
    }
}

/// A broker whose journal is on a simulated disk.
struct Server {
    files: SimFileSystem,
    listener: Listener,
    _broker: Broker,
}

impl Server {
    async fn start(files: SimFileSystem) -> Self {
        let mut options = JournalOptions::new(PathBuf::from("/data/broker"));
        options.max_file_length = 256 * 1024;
        let store = JournalStore::open(Arc::new(files.clone()), options).unwrap();
        let broker = start_unique_broker(BrokerConfig::default(), Arc::new(store), Clock::system());
        let mut protocols = Protocols::default();
        protocols.add(|broker, _, options| corriere_broker_mqtt::Mqtt::new(broker, options));
        let context = BrokerContext {
            provider: Arc::new(broker.clone()),
            name: "test".into(),
            network: Network::default(),
        };
        let listener = protocols
            .bind("mqtt://127.0.0.1:0", &context)
            .await
            .unwrap();
        Self {
            files,
            listener,
            _broker: broker,
        }
    }

    /// Cuts the power, so that only what was fsynced is certain to survive, and starts a new
    /// broker.
    async fn crash(self, seed: u64) -> Self {
        Self::start(self.files.crash(CrashMode::PowerCut { seed })).await
    }

    async fn connect(&self, client_id: &str) -> Device {
        Device::connect(self.listener.url(), persistent(client_id))
            .await
            .0
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn exactly_once_survives_a_crash_after_each_packet_in_both_directions() {
    let server = Server::start(SimFileSystem::new()).await;
    let mut subscriber = server.connect("subscriber").await;
    subscriber.subscribe("orders", QoS::ExactlyOnce).await;
    subscriber.disconnect().await;

    // The publisher misses `PUBREC` and repeats the message. It then reuses the packet id for a new
    // one.
    let first = publish("orders", QoS::ExactlyOnce, "first");
    let mut publisher = server.connect("publisher").await;
    publisher
        .send(Packet::Publish(Box::new(first.clone())))
        .await;
    publisher.expect(pubrec(id(1))).await;
    let server = server.crash(1).await;
    server
        .connect("publisher")
        .await
        .publish(Publish { dup: true, ..first })
        .await;
    let server = server.crash(2).await;
    let mut publisher = server.connect("publisher").await;
    publisher
        .publish(publish("orders", QoS::ExactlyOnce, "second"))
        .await;
    let server = server.crash(3).await;

    // The subscriber recognises a repetition by its packet id.
    let mut subscriber = server.connect("subscriber").await;
    let first_id = subscriber.receive("first").await.packet_id.unwrap();
    let second_id = subscriber.receive("second").await.packet_id.unwrap();
    subscriber.send(pubrec(first_id)).await;
    subscriber.expect(pubrel(first_id)).await;
    let server = server.crash(4).await;
    let mut subscriber = server.connect("subscriber").await;
    subscriber.expect(pubrel(first_id)).await;
    let repeated = subscriber.receive("second").await;
    assert_eq!((repeated.dup, repeated.packet_id), (true, Some(second_id)));
    subscriber.send(pubcomp(first_id)).await;
    subscriber.send(pubrec(second_id)).await;
    subscriber.expect(pubrel(second_id)).await;
    subscriber.send(pubcomp(second_id)).await;
    subscriber.disconnect().await;

    let server = server.crash(5).await;
    let mut subscriber = server.connect("subscriber").await;
    server
        .connect("publisher")
        .await
        .publish(publish("orders", QoS::ExactlyOnce, "third"))
        .await;
    subscriber.receive("third").await;
}

#[tokio::test]
async fn backlogs_of_a_session_and_a_group_survive_a_repair_that_loses_their_filters() {
    let directory = tempfile::tempdir().unwrap();
    let root = |number: u32| directory.path().join(number.to_string());
    let keys = |number| {
        format!(
            "data_directory = '{}'\nstore.max_file_length = '256KiB'",
            root(number).display()
        )
    };
    let (app, url) = start_named("rescued", "mqtt", &keys(0)).await;
    let (mut device, _) = Device::connect(&url, persistent("device")).await;
    device.subscribe("own/#", QoS::AtLeastOnce).await;
    device
        .subscribe("$share/workers/jobs", QoS::AtLeastOnce)
        .await;
    device.disconnect().await;
    let (mut sender, _) = Device::connect(&url, clean("sender")).await;
    sender
        .publish(publish("own/a", QoS::AtLeastOnce, "letter"))
        .await;
    sender
        .publish(publish("jobs", QoS::AtLeastOnce, "job"))
        .await;
    sender.disconnect().await;
    drop(app.stop().await);
    // After the first repair, only the checkpoint has the filters.
    let files: Arc<dyn FileSystem> = Arc::new(Disk);
    for number in 0..2 {
        let source = root(number).join("rescued");
        std::fs::remove_file(source.join("kr-store/state")).unwrap();
        std::fs::create_dir(root(number + 1)).unwrap();
        corriere_broker_journal::inspect::repair(
            &files,
            &source,
            &root(number + 1).join("rescued"),
        )
        .unwrap();
    }

    let (app, url) = start_named("rescued", "mqtt", &keys(2)).await;
    let (mut device, ack) = Device::connect(&url, persistent("device")).await;
    assert!(ack.session_present);
    device.receive("letter").await;
    device
        .subscribe("$share/workers/jobs", QoS::AtLeastOnce)
        .await;
    device.receive("job").await;
    drop(device);
    drop(app.stop().await);
}

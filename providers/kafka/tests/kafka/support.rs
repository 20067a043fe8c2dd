//! The shared node, and clients for it.

#[path = "../../../../tests/src/certificates.rs"]
#[allow(
    dead_code,
    unreachable_pub,
    reason = "the file is shared with the integration tests"
)]
mod certificates;
#[path = "../../../../tests/src/kafka.rs"]
#[allow(
    dead_code,
    unreachable_pub,
    reason = "the file is shared with the integration tests"
)]
pub(crate) mod fixture;
#[path = "../../../../tests/src/rabbitmq.rs"]
#[allow(dead_code, unreachable_pub, reason = "only `free_port` is needed")]
mod ports;

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use corriere::prelude::*;
use corriere_core::provider::LagGauge;
use corriere_core::{AcknowledgeMode, ConnectionFactory, Consumer, Destination, SendOptions};
use rdkafka::admin::{AdminClient, AdminOptions, NewTopic, TopicReplication};
use rdkafka::consumer::{Consumer as _, StreamConsumer};
use rdkafka::{ClientConfig, Offset, TopicPartitionList};

use self::certificates::Certificates;
use self::fixture::Kafka;
use self::ports::free_port;

pub(crate) const TIMEOUT: Duration = Duration::from_secs(120);

/// The users who may do only what a test grants them.
const RESTRICTED_USERS: [&str; 4] = ["reader", "stranger", "team", "latecomer"];

pub(crate) struct Server {
    pub(crate) kafka: Kafka,
    pub(crate) certificates: Certificates,
    /// The port that requires TLS, a client certificate and a login as `shop`.
    pub(crate) secure_port: u16,
    /// The port that requires TLS and a token of the identity provider.
    pub(crate) oauth_port: u16,
    /// The port whose clients are told to connect to `proxy_port`.
    pub(crate) proxied_port: u16,
    pub(crate) proxy_port: u16,
}

pub(crate) static SERVER: LazyLock<Server> = LazyLock::new(|| {
    let certificates = Certificates::generate();
    let ca = certificates.path("ca");
    let valid = certificates.path("valid");
    let secure_port = free_port();
    let proxied_port = free_port();
    let proxy_port = free_port();
    let oauth_port = free_port();
    let oauth_config = crate::identity_provider::listener_config();
    let listeners = format!(
        "PLAINTEXT://{{address}},CONTROLLER://{{controller}},SECURE://127.0.0.1:{secure_port},\
         OAUTH://127.0.0.1:{oauth_port}"
    );
    let secure = "listener.name.secure";
    let package = "org.apache.kafka.common.security";
    let restricted = RESTRICTED_USERS
        .map(|user| format!("user_{user}=\"secret\""))
        .join(" ");
    let config = format!(
        r#"listeners={listeners},PROXIED://127.0.0.1:{proxied_port}
        advertised.listeners={listeners},PROXIED://127.0.0.1:{proxy_port}
        listener.security.protocol.map=PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT,SECURE:SASL_SSL,OAUTH:SASL_SSL,PROXIED:PLAINTEXT
        transaction.state.log.min.isr=1
        transaction.state.log.num.partitions=1
        transaction.state.log.replication.factor=1
        {oauth_config}
        authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer
        super.users=User:ANONYMOUS;User:shop
        ssl.keystore.type=PEM
        ssl.keystore.location={valid}
        ssl.truststore.type=PEM
        ssl.truststore.location={ca}
        sasl.enabled.mechanisms=PLAIN,SCRAM-SHA-256,SCRAM-SHA-512
        {secure}.ssl.client.auth=required
        {secure}.plain.sasl.jaas.config={package}.plain.PlainLoginModule required user_shop="secret" {restricted};
        {secure}.scram-sha-256.sasl.jaas.config={package}.scram.ScramLoginModule required;
        {secure}.scram-sha-512.sasl.jaas.config={package}.scram.ScramLoginModule required;"#
    );
    let users = [
        "SCRAM-SHA-256=[name=shop,password=secret]",
        "SCRAM-SHA-512=[name=shop,password=secret]",
    ];
    let kafka = Kafka::start_with_users(1, &std::env::temp_dir(), &config, &users);
    Server {
        kafka,
        certificates,
        secure_port,
        oauth_port,
        proxied_port,
        proxy_port,
    }
});

/// Returns the node's URL. `options` is empty or starts with `&`.
pub(crate) fn url(options: &str) -> String {
    // A member learns of a rebalance with its next heartbeat. A busy machine must not get it
    // evicted.
    format!(
        "{}?kafka.heartbeat.interval.ms=200&kafka.session.timeout.ms=60000{options}",
        SERVER.kafka.url()
    )
}

/// Returns the URL with which one of the [`RESTRICTED_USERS`] logs in.
pub(crate) fn url_of(user: &str) -> String {
    let ca = SERVER.certificates.path("ca");
    let valid = SERVER.certificates.path("valid");
    format!(
        "kafka+ssl://127.0.0.1:{}?tls.ca={ca}&tls.certificate={valid}&jms.userName={user}&jms.password=secret\
         &kafka.heartbeat.interval.ms=200&kafka.session.timeout.ms=60000",
        SERVER.secure_port
    )
}

/// Creates topics with the cluster's defaults, as an operator would, and waits until the node knows
/// them.
pub(crate) async fn create_topics(names: &[&str], partitions: i32) {
    let admin: AdminClient<_> = native_client("admin").create().unwrap();
    let topics = Vec::from_iter(
        names
            .iter()
            .map(|name| NewTopic::new(name, partitions, TopicReplication::Fixed(1))),
    );
    for result in admin
        .create_topics(&topics, &AdminOptions::new())
        .await
        .unwrap()
    {
        result.unwrap();
    }

    for name in names {
        let has_leader = |partition| {
            admin
                .inner()
                .fetch_watermarks(name, partition, Duration::from_secs(5))
                .is_ok()
        };
        wait_until("the topic has its leaders", || {
            (0..partitions).all(has_leader)
        })
        .await;
    }
}

/// Returns a native consumer of the only partition of `topic`.
pub(crate) fn native_reader(topic: &str) -> StreamConsumer {
    let consumer: StreamConsumer = native_client("native").create().unwrap();
    consumer
        .assign(&TopicPartitionList::from_iter([(
            topic.to_owned(),
            0,
            Offset::Beginning,
        )]))
        .unwrap();
    consumer
}

/// Returns why the listener `id` is not healthy.
pub(crate) fn problem(app: &Application, id: &str) -> Option<String> {
    app.listener_registry().get(id).unwrap().status().problem()
}

pub(crate) fn native_client(group: &str) -> ClientConfig {
    let mut config = ClientConfig::new();
    config
        .set("bootstrap.servers", SERVER.kafka.servers())
        .set("group.id", group);
    config.set("auto.offset.reset", "earliest");
    config
}

pub(crate) async fn or_timeout<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(TIMEOUT, future).await.unwrap()
}

pub(crate) async fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let start = std::time::Instant::now();
    while !condition() {
        assert!(start.elapsed() < TIMEOUT, "timed out waiting until {what}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Waits until `corriere_consumer_lag_messages` has this value for the queue `name`.
pub(crate) async fn wait_for_lag(name: &str, lag: u64) {
    let expected = (queue(name), Arc::from(""), lag);
    wait_until(&format!("the lag is {lag}"), || {
        LagGauge::all().contains(&expected)
    })
    .await;
}

/// Starts `listener`. Unless the test names a group, it has the one of its queue's plain consumers.
pub(crate) async fn start(url: &str, mut listener: ListenerDef) -> Application {
    let has_group = url.contains("kafka.group.id") || listener.setting("consumer_group").is_some();
    if listener.setting("queue").is_some() && !has_group {
        listener = listener.set("consumer_group", "corriere.queue.{destination}");
    }
    let builder = Application::without_config()
        .set("connection_factories.main.url", url)
        .listeners([listener]);
    let app = or_timeout(builder.start()).await.unwrap();
    // Startup does not wait for a queue's listener, which has to find or create its topics before
    // the test uses them.
    for container in app.listener_registry().all() {
        or_timeout(container.ready()).await;
    }
    app
}

pub(crate) async fn connect(url: &str) -> Result<Session, corriere_core::JmsError> {
    let connection = ConnectionFactory::from_url(url)
        .unwrap()
        .create_connection()
        .await?;
    connection.start()?;
    connection.create_session(AcknowledgeMode::Auto).await
}

pub(crate) fn queue(name: &str) -> Destination {
    Destination::queue(name).unwrap()
}

pub(crate) async fn send(
    session: &Session,
    name: &str,
    text: &str,
) -> Result<(), corriere_core::JmsError> {
    session
        .send(
            &queue(name),
            &Message::from_text(text),
            &SendOptions::default(),
        )
        .await
        .map(drop)
}

pub(crate) async fn next_text(consumer: &Consumer) -> String {
    or_timeout(consumer.receive())
        .await
        .unwrap()
        .unwrap()
        .as_text()
        .unwrap()
        .unwrap()
        .to_owned()
}

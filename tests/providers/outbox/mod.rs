//! Tests the outbox's relay against real brokers, behind slow and broken links.

mod faults;
mod slow_links;

use std::any::Any;
use std::collections::HashSet;
use std::time::Duration;

use corriere::ApplicationBuilder;
use corriere::prelude::*;
use corriere::sql::sqlx::{self, AnyPool, AssertSqlSafe};
use corriere_core::internal::ConnectionFactoryInternals;
use corriere_core::provider::Capability;
use corriere_core::{AcknowledgeMode, ConnectionFactory, Destination, Session};
use corriere_tests::application_helpers::application_builder;
use corriere_tests::fault_proxy::FaultProxy;
use corriere_tests::kafka::Kafka;
use corriere_tests::nats::{Nats, free_port};
use tempfile::TempDir;

use crate::peer::{Peer, next, or_timeout, send_text, shared_postgres, text};

/// A broker behind a proxy, and a database for the services that publish to it.
struct Site {
    proxy: FaultProxy,
    /// The broker's URL through the proxy.
    url: String,
    directory: TempDir,
    server: Box<dyn Any + Send + Sync>,
}

impl Site {
    /// Puts a proxy in front of the first address in `url`.
    async fn new(url: &str, server: impl Any + Send + Sync) -> Self {
        let url = url.replace("localhost", "127.0.0.1");
        let mut parts = url.split(['/', '@', '?']);
        let address = parts.find(|part| part.starts_with("127.")).unwrap();
        let proxy = FaultProxy::start(&format!("tcp://{address}")).await;
        Self {
            url: url.replace(address, proxy.url().trim_start_matches("tcp://")),
            proxy,
            directory: tempfile::tempdir().unwrap(),
            server: Box::new(server),
        }
    }

    async fn of(peer: Peer) -> Self {
        let url = peer.url().to_owned();
        Self::new(&url, peer).await
    }

    async fn nats() -> Self {
        let nats = Nats::start(1, "max_payload: 8MB");
        Self::new(&nats.url(), nats).await
    }

    async fn kafka() -> Self {
        // A client connects to the address that Kafka advertises.
        let hidden = format!("127.0.0.1:{}", free_port());
        let options = "kafka.group.id={destination}&kafka.message.max.bytes=8000000";
        let mut site = Self::new(&format!("kafka://{hidden}?{options}"), ()).await;
        let advertised = site.proxy.url().replace("tcp", "PROXIED");
        let usual = "PLAINTEXT://{address},CONTROLLER://{controller}";
        let config = format!(
            "listeners={usual},PROXIED://{hidden}\nadvertised.listeners={usual},{advertised}\n\
             listener.security.protocol.map=PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT,PROXIED:PLAINTEXT\n\
             message.max.bytes=8000000"
        );
        site.server = Box::new(Kafka::start(1, &std::env::temp_dir(), &config));
        site
    }

    /// Starts each kind of remote broker.
    async fn all() -> Vec<Self> {
        vec![
            Self::of(Peer::corriere().await).await,
            Self::of(Peer::on_postgres(shared_postgres().create_unique())).await,
            Self::of(Peer::activemq()).await,
            Self::of(Peer::rabbitmq()).await,
            Self::nats().await,
            Self::kafka().await,
        ]
    }

    fn builder(&self) -> ApplicationBuilder {
        let database = format!("sqlite:{}/db", self.directory.path().display());
        application_builder("")
            .set("connection_factories.main.url", self.url.as_str())
            .set("data_sources.db.url", database)
    }

    async fn session(&self) -> Session {
        let factory = ConnectionFactory::from_url(&self.url).unwrap();
        let connection = or_timeout(factory.create_connection()).await.unwrap();
        connection.start().unwrap();
        let session = connection.create_session(AcknowledgeMode::Auto).await;
        session.unwrap()
    }

    /// Receives the messages of `queue`, which must have `rows` distinct numbers, and returns their
    /// numbers.
    async fn received(&self, queue: &Destination, rows: usize) -> Vec<usize> {
        let session = self.session().await;
        send_text(&session, queue, "last").await;
        let consumer = session.create_consumer(queue).await.unwrap();
        let mut numbers = Vec::new();
        let mut distinct = HashSet::new();
        while distinct.len() <= rows {
            let number = text(&*next(&consumer).await).trim().parse::<usize>().ok();
            distinct.insert(number);
            numbers.extend(number);
        }
        numbers
    }

    /// Asserts that `queue` has each number below `rows` once.
    async fn assert_once(&self, queue: &Destination, rows: usize) {
        let mut numbers = self.received(queue, rows).await;
        numbers.sort_unstable();
        assert_eq!(numbers, Vec::from_iter(0..rows), "{}", self.url);
    }
}

/// A row whose text is its number, padded with spaces.
#[derive(Clone, Copy, Default)]
struct Row {
    number: usize,
    bytes: usize,
    group: Option<usize>,
}

/// Returns a row without a group for each of `sizes`.
fn rows_of(sizes: &[usize]) -> Vec<Row> {
    let row = |(number, bytes): (usize, &usize)| Row {
        number,
        bytes: *bytes,
        group: None,
    };
    sizes.iter().enumerate().map(row).collect()
}

struct Service {
    app: Application,
    pool: AnyPool,
}

impl Service {
    async fn start(builder: ApplicationBuilder) -> Self {
        let app = or_timeout(builder.start()).await.unwrap();
        Self {
            pool: app.bean("db").unwrap(),
            app,
        }
    }

    async fn commit(&self, queue: &Destination, rows: &[Row]) {
        let template = self.app.template().unwrap();
        let factory = template.connection_factory();
        let has_groups = factory.may_have(Capability::MessageGroups);
        let mut transaction = self.pool.begin_write().await.unwrap();
        for row in rows {
            let mut message = Message::from_text(row.number.to_string() + &" ".repeat(row.bytes));
            if has_groups && let Some(group) = row.group {
                let group = group.to_string();
                message.set_property("JMSXGroupID", &*group).unwrap();
            }
            let send = template.to(queue).send_in(&mut transaction, &message);
            send.await.unwrap();

            // On any broker, the sends of an `Inbox` listener are ordered in this way.
            if !has_groups && let Some(group) = row.group {
                let order = "UPDATE corriere_outbox SET message_group = destination || ' ' || ? \
                             WHERE id = last_insert_rowid()";
                let order = sqlx::query(order).bind(group.to_string());
                order.execute(&mut *transaction).await.unwrap();
            }
        }
        transaction.commit().await.unwrap();
    }

    /// Counts the outbox's rows that meet `condition`.
    async fn count(&self, condition: &str) -> i64 {
        let select = format!("SELECT COUNT(*) FROM corriere_outbox WHERE {condition}");
        let count = sqlx::query_scalar(AssertSqlSafe(select)).fetch_one(&self.pool);
        count.await.unwrap()
    }

    async fn wait_until_published(&self, condition: &str) {
        or_timeout(async {
            while self.count(condition).await > 0 {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        })
        .await;
    }
}

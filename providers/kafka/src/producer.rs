//! A client that sends records. It offers no query for offsets, which could crash the process.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use rdkafka::client::OAuthToken;
use rdkafka::config::RDKafkaLogLevel;
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode as Code};
use rdkafka::metadata::Metadata;
use rdkafka::producer::{
    BaseRecord, DeliveryResult, Producer as _, ProducerContext, ThreadedProducer,
};
use rdkafka::{ClientConfig, ClientContext, Message as _};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep};

use crate::blocking::{self, Detached};
use crate::error;
use crate::oauth::{self, Tokens};
use crate::record::Record;

const FULL_BUFFER_DELAY: Duration = Duration::from_millis(10);

/// The errors of a client, each with its description.
pub(crate) type Errors = mpsc::UnboundedReceiver<(KafkaError, String)>;

/// A client that can describe the cluster.
pub(crate) trait MetadataSource: Send + Sync {
    /// Asks for the nodes, and for the partitions of `topic`. This method blocks.
    fn metadata(&self, topic: &str, timeout: Duration) -> KafkaResult<Metadata>;
}

pub(crate) struct Producer(Detached<ThreadedProducer<Events>>);

impl Producer {
    pub(crate) async fn create(
        properties: ClientConfig,
        tokens: Option<Arc<Tokens>>,
    ) -> KafkaResult<Arc<Self>> {
        let (events, _) = Events::new(tokens);
        let client =
            blocking::run(move || properties.create_with_context(events).map(Detached::new))
                .await?;
        Ok(Arc::new(Self(client)))
    }

    /// Returns why the client has stopped for good.
    pub(crate) fn fatal_error(&self) -> Option<(Code, String)> {
        self.0.client().fatal_error()
    }

    /// Returns `true` if the client has stopped for good because its user may not write to any
    /// topic. Kafka tells an idempotent producer so when it starts.
    pub(crate) fn is_denied(&self) -> bool {
        self.fatal_error()
            .is_some_and(|(code, _)| error::is_denial(code))
    }

    /// Puts `record` into the buffer, and returns the channel for its offset.
    pub(crate) async fn enqueue(
        &self,
        record: &mut Record,
        deadline: Instant,
    ) -> KafkaResult<oneshot::Receiver<KafkaResult<i64>>> {
        let (sender, report) = oneshot::channel();
        let mut native =
            BaseRecord::<[u8], [u8], _>::with_opaque_to(&record.envelope.topic, Box::new(sender));
        native.key = record.key.as_deref();
        native.partition = record.partition;
        native.payload = record.payload.as_deref();
        native.headers = record.headers.take();
        loop {
            match self.0.send(native) {
                Ok(()) => return Ok(report),
                Err((KafkaError::MessageProduction(Code::QueueFull), returned))
                    if Instant::now() < deadline =>
                {
                    native = returned;
                }
                Err((error, _)) => return Err(error),
            }
            sleep(FULL_BUFFER_DELAY).await;
        }
    }
}

impl MetadataSource for Producer {
    fn metadata(&self, topic: &str, timeout: Duration) -> KafkaResult<Metadata> {
        self.0.client().fetch_metadata(Some(topic), timeout)
    }
}

/// The callbacks of a producer or an observer.
pub(crate) struct Events {
    errors: mpsc::UnboundedSender<(KafkaError, String)>,
    tokens: Option<Arc<Tokens>>,
}

impl Events {
    pub(crate) fn new(tokens: Option<Arc<Tokens>>) -> (Self, Errors) {
        let (sender, errors) = mpsc::unbounded_channel();
        (
            Self {
                errors: sender,
                tokens,
            },
            errors,
        )
    }
}

impl ClientContext for Events {
    const ENABLE_REFRESH_OAUTH_TOKEN: bool = true;

    fn generate_oauth_token(&self, _config: Option<&str>) -> Result<OAuthToken, Box<dyn Error>> {
        oauth::hand_over(self.tokens.as_deref())
    }

    fn log(&self, level: RDKafkaLogLevel, facility: &str, text: &str) {
        // The application itself reports why an attempt to connect has failed.
        let level = if self.errors.is_closed() {
            level
        } else {
            RDKafkaLogLevel::Debug
        };
        error::log(level, facility, text);
    }

    fn error(&self, error: KafkaError, reason: &str) {
        let _ = self.errors.send((error, reason.to_owned()));
    }
}

impl ProducerContext for Events {
    type DeliveryOpaque = Box<oneshot::Sender<KafkaResult<i64>>>;

    fn delivery(&self, result: &DeliveryResult<'_>, sender: Self::DeliveryOpaque) {
        let _ = sender.send(match result {
            // librdkafka reports a record without an offset if it only infers the success from a
            // later batch. That is wrong for a producer's first batch, because Kafka lets it start
            // at any sequence number (KAFKA-15591).
            Ok(record) if record.offset() < 0 => Err(KafkaError::MessageProduction(
                Code::OutOfOrderSequenceNumber,
            )),
            Ok(record) => Ok(record.offset()),
            Err((error, _)) => Err(error.clone()),
        });
    }
}

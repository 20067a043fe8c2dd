//! The brokers that take so long to start or to warm up that several measurements share them.

use std::io;
use std::path::Path;

use anyhow::Result;
use clap::ValueEnum;

use super::options::ServerKind;
use super::programs::Server;
use super::rabbitmq::fixture::RabbitMq;

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum SharedBroker {
    Activemq,
    #[cfg(feature = "providers")]
    Kafka,
    Rabbitmq,
}

impl SharedBroker {
    /// Starts the broker, prints its URL, and stops it when standard input closes.
    pub(crate) fn serve(self, directory: &Path) -> Result<()> {
        match self {
            Self::Activemq => {
                let server = Server::start(ServerKind::Activemq, directory)?;
                announce_and_wait(&server.url)
            }
            #[cfg(feature = "providers")]
            Self::Kafka => {
                let kafka = super::providers::start_kafka(directory);
                announce_and_wait(&kafka.url())
            }
            Self::Rabbitmq => {
                let rabbitmq = RabbitMq::start(1, directory, "");
                announce_and_wait(&rabbitmq.url(0))
            }
        }
    }
}

fn announce_and_wait(url: &str) -> Result<()> {
    println!("{url}");
    io::copy(&mut io::stdin(), &mut io::sink())?;
    Ok(())
}

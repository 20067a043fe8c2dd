//! Opens connections to members.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use corriere_core::provider::TlsFiles;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use tokio::net::{TcpStream, lookup_host};

use super::{Connection, Hello, PROTOCOL_VERSION, Request};
use crate::options::require_loopback;
use crate::types::{Lineage, NodeId};
use crate::{LinkFaults, Member, Tls};

const SAME_WARNING_INTERVAL: Duration = Duration::from_secs(60);
const NEW_WARNING_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Clone, Debug)]
pub(crate) struct Dialer {
    /// The name of the calling member, or an empty string for an operator.
    pub(crate) name: String,
    pub(crate) tls: Option<Tls>,
    pub(crate) faults: Option<Arc<dyn LinkFaults>>,
}

impl Dialer {
    pub(crate) async fn connect(
        &self,
        address: &str,
        target: Option<(Lineage, NodeId)>,
    ) -> io::Result<Connection> {
        let resolved: Vec<_> = lookup_host(address).await?.collect();
        let stream = match self.tls.clone() {
            Some(Tls { certificate, private_key, ca }) => {
                let files =
                    TlsFiles { ca: Some(ca), certificate: Some(certificate), private_key: Some(private_key) };
                corriere_net::tls::connect(TcpStream::connect(&resolved[..]).await?, host(address), files)
                    .await?
            }
            None => {
                resolved.iter().copied().try_for_each(require_loopback).map_err(io::Error::other)?;
                TcpStream::connect(&resolved[..]).await?.into()
            }
        };
        let mut connection = Connection::new(stream)?;
        connection.write(&PROTOCOL_VERSION).await?;
        connection.call::<()>(&Hello { name: self.name.clone(), target }).await?;
        Ok(connection)
    }

    /// Makes one request on a connection of its own.
    pub(crate) async fn ask<T: DeserializeOwned + Send + 'static>(
        &self,
        member: &Member,
        request: &Request,
        timeout: Duration,
    ) -> io::Result<T> {
        let exchange = async {
            let mut connection = self.connect(&member.address, None).await?;
            self.call(&mut connection, member, request).await
        };
        tokio::time::timeout(timeout, exchange).await?
    }

    pub(crate) async fn call<T: DeserializeOwned + Send + 'static>(
        &self,
        connection: &mut Connection,
        member: &Member,
        request: &Request,
    ) -> io::Result<T> {
        self.simulate(member).await?;
        let reply = connection.call(request).await?;
        self.simulate(member).await.map(|()| reply)
    }

    pub(super) async fn simulate(&self, member: &Member) -> io::Result<()> {
        let Some(faults) = &self.faults else { return Ok(()) };
        let delay = faults.delay(&self.name, &member.name).ok_or(io::ErrorKind::NetworkUnreachable)?;
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
        Ok(())
    }
}

/// Returns the host of `HOST:PORT`, as a certificate names it.
pub(crate) fn host(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']'])
}

/// Logs problems that recur with every retry, at a limited rate for each subject.
#[derive(Debug, Default)]
pub(crate) struct Warnings(Mutex<HashMap<String, (Instant, String)>>);

impl Warnings {
    pub(crate) fn log(&self, subject: &str, problem: &dyn std::fmt::Display) {
        let (mut logged, problem) = (self.0.lock(), problem.to_string());
        if let Some((time, last)) = logged.get(subject)
            && time.elapsed() < if *last == problem { SAME_WARNING_INTERVAL } else { NEW_WARNING_INTERVAL }
        {
            return;
        }
        tracing::warn!("{subject}: {}", corriere_core::text::Escaped(&problem));
        logged.insert(subject.to_owned(), (Instant::now(), problem));
    }
}

//! Opens connections to members.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fmt, io};

use corriere_core::provider::TlsFiles;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use tokio::net::{TcpStream, lookup_host};

use super::{Connection, Hello, PROTOCOL_VERSION, Report, Request};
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
    reporting: Arc<ReportConnections>,
}

/// The idle connection on which each address last sent a report.
#[derive(Default)]
struct ReportConnections(Mutex<HashMap<String, Connection>>);

impl fmt::Debug for ReportConnections {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.0.lock().keys()).finish()
    }
}

impl Dialer {
    pub(crate) fn new(name: String, tls: Option<Tls>, faults: Option<Arc<dyn LinkFaults>>) -> Self {
        Self {
            name,
            tls,
            faults,
            reporting: Arc::default(),
        }
    }

    pub(crate) async fn connect(
        &self,
        address: &str,
        target: Option<(Lineage, NodeId)>,
    ) -> io::Result<Connection> {
        let resolved: Vec<_> = lookup_host(address).await?.collect();
        let stream = match self.tls.clone() {
            Some(Tls {
                certificate,
                private_key,
                ca,
            }) => {
                let files = TlsFiles {
                    ca: Some(ca),
                    certificate: Some(certificate),
                    private_key: Some(private_key),
                };
                corriere_broker_net::tls::connect(
                    TcpStream::connect(&resolved[..]).await?,
                    host(address),
                    files,
                )
                .await?
            }
            None => {
                resolved
                    .iter()
                    .copied()
                    .try_for_each(require_loopback)
                    .map_err(io::Error::other)?;
                TcpStream::connect(&resolved[..]).await?.into()
            }
        };
        let mut connection = Connection::new(stream)?;
        connection.write(&PROTOCOL_VERSION).await?;
        connection
            .call::<()>(&Hello {
                name: self.name.clone(),
                target,
            })
            .await?;
        Ok(connection)
    }

    /// Asks for a report, and keeps the connection for the next one. Members without a leader ask
    /// several times a second, and on a busy machine that many TLS handshakes would starve their
    /// election.
    pub(crate) async fn report(&self, member: &Member, timeout: Duration) -> io::Result<Report> {
        let idle = self.reporting.0.lock().remove(&member.address);
        let exchange = Box::pin(async {
            // The member may have closed the connection meanwhile.
            if let Some(mut connection) = idle
                && let Ok(report) = self
                    .call::<Report>(&mut connection, member, &Request::Report)
                    .await
            {
                return io::Result::Ok((connection, report));
            }
            let mut connection = self.connect(&member.address, None).await?;
            let report = self.call(&mut connection, member, &Request::Report).await?;
            Ok((connection, report))
        });
        let (connection, report) = tokio::time::timeout(timeout, exchange).await??;
        self.reporting
            .0
            .lock()
            .insert(member.address.clone(), connection);
        Ok(report)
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
        let Some(faults) = &self.faults else {
            return Ok(());
        };
        let delay = faults
            .delay(&self.name, &member.name)
            .ok_or(io::ErrorKind::NetworkUnreachable)?;
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
        Ok(())
    }
}

/// Returns the host of `HOST:PORT`, as a certificate names it.
pub(crate) fn host(address: &str) -> &str {
    address
        .rsplit_once(':')
        .map_or(address, |(host, _)| host)
        .trim_matches(['[', ']'])
}

/// Logs problems that recur with every retry, at a limited rate for each subject.
#[derive(Debug, Default)]
pub(crate) struct Warnings(Mutex<HashMap<String, (Instant, String)>>);

impl Warnings {
    pub(crate) fn log(&self, subject: &str, problem: &dyn fmt::Display) {
        let (mut logged, problem) = (self.0.lock(), problem.to_string());
        if let Some((time, last)) = logged.get(subject)
            && time.elapsed()
                < if *last == problem {
                    SAME_WARNING_INTERVAL
                } else {
                    NEW_WARNING_INTERVAL
                }
        {
            return;
        }
        tracing::warn!("{subject}: {}", corriere_core::text::Escaped(&problem));
        logged.insert(subject.to_owned(), (Instant::now(), problem));
    }
}

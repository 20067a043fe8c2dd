//! Negotiates a stream: STARTTLS, SASL and resource binding.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::BytesMut;
use corriere_broker_net::driver::SMALL_FRAME_BYTES;
use corriere_broker_net::{BrokerContext, Client, Upstream};
use corriere_core::ConnectionId;
use corriere_core::provider::{ConnectOptions, DeliverySink, Password, ProviderError};
use corriere_core::xml::Element;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::address::{Address, bare_address, is_valid_name};
use crate::decoder::{Decoder, Frame, Markup};
use crate::encoder::{Encoder, Envelope};
use crate::error::{Error, Rejection, Result};
use crate::link::Link;
use crate::namespaces::{BIND, CLIENT, SASL, STREAMS, TLS};
use crate::options::XmppOptions;

/// The time that a client gets to ask for TLS, and then again to log in.
const TIMEOUT: Duration = Duration::from_secs(30);
const MAX_LOGIN_ATTEMPTS: usize = 3;

/// A client that has logged in and bound a resource.
#[derive(Debug)]
pub(crate) struct Login {
    pub(crate) upstream: Upstream,
    /// The user name, which is verified if the broker has users.
    pub(crate) name: Arc<str>,
    /// The name by which the client knows this server, in lower case.
    pub(crate) domain: String,
    /// The client's full address.
    pub(crate) address: String,
}

pub(crate) async fn limit_time<T>(negotiation: impl Future<Output = Result<T>>) -> Result<T> {
    match timeout(TIMEOUT, negotiation).await {
        Ok(result) => result,
        Err(_) => Err(Error::new(
            "connection-timeout",
            format!("no login within {TIMEOUT:?}"),
        )),
    }
}

/// Reads the unencrypted stream up to `<starttls/>`, and answers it. No input outlives this call,
/// so nothing that an attacker inserts before the TLS handshake can pass for encrypted input.
pub(crate) async fn negotiate_tls(socket: &mut TcpStream, encoder: &mut Encoder) -> Result {
    let (mut decoder, mut input) = (Decoder::new(SMALL_FRAME_BYTES), BytesMut::new());
    let disconnected = |error: io::Error| Error::silent(error.to_string());
    loop {
        match decoder.next_frame(&mut input)? {
            Some(Frame::Open(header)) => {
                open(&header.parse()?, encoder)?;
                encoder.require_tls();
                socket
                    .write_all(&std::mem::take(&mut encoder.buffer))
                    .await
                    .map_err(disconnected)?;
            }
            Some(Frame::Stanza(request)) if request.parse()?.is(TLS, "starttls") => break,
            Some(Frame::Stanza(_)) => {
                return Err(Error::new("policy-violation", "STARTTLS is required"));
            }
            Some(Frame::Close) => return Err(closed(encoder)),
            None => {
                input.reserve(1024);
                if socket.read_buf(&mut input).await.map_err(disconnected)? == 0 {
                    return Err(Error::silent("connection closed by peer"));
                }
            }
        }
    }

    if !input.trim_ascii().is_empty() {
        return Err(Error::new(
            "policy-violation",
            "unencrypted data follows STARTTLS",
        ));
    }

    encoder.proceed();
    socket
        .write_all(&std::mem::take(&mut encoder.buffer))
        .await
        .map_err(disconnected)
}

/// Logs the client in and binds its resource. The listener has ensured that the stream is encrypted
/// or local.
pub(crate) async fn accept(
    broker: &BrokerContext,
    options: &XmppOptions,
    client: &Client,
    link: &mut Link,
    sink: Arc<dyn DeliverySink>,
) -> Result<Login> {
    let domain = open(&next_markup(link).await?.parse()?, &mut link.encoder)?;
    link.encoder.offer_login(client.has_certificate());
    let (upstream, name) = log_in(broker, client, link, sink).await?;
    link.encoder.accept_login();

    link.decoder = Decoder::new(SMALL_FRAME_BYTES);
    open(&next_markup(link).await?.parse()?, &mut link.encoder)?;
    link.encoder.offer_bind();
    let markup = next_markup(link).await?;
    let request = markup.parse()?;
    let (true, Some(bind)) = (request.is(CLIENT, "iq"), request.child(BIND, "bind")) else {
        return Err(Error::new(
            "not-authorized",
            "the client must first bind a resource",
        ));
    };
    // Nothing is routed to a resource, so it need not be unique.
    let resource = match bind.child(BIND, "resource") {
        Some(resource) if is_valid_name(&resource.text) => resource.text.as_str(),
        _ => upstream.id().as_str(),
    };
    let address = format!("{}/{resource}", bare_address(&name, &domain));
    link.encoder
        .bound(&Envelope::replying_to(&request), &address);
    link.decoder.max_stanza_bytes = options.max_stanza_bytes;
    Ok(Login {
        upstream,
        name,
        domain,
        address,
    })
}

/// Answers a stream header, and returns the domain that it names.
fn open(header: &Element<'_>, encoder: &mut Encoder) -> Result<String> {
    if !header.is(STREAMS, "stream") {
        return Err(Error::new(
            "invalid-namespace",
            "expected an XMPP stream header",
        ));
    }

    if !header
        .attribute("", "version")
        .is_some_and(|version| version.starts_with("1."))
    {
        return Err(Error::new(
            "unsupported-version",
            "expected XMPP version 1.0",
        ));
    }

    let domain = header
        .attribute("", "to")
        .unwrap_or("localhost")
        .to_ascii_lowercase();
    if !is_valid_name(&domain) || domain.contains(['@', '/']) {
        return Err(Error::new(
            "host-unknown",
            "the stream's `to` attribute is not a domain",
        ));
    }
    encoder.open(Some(&domain));
    Ok(domain)
}

/// Runs SASL, and returns the broker connection and the user name.
async fn log_in(
    broker: &BrokerContext,
    client: &Client,
    link: &mut Link,
    sink: Arc<dyn DeliverySink>,
) -> Result<(Upstream, Arc<str>)> {
    for _ in 0..MAX_LOGIN_ATTEMPTS {
        let markup = next_markup(link).await?;
        let auth = markup.parse()?;
        if !auth.is(SASL, "auth") {
            return Err(Error::new("not-authorized", "the client must first log in"));
        }
        let credentials = match auth.attribute("", "mechanism") {
            Some("PLAIN") if auth.text.is_empty() => {
                link.encoder.challenge();
                let response = next_markup(link).await?;
                plain_credentials(&response.parse()?.text)
            }
            Some("PLAIN") => plain_credentials(&auth.text),
            Some("EXTERNAL") if client.has_certificate() => {
                Ok(ConnectOptions::new(ConnectionId::unique()))
            }
            _ => Err(Rejection::new(
                "invalid-mechanism",
                "expected the mechanism PLAIN",
            )),
        };
        let rejection = match credentials {
            Ok(options) => {
                let claimed = options.user.clone();
                match Upstream::open(client, &*broker.provider, options, Arc::clone(&sink)).await {
                    Ok(upstream) => {
                        let verified = client.account().user().cloned();
                        return Ok((upstream, verified.or(claimed).unwrap_or_default()));
                    }
                    Err(error) if error.ends_connection() => return Err(error.into()),
                    Err(ProviderError::Security { reason }) => {
                        Rejection::new("not-authorized", reason)
                    }
                    Err(error) => Rejection::new("temporary-auth-failure", error.to_string()),
                }
            }
            Err(rejection) => rejection,
        };
        tracing::warn!(peer = %client.address(), reason = rejection.text.as_str(), "XMPP login rejected");
        link.encoder.reject_login(&rejection);
    }

    Err(Error::new(
        "policy-violation",
        format!("{MAX_LOGIN_ATTEMPTS} logins have failed"),
    ))
}

/// Decodes the message of RFC 4616.
fn plain_credentials(encoded: &str) -> Result<ConnectOptions, Rejection> {
    let Ok(Ok(message)) = BASE64_STANDARD
        .decode(encoded.trim())
        .map(String::from_utf8)
    else {
        return Err(Rejection::new(
            "incorrect-encoding",
            "expected UTF-8 in base64",
        ));
    };

    let fields: Vec<_> = message.splitn(3, '\0').collect();
    let [acting_as, user, password] = fields[..] else {
        return Err(Rejection::new(
            "malformed-request",
            "expected a user name and a password",
        ));
    };

    if !is_valid_name(user) {
        return Err(Rejection::new(
            "malformed-request",
            "the user name is empty, too long or not printable",
        ));
    }

    if !acting_as.is_empty() && acting_as != user && Address::parse(acting_as).name() != user {
        return Err(Rejection::new(
            "invalid-authzid",
            "a user cannot act as another user",
        ));
    }

    Ok(ConnectOptions {
        user: Some(user.into()),
        password: Some(Password(password.into())),
        ..ConnectOptions::new(ConnectionId::unique())
    })
}

/// Writes the output, and reads the stream header or the next stanza.
async fn next_markup(link: &mut Link) -> Result<Markup> {
    link.writer.flush(&mut link.encoder.buffer).await?;
    loop {
        match link.next_buffered()? {
            Some(Frame::Open(markup) | Frame::Stanza(markup)) => return Ok(markup),
            Some(Frame::Close) => return Err(closed(&mut link.encoder)),
            None => link.reader.read().await?,
        }
    }
}

fn closed(encoder: &mut Encoder) -> Error {
    encoder.close();
    Error::silent("the client closed the stream before it logged in")
}

//! Creates and deletes topics and groups on a connection that logs in with a token.
//!
//! The admin client of `rdkafka` never calls `generate_oauth_token`, and has no safe way to take a
//! token. This module therefore sends the three requests itself, in versions that Kafka has
//! understood since 2.4.

use std::io;
use std::path::Path;

use bytes::{Buf, BufMut, Bytes};
use corriere_core::provider::TlsFiles;
use rdkafka::ClientConfig;
use rdkafka::admin::NewTopic;
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode as Code};
use rdkafka::types::RDKafkaRespErr;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Duration, timeout};

use super::{MECHANISM, Tokens};

/// The key and the version of a request.
type Api = (i16, i16);

const SASL_HANDSHAKE: Api = (17, 1);
const SASL_AUTHENTICATE: Api = (36, 1);
const CREATE_TOPICS: Api = (19, 4);
const DELETE_TOPICS: Api = (20, 3);
const DELETE_GROUPS: Api = (42, 1);

/// The time that the controller gets for a change.
const OPERATION_TIMEOUT_MILLIS: i32 = 5000;
const NODE_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_RESPONSE_BYTES: u32 = 64 * 1024;
const DEFAULT_REPLICATION: i16 = -1;

#[derive(Clone, Copy)]
pub(crate) enum AdminRequest<'a> {
    /// Creates a topic with the cluster's default number of replicas.
    CreateTopic(&'a NewTopic<'a>),
    DeleteTopic(&'a str),
    DeleteGroup(&'a str),
}

/// Refuses a TLS property that librdkafka's connections would honour, and those of this module
/// would not.
pub(crate) fn check_tls_option(name: &str, value: &str) -> Result<(), &'static str> {
    match (name, value) {
        ("ssl.ca.location", _) if value == "probe" || Path::new(value).is_dir() => Err(
            "with `OAUTHBEARER`, it must be a PEM file; omit it to trust the system's certificates",
        ),
        ("ssl.ca.location" | "ssl.certificate.location" | "ssl.key.location", _)
        | ("ssl.endpoint.identification.algorithm", "https")
        | ("enable.ssl.certificate.verification", "true") => Ok(()),
        _ if name.starts_with("ssl.") || name.starts_with("enable.ssl.") => Err(
            "with `OAUTHBEARER`, the requests that create and delete topics and groups cannot honour it; use the \
             connection factory's `tls` settings",
        ),
        _ => Ok(()),
    }
}

/// Sends `request` to each of the hosts and ports in `nodes`, until one is responsible for it.
pub(crate) async fn administer(
    tokens: &Tokens,
    properties: &ClientConfig,
    nodes: &[(String, u16)],
    request: AdminRequest<'_>,
) -> KafkaResult<()> {
    let mut outcome = Code::BrokerTransportFailure;
    for (host, port) in nodes {
        let answer = timeout(
            NODE_TIMEOUT,
            ask_node(host, *port, properties, tokens, request),
        )
        .await;
        match answer.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            Ok(Code::NoError) => return Ok(()),
            Ok(code @ (Code::NotController | Code::NotCoordinator)) => outcome = code,
            Ok(code) => return Err(KafkaError::AdminOp(code)),
            Err(error) => {
                tracing::warn!(%error, host, port, "an administrative request to Kafka failed");
            }
        }
    }
    Err(KafkaError::AdminOp(outcome))
}

async fn ask_node(
    host: &str,
    port: u16,
    properties: &ClientConfig,
    tokens: &Tokens,
    request: AdminRequest<'_>,
) -> io::Result<Code> {
    let socket = TcpStream::connect((host, port)).await?;
    if properties.get("security.protocol") != Some("sasl_ssl") {
        return converse(socket, tokens, request).await;
    }
    let files = TlsFiles {
        ca: properties.get("ssl.ca.location").map(Into::into),
        certificate: properties.get("ssl.certificate.location").map(Into::into),
        private_key: properties.get("ssl.key.location").map(Into::into),
    };
    converse(
        Box::pin(corriere_tls::connect(socket, host, files)).await?,
        tokens,
        request,
    )
    .await
}

async fn converse(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    tokens: &Tokens,
    request: AdminRequest<'_>,
) -> io::Result<Code> {
    let mut handshake = Vec::new();
    put_string(&mut handshake, MECHANISM);
    let greeting = format!("n,,\x01auth=Bearer {}\x01\x01", tokens.current());
    let login = [
        &(greeting.len() as i32).to_be_bytes()[..],
        greeting.as_bytes(),
    ]
    .concat();
    for (api, body) in [(SASL_HANDSHAKE, handshake), (SASL_AUTHENTICATE, login)] {
        let code = read_code(&mut call(&mut stream, api, &body).await?)?;
        if code != Code::NoError {
            return Ok(code);
        }
    }

    let (api, body) = encode(request);
    let mut response = call(&mut stream, api, &body).await?;
    // Each of the responses begins with the throttle time, the number of results, and the first
    // one's name and code.
    let _throttle_millis = response.try_get_i32()?;
    let _results = response.try_get_i32()?;
    let name_bytes = usize::from(response.try_get_u16()?);
    response.advance(name_bytes.min(response.len()));
    read_code(&mut response)
}

fn encode(request: AdminRequest<'_>) -> (Api, Vec<u8>) {
    let mut body = Vec::new();
    // The number of topics or groups.
    body.put_i32(1);
    let api = match request {
        AdminRequest::CreateTopic(topic) => {
            put_string(&mut body, topic.name);
            body.put_i32(topic.num_partitions);
            body.put_i16(DEFAULT_REPLICATION);
            // The number of manual assignments.
            body.put_i32(0);
            body.put_i32(topic.config.len() as i32);
            for (name, value) in &topic.config {
                put_string(&mut body, name);
                put_string(&mut body, value);
            }
            body.put_i32(OPERATION_TIMEOUT_MILLIS);
            // Whether to only validate the request.
            body.put_u8(0);
            CREATE_TOPICS
        }
        AdminRequest::DeleteTopic(topic) => {
            put_string(&mut body, topic);
            body.put_i32(OPERATION_TIMEOUT_MILLIS);
            DELETE_TOPICS
        }
        AdminRequest::DeleteGroup(group) => {
            put_string(&mut body, group);
            DELETE_GROUPS
        }
    };
    (api, body)
}

/// Sends a request, and returns the body of its response.
async fn call(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    (key, version): Api,
    body: &[u8],
) -> io::Result<Bytes> {
    let mut header = Vec::new();
    header.put_i16(key);
    header.put_i16(version);
    // The correlation id, which is not needed with one request at a time, and the client id.
    header.put_i32(0);
    put_string(&mut header, "corriere");
    let length = (header.len() + body.len()) as u32;
    stream
        .write_all(&[&length.to_be_bytes()[..], &header, body].concat())
        .await?;
    stream.flush().await?;

    let length = stream.read_u32().await?;
    if length > MAX_RESPONSE_BYTES {
        return Err(io::Error::other(format!("the response has {length} bytes")));
    }
    let mut response = vec![0; length as usize];
    stream.read_exact(&mut response).await?;
    let mut response = Bytes::from(response);
    let _correlation_id = response.try_get_i32()?;
    Ok(response)
}

fn put_string(buffer: &mut Vec<u8>, text: &str) {
    buffer.put_i16(text.len() as i16);
    buffer.put_slice(text.as_bytes());
}

fn read_code(response: &mut Bytes) -> io::Result<Code> {
    let code = RDKafkaRespErr::try_from(i32::from(response.try_get_i16()?));
    Ok(code.map_or(Code::Unknown, Code::from))
}

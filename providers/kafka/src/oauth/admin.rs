//! Administers topics and groups on a connection that logs in with a token.
//!
//! The admin client of `rdkafka` never calls `generate_oauth_token`, and has no safe way to take a
//! token. This module therefore sends the requests itself, in versions that Kafka has
//! understood since 2.4.

use std::io;
use std::path::Path;

use bytes::{Buf, BufMut, Bytes};
use corriere_core::provider::TlsFiles;
use rdkafka::ClientConfig;
use rdkafka::admin::{NewTopic, TopicReplication};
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
const DESCRIBE_CONFIGS: Api = (32, 1);
const DELETE_GROUPS: Api = (42, 1);

/// The time that the controller gets for a change.
const OPERATION_TIMEOUT_MILLIS: i32 = 5000;
const NODE_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_RESPONSE_BYTES: u32 = 64 * 1024;
const BROKER_RESOURCE: u8 = 4;

pub(crate) struct Node {
    pub(crate) id: i32,
    pub(crate) host: String,
    pub(crate) port: u16,
}

#[derive(Clone, Copy)]
pub(crate) enum AdminRequest<'a> {
    /// Creates a topic whose replicas the cluster assigns.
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

/// Sends `request` to each of the `nodes`, until one is responsible for it.
pub(crate) async fn administer(
    tokens: &Tokens,
    properties: &ClientConfig,
    nodes: &[Node],
    request: AdminRequest<'_>,
) -> KafkaResult<()> {
    let (api, body) = encode(request);
    let mut outcome = Code::BrokerTransportFailure;
    for node in nodes {
        let Node { host, port, .. } = node;
        let answer = ask_node(node, properties, tokens, api, &body).await;
        match answer.and_then(|answer| answer.map_or_else(Ok, read_result)) {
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

/// Returns a setting of `node`, or `None` if it cannot be read.
pub(crate) async fn read_setting(
    tokens: &Tokens,
    properties: &ClientConfig,
    node: &Node,
    key: &str,
) -> Option<String> {
    let mut body = Vec::new();
    // One resource, with one key and without synonyms.
    body.put_i32(1);
    body.put_u8(BROKER_RESOURCE);
    put_string(&mut body, &node.id.to_string());
    body.put_i32(1);
    put_string(&mut body, key);
    body.put_u8(0);
    let answer = ask_node(node, properties, tokens, DESCRIBE_CONFIGS, &body).await;

    // A refusal has no settings, so reading the first one fails.
    let read = |mut response: Bytes| {
        let _throttle_millis = response.try_get_i32()?;
        let _results = response.try_get_i32()?;
        let _code = read_code(&mut response)?;
        let _error = read_string(&mut response)?;
        let _resource_type = response.try_get_u8()?;
        let _resource = read_string(&mut response)?;
        let _settings = response.try_get_i32()?;
        let _key = read_string(&mut response)?;
        read_string(&mut response)
    };
    read(answer.ok()?.ok()?).ok()
}

/// The body of a response, or the code of a failed login.
type Answer = Result<Bytes, Code>;

async fn ask_node(
    node: &Node,
    properties: &ClientConfig,
    tokens: &Tokens,
    api: Api,
    body: &[u8],
) -> io::Result<Answer> {
    let ask = async {
        let socket = TcpStream::connect((node.host.as_str(), node.port)).await?;
        if properties.get("security.protocol") != Some("sasl_ssl") {
            return converse(socket, tokens, api, body).await;
        }
        let files = TlsFiles {
            ca: properties.get("ssl.ca.location").map(Into::into),
            certificate: properties.get("ssl.certificate.location").map(Into::into),
            private_key: properties.get("ssl.key.location").map(Into::into),
        };
        let stream = Box::pin(corriere_tls::connect(socket, &node.host, files)).await?;
        converse(stream, tokens, api, body).await
    };
    timeout(NODE_TIMEOUT, ask).await?
}

async fn converse(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    tokens: &Tokens,
    api: Api,
    body: &[u8],
) -> io::Result<Answer> {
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
            return Ok(Err(code));
        }
    }

    call(&mut stream, api, body).await.map(Ok)
}

/// Returns the code in the response to an [`AdminRequest`].
fn read_result(mut response: Bytes) -> io::Result<Code> {
    let _throttle_millis = response.try_get_i32()?;
    let _results = response.try_get_i32()?;
    let _name = read_string(&mut response)?;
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
            body.put_i16(match topic.replication {
                TopicReplication::Fixed(replicas) => replicas as i16,
                TopicReplication::Variable(_) => unreachable!("the provider assigns no replicas"),
            });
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

/// Reads a string. A null string has a negative length, and is read as empty.
fn read_string(response: &mut Bytes) -> io::Result<String> {
    let length = usize::try_from(response.try_get_i16()?).unwrap_or(0);
    let text = response.split_to(length.min(response.len()));
    Ok(String::from_utf8_lossy(&text).into_owned())
}

fn read_code(response: &mut Bytes) -> io::Result<Code> {
    let code = RDKafkaRespErr::try_from(i32::from(response.try_get_i16()?));
    Ok(code.map_or(Code::Unknown, Code::from))
}

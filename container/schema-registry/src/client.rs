//! The requests to the registry.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use corriere_templates::converter::avro::AvroSchema;
use corriere_tls::TlsError;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use ureq::Agent;
use ureq::http::Request;

use crate::settings::Settings;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_RESPONSE_BYTES: u64 = 4 * 1024 * 1024;
const MAX_REFERENCES: usize = 100;
const MAX_MESSAGE_CHARS: usize = 500;
const MEDIA_TYPE: &str = "application/vnd.schemaregistry.v1+json";
const ESCAPED_IN_PATHS: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_');

/// The format of the payloads that use a schema.
#[derive(Clone)]
pub(crate) enum Format {
    Avro(Arc<AvroSchema>),
    Json,
    Protobuf,
}

/// Why a request has failed.
#[derive(Clone)]
pub(crate) enum Failure {
    /// No registry has answered.
    Unreachable(String),
    /// The registry does not accept the login, or the user lacks a permission.
    Denied(String),
    /// The schema is unknown, incompatible or unusable.
    Refused(String),
}

impl Failure {
    pub(crate) fn into_reason(self) -> String {
        let (Self::Unreachable(reason) | Self::Denied(reason) | Self::Refused(reason)) = self;
        reason
    }
}

#[derive(Deserialize)]
struct SchemaResponse {
    id: Option<i32>,
    /// The subject, which starts with `:.CONTEXT:` outside the default context.
    subject: Option<String>,
    schema: String,
    /// The type of the schema. Default: `AVRO`.
    #[serde(rename = "schemaType")]
    schema_type: Option<String>,
    references: Option<Vec<Reference>>,
}

#[derive(Deserialize)]
struct Reference {
    /// The name of the type that the referenced schema defines.
    name: Option<String>,
    subject: String,
    version: i32,
}

impl Reference {
    /// Returns `true` if both references stand for one type. A type can have only one definition,
    /// so Confluent's Java client uses the first reference of each name, whatever its version is.
    fn repeats(&self, earlier: &Self) -> bool {
        (self.name.is_some() && self.name == earlier.name)
            || (self.subject == earlier.subject && self.version == earlier.version)
    }
}

#[derive(Deserialize)]
struct IdResponse {
    id: i32,
}

enum Login {
    Anonymous,
    /// The value of the header `Authorization`.
    Fixed(String),
    TokenFile(PathBuf),
}

/// A blocking client. Call its methods through [`Client::run`].
pub(crate) struct Client {
    urls: Vec<String>,
    agent: Agent,
    login: Login,
}

impl Client {
    pub(crate) fn new(settings: &Settings) -> Result<Self, TlsError> {
        let urls = Vec::from_iter(settings.urls().map(str::to_owned));
        let agent = corriere_tls::http_agent(&urls[0], &settings.tls.files(), REQUEST_TIMEOUT)?;
        let login = match settings {
            Settings {
                user: Some(user),
                password: Some(password),
                ..
            } => Login::Fixed(format!(
                "Basic {}",
                STANDARD.encode(format!("{user}:{password}"))
            )),
            Settings {
                token: Some(token), ..
            } => Login::Fixed(format!("Bearer {}", token.trim())),
            Settings {
                token_file: Some(path),
                ..
            } => Login::TokenFile(path.clone()),
            _ => Login::Anonymous,
        };
        Ok(Self { urls, agent, login })
    }

    /// Runs `requests` on the blocking pool. Dropping the future does not interrupt them.
    pub(crate) async fn run<T: Send + 'static>(
        self: &Arc<Self>,
        requests: impl FnOnce(&Self) -> Result<T, Failure> + Send + 'static,
    ) -> Result<T, Failure> {
        let client = Arc::clone(self);
        let finished = tokio::task::spawn_blocking(move || requests(&client)).await;
        finished.unwrap_or_else(|error| {
            Err(Failure::Unreachable(format!(
                "a request to the schema registry failed: {error}"
            )))
        })
    }

    /// Returns the schema with the `id`. Each context of a registry has its own ids, and the
    /// registry selects the context that has the `subject`.
    pub(crate) fn schema(&self, id: i32, subject: Option<&str>) -> Result<Format, Failure> {
        if id < 0 {
            // Reject a negative id without asking the registry, whose answer would look as if its
            // URL were wrong.
            return Err(Failure::Refused(format!("{id} is not the id of a schema")));
        }
        let path = format!("/schemas/ids/{id}");
        let Some(subject) = subject else {
            return self.parse(self.call(&path, None)?);
        };

        let subject = utf8_percent_encode(subject, ESCAPED_IN_PATHS);
        // The subject is only a convention, so it may not exist, or the user may have no permission
        // for it. The id alone then finds the schema in the default context.
        let response = match self.call(&format!("{path}?subject={subject}"), None) {
            Err(Failure::Refused(_)) => self.call(&path, None)?,
            Err(denied @ Failure::Denied(_)) => match self.call(&path, None) {
                Err(Failure::Refused(_)) => return Err(denied),
                found => found?,
            },
            found => found?,
        };
        self.parse(response)
    }

    /// Returns the id and the schema of the latest version of `subject`.
    pub(crate) fn latest(&self, subject: &str) -> Result<(i32, Arc<AvroSchema>), Failure> {
        let response: SchemaResponse =
            self.call(&format!("{}/versions/latest", path_of(subject)), None)?;
        match (response.id, self.parse(response)?) {
            (Some(id), Format::Avro(schema)) => Ok((id, schema)),
            _ => Err(Failure::Refused(
                "its latest version is not an Avro schema, and only Avro can be sent".to_owned(),
            )),
        }
    }

    /// Returns the id under which `schema` is registered for `subject`. If the schema is missing
    /// and `register` is set, registers it as a new version.
    pub(crate) fn id_of(
        &self,
        subject: &str,
        schema: &str,
        register: bool,
    ) -> Result<i32, Failure> {
        let path = path_of(subject);
        let body = json!({ "schema": schema }).to_string();
        // The lookup comes first, because it needs only the permission to read.
        let response: IdResponse = match self.call(&path, Some(&body)) {
            Err(Failure::Refused(_)) if register => {
                self.call(&format!("{path}/versions"), Some(&body))?
            }
            Err(Failure::Refused(reason)) => {
                return Err(Failure::Refused(format!(
                    "{reason}; `register` is `false`, so register the schema first"
                )));
            }
            found => found?,
        };
        Ok(response.id)
    }

    fn parse(&self, response: SchemaResponse) -> Result<Format, Failure> {
        match response.schema_type.as_deref() {
            None | Some("AVRO") => {}
            Some("JSON") => return Ok(Format::Json),
            Some("PROTOBUF") => return Ok(Format::Protobuf),
            Some(other) => {
                return Err(Failure::Refused(format!(
                    "the schema type {other:?} is not supported"
                )));
            }
        }

        let mut referenced = Vec::new();
        let context = response.subject.as_deref().and_then(context_of);
        self.collect(
            response.references,
            context,
            &mut Vec::new(),
            &mut referenced,
        )?;
        let schema = AvroSchema::parse(&response.schema, &referenced).map_err(Failure::Refused)?;
        Ok(Format::Avro(Arc::new(schema)))
    }

    /// Fetches the schemas in `references`, and adds their texts to `texts`. Each schema comes
    /// after the schemas that it depends on. `context` is that of the referring schema.
    fn collect(
        &self,
        references: Option<Vec<Reference>>,
        context: Option<&str>,
        seen: &mut Vec<Reference>,
        texts: &mut Vec<String>,
    ) -> Result<(), Failure> {
        for mut reference in references.unwrap_or_default() {
            if let (Some(context), None) = (context, context_of(&reference.subject)) {
                reference.subject.insert_str(0, context);
            }
            if seen.iter().any(|earlier| reference.repeats(earlier)) {
                continue;
            }
            if seen.len() == MAX_REFERENCES {
                return Err(Failure::Refused(format!(
                    "the schema has more than {MAX_REFERENCES} references"
                )));
            }

            let path = format!(
                "{}/versions/{}?deleted=true",
                path_of(&reference.subject),
                reference.version
            );
            let context = context_of(&reference.subject).map(str::to_owned);
            seen.push(reference);
            let response: SchemaResponse = self.call(&path, None)?;
            self.collect(response.references, context.as_deref(), seen, texts)?;
            texts.push(response.schema);
        }
        Ok(())
    }

    /// Sends a request to the registry's nodes in turn. The request is a `POST` if it has a `body`,
    /// and otherwise a `GET`.
    ///
    /// A node can lag behind the node that has just registered a schema, so even a refusal is not
    /// final while other nodes are left.
    fn call<T: DeserializeOwned>(&self, path: &str, body: Option<&str>) -> Result<T, Failure> {
        let mut reasons = Vec::new();
        let mut refusal = None;
        for url in &self.urls {
            match self.call_node(url, path, body) {
                Err(Failure::Unreachable(reason)) => reasons.push(reason),
                Err(failure @ Failure::Refused(_)) => refusal = Some(failure),
                result => return result,
            }
        }
        Err(refusal.unwrap_or_else(|| Failure::Unreachable(reasons.join("; "))))
    }

    fn call_node<T: DeserializeOwned>(
        &self,
        url: &str,
        path: &str,
        body: Option<&str>,
    ) -> Result<T, Failure> {
        let method = if body.is_some() { "POST" } else { "GET" };
        let failed = |error: ureq::Error| match error {
            ureq::Error::BodyExceedsLimit(limit) => Failure::Refused(format!(
                "the answer of the schema registry `{url}` exceeds {limit} bytes"
            )),
            _ => Failure::Unreachable(format!(
                "the schema registry `{url}` is unreachable: {error}"
            )),
        };

        let mut request = Request::builder()
            .method(method)
            .uri(format!("{url}{path}"))
            .header("Accept", MEDIA_TYPE);
        if let Some(authorization) = self.authorization()? {
            request = request.header("Authorization", authorization);
        }

        let sent = match body {
            Some(body) => request
                .header("Content-Type", MEDIA_TYPE)
                .body(body)
                .map(|it| self.agent.run(it)),
            None => request.body(()).map(|it| self.agent.run(it)),
        };
        let sent = sent.map_err(|_| {
            Failure::Denied("the token for the schema registry is not printable ASCII".to_owned())
        })?;
        let mut response = sent.map_err(failed)?;
        let answer = response
            .body_mut()
            .with_config()
            .limit(MAX_RESPONSE_BYTES)
            .read_to_vec()
            .map_err(failed)?;

        let status = response.status();
        let answered =
            || format!("the schema registry `{url}` answered `{method} {path}` with {status}");
        if status.is_success() {
            let unreadable = |_| {
                Failure::Unreachable(format!(
                    "{}, but not in its JSON format; check `url`",
                    answered()
                ))
            };
            return serde_json::from_slice(&answer).map_err(unreadable);
        }

        let error: Value = serde_json::from_slice(&answer).unwrap_or_default();
        Err(match (status.as_u16(), error["error_code"].as_u64()) {
            (401, _) => Failure::Denied(format!(
                "{}; check `user` and `password`, or the token",
                answered()
            )),
            (403, _) => Failure::Denied(format!("{}; the user lacks that permission", answered())),
            // A 404 without one of the registry's own codes comes from a proxy or a wrong URL, and
            // says nothing about a schema.
            (404, Some(40_400..=40_499)) | (409 | 422, Some(_)) => {
                let message = error["message"]
                    .as_str()
                    .unwrap_or_default()
                    .chars()
                    .take(MAX_MESSAGE_CHARS);
                Failure::Refused(format!("{}: {}", answered(), String::from_iter(message)))
            }
            _ => Failure::Unreachable(answered()),
        })
    }

    fn authorization(&self) -> Result<Option<String>, Failure> {
        match &self.login {
            Login::Anonymous => Ok(None),
            Login::Fixed(value) => Ok(Some(value.clone())),
            Login::TokenFile(path) => match corriere_core::encoding::read_file(path) {
                Ok(token) => Ok(Some(format!("Bearer {}", token.trim()))),
                Err(error) => Err(Failure::Denied(format!(
                    "cannot read `{}` (`token_file`): {error}",
                    path.display()
                ))),
            },
        }
    }
}

/// Returns the prefix that names the context of `subject`, such as `:.staging:`.
fn context_of(subject: &str) -> Option<&str> {
    let (_name, rest) = subject.strip_prefix(":.")?.split_once(':')?;
    subject.strip_suffix(rest)
}

fn path_of(subject: &str) -> String {
    format!(
        "/subjects/{}",
        utf8_percent_encode(subject, ESCAPED_IN_PATHS)
    )
}

//! The read-only part of the Jolokia protocol, for monitoring that was written for ActiveMQ.
//!
//! Nothing here may change the broker, because the guard treats a `POST` to these routes as a
//! `GET`.

mod beans;
mod name;
mod request;
mod subscriptions;

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::http::StatusCode;
use axum::routing::get;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use self::beans::{Bean, Beans};
use self::name::{MAX_PATTERN_BYTES, Pattern};
use self::request::{Attribute, Request};
use crate::context::{Caller, Context};
use crate::error::{ApiError, ApiResult};
use crate::extract::{Json, Path, Query};
use crate::guard::JOLOKIA_PATH;

const MAX_BODY_BYTES: usize = 64 * 1024;
const BODY_TIMEOUT: Duration = Duration::from_secs(60);
/// The most names and attribute values in one HTTP response. Each pattern of a bulk request can
/// match every bean.
const MAX_VALUES: usize = 200_000;
/// The most requests with a wildcard in one HTTP request, and the most attributes in one request.
const MAX_PATTERNS: usize = 64;
const MAX_ATTRIBUTES: usize = 64;

pub(super) fn router() -> Router<Arc<Context>> {
    Router::new()
        .route(JOLOKIA_PATH, get(get_root).post(post))
        .route(&format!("{JOLOKIA_PATH}/"), get(get_root).post(post))
        .route(
            &format!("{JOLOKIA_PATH}/{{*path}}"),
            get(get_path).post(post),
        )
}

/// The query parameters. Clients also send others as a matter of course, which only shorten or
/// format an answer.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Parameters {
    #[serde(rename = "p")]
    path: String,
    #[serde(rename = "ignoreErrors")]
    ignores_errors: bool,
}

async fn get_root(caller: Caller, Query(query): Query<Parameters>) -> ApiResult<Json<Value>> {
    respond(caller, request::from_url(&query.path), query.ignores_errors).await
}

async fn get_path(
    caller: Caller,
    Path(path): Path<String>,
    Query(query): Query<Parameters>,
) -> ApiResult<Json<Value>> {
    respond(caller, request::from_url(&path), query.ignores_errors).await
}

/// Accepts any content type, because scripts rarely set one.
async fn post(
    caller: Caller,
    Query(query): Query<Parameters>,
    body: Body,
) -> ApiResult<Json<Value>> {
    let Ok(Ok(bytes)) = tokio::time::timeout(BODY_TIMEOUT, to_bytes(body, MAX_BODY_BYTES)).await
    else {
        let reason =
            format!("expected a body of at most {MAX_BODY_BYTES} bytes within {BODY_TIMEOUT:?}");
        return Ok(Json(Failure::Invalid(reason).to_json()));
    };
    match serde_json::from_slice::<Value>(&bytes) {
        Ok(requests) => respond(caller, requests, query.ignores_errors).await,
        Err(error) => Ok(Json(
            Failure::Invalid(format!("invalid JSON: {error}")).to_json(),
        )),
    }
}

/// Answers one request, or an array of them.
async fn respond(caller: Caller, requests: Value, ignores_errors: bool) -> ApiResult<Json<Value>> {
    // A small request can need much time and memory on a broker with many destinations.
    let turn = caller
        .context
        .jolokia_turns
        .wait(caller.principal.user())
        .await;
    let task = tokio::task::spawn_blocking(move || {
        let _turn = turn;
        let (beans, unix_seconds) = (Beans::visible_to(&caller), caller.context.now().0 / 1000);
        let mut agent = Agent {
            beans: &beans,
            unix_seconds,
            ignores_errors,
            values: 0,
            patterns: 0,
        };
        match requests {
            Value::Array(list) => {
                Value::Array(list.into_iter().map(|it| agent.answer(it)).collect())
            }
            single => agent.answer(single),
        }
    });
    task.await
        .map(Json)
        .map_err(|error| ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, error))
}

/// Answers the requests of one HTTP request.
struct Agent<'a> {
    beans: &'a Beans<'a>,
    unix_seconds: u64,
    ignores_errors: bool,
    /// The number of values in the answers so far.
    values: usize,
    /// The number of requests with a wildcard so far.
    patterns: usize,
}

impl Agent<'_> {
    fn answer(&mut self, request: Value) -> Value {
        let mut answer = match self.execute(&request) {
            Ok(value) => json!({ "value": value, "status": 200, "timestamp": self.unix_seconds }),
            Err(failure) => failure.to_json(),
        };
        answer["request"] = request;
        answer
    }

    fn execute(&mut self, request: &Value) -> Result<Value, Failure> {
        self.count(1)?;
        let request =
            Request::deserialize(request).map_err(|error| Failure::Invalid(error.to_string()))?;
        if request.target.is_some() {
            return Err(Failure::Unsupported(
                "proxy requests are not available".to_owned(),
            ));
        }

        self.patterns += usize::from(request.mbean.contains(['*', '?']));
        if self.patterns > MAX_PATTERNS || request.attributes().len() > MAX_ATTRIBUTES {
            let reason = format!(
                "expected at most {MAX_PATTERNS} patterns, and {MAX_ATTRIBUTES} attributes in a list"
            );
            return Err(Failure::Invalid(reason));
        }

        match request.kind.to_lowercase().as_str() {
            "version" => Ok(
                json!({ "agent": env!("CARGO_PKG_VERSION"), "protocol": "7.2", "info": { "product": "corriere" } }),
            ),
            "search" => {
                let found = self.beans.find(&pattern_of(&request)?);
                self.count(found.len())?;
                Ok(found.iter().map(|(name, _)| name.to_string()).collect())
            }
            "read" => descend(
                self.read(&request)?,
                request.path.as_deref().unwrap_or_default(),
            ),
            "exec" => self
                .beans
                .execute(&pattern_of(&request)?, &request.operation)
                .ok_or_else(|| {
                    Failure::Unsupported(
                        "the only operations are `healthStatus` and `healthList`".to_owned(),
                    )
                }),
            other => Err(Failure::Unsupported(format!(
                "the request type `{other}` is not available; expected `read`, `search`, `exec` or `version`"
            ))),
        }
    }

    fn read(&mut self, request: &Request) -> Result<Value, Failure> {
        let (beans, pattern, wanted) = (self.beans, pattern_of(request)?, request.attributes());
        let found = beans.find(&pattern);
        if found.is_empty() {
            let unused = beans
                .find_unused(&pattern)
                .ok_or_else(|| Failure::NoBean(request.mbean.clone()))?;
            let values = self.values_of(&unused, wanted)?;
            return self.select(request, values);
        }

        self.count(found.len())?;
        let mut by_name = Map::new();
        for (name, bean) in found {
            let values = self.values_of(&bean, wanted)?;
            if !pattern.has_wildcard {
                return self.select(request, values);
            }
            if !values.is_empty() {
                by_name.insert(name.to_string(), Value::Object(values));
            }
        }
        if by_name.is_empty() {
            return Err(Failure::NoAttribute(wanted.join(",")));
        }
        Ok(Value::Object(by_name))
    }

    fn values_of(
        &mut self,
        bean: &Bean<'_>,
        wanted: &[String],
    ) -> Result<Map<String, Value>, Failure> {
        let mut values = Map::new();
        for (attribute, value) in self.beans.read(bean, wanted) {
            self.count(value.as_array().map_or(1, Vec::len))?;
            values.insert(attribute.to_owned(), value);
        }
        Ok(values)
    }

    /// Returns the answer about a single bean, which must have all the requested attributes.
    fn select(&self, request: &Request, mut values: Map<String, Value>) -> Result<Value, Failure> {
        if let Some(Attribute::One(name)) = &request.attribute {
            return values
                .remove(name)
                .ok_or_else(|| Failure::NoAttribute(name.clone()));
        }
        let option = &request.config["ignoreErrors"];
        let ignores_errors = self.ignores_errors
            || option.as_bool() == Some(true)
            || option.as_str() == Some("true");
        match request
            .attributes()
            .iter()
            .find(|name| !values.contains_key(name.as_str()))
        {
            Some(missing) if !ignores_errors => Err(Failure::NoAttribute(missing.clone())),
            _ => Ok(Value::Object(values)),
        }
    }

    fn count(&mut self, values: usize) -> Result<(), Failure> {
        self.values += values;
        if self.values > MAX_VALUES {
            let reason = format!(
                "the response exceeds {MAX_VALUES} values; ask for fewer MBeans or attributes"
            );
            return Err(Failure::Invalid(reason));
        }
        Ok(())
    }
}

fn pattern_of(request: &Request) -> Result<Pattern<'_>, Failure> {
    Pattern::parse(&request.mbean).ok_or_else(|| {
        Failure::Invalid(format!(
            "invalid `mbean`: expected `DOMAIN:KEY=VALUE,...` in {MAX_PATTERN_BYTES} bytes"
        ))
    })
}

/// Returns the part of `value` that `path` leads to.
fn descend(mut value: Value, path: &str) -> Result<Value, Failure> {
    for step in request::split(path) {
        let part = match step.parse::<usize>() {
            Ok(index) => value.get_mut(index),
            Err(_) => value.get_mut(step.as_str()),
        };
        let Some(part) = part.map(Value::take) else {
            return Err(Failure::NoAttribute(step));
        };
        value = part;
    }
    Ok(value)
}

/// A failed request. Jolokia reports it in the body of a response with the HTTP status 200.
enum Failure {
    Invalid(String),
    Unsupported(String),
    NoBean(String),
    NoAttribute(String),
}

impl Failure {
    fn to_json(&self) -> Value {
        let (status, class, detail) = match self {
            Self::Invalid(reason) => (400, "java.lang.IllegalArgumentException", reason),
            Self::Unsupported(reason) => (403, "java.lang.SecurityException", reason),
            Self::NoBean(name) => (404, "javax.management.InstanceNotFoundException", name),
            Self::NoAttribute(name) => (404, "javax.management.AttributeNotFoundException", name),
        };
        json!({ "status": status, "error_type": class, "error": format!("{class} : {detail}") })
    }
}

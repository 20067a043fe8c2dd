//! An application with the admin API, and a blocking HTTP client for it.
//!
//! The client blocks the calling thread, so tests must use the multi-threaded runtime.

#![allow(
    clippy::unwrap_used,
    reason = "test helpers: a panic fails the calling test"
)]

use std::sync::atomic::{AtomicU64, Ordering};

use corriere::broker::BrokerAccess;
use corriere::observability::ManagementAccess;
use corriere::{Application, ApplicationBuilder};
use serde_json::{Value, json};
use ureq::http::{Request, Response};

use crate::application_helpers::application_builder;
use crate::http_client;

/// Returns a builder for an application that has no listeners. Its embedded broker has a unique
/// name and serves the admin API. `config` is TOML that is appended to the `[broker]` table.
pub fn admin_application(config: &str) -> ApplicationBuilder {
    static NEXT_ID: AtomicU64 = AtomicU64::new(1);
    let id = NEXT_ID.fetch_add(1, Ordering::Relaxed);
    application_builder(&format!(
        "[broker]\nname = 'admin-{id}'\nadmin = '127.0.0.1:0'\n{config}"
    ))
}

/// Makes an application serve its console on a free port.
pub fn with_console(builder: ApplicationBuilder) -> ApplicationBuilder {
    builder
        .set("management.listen", "127.0.0.1:0")
        .set("management.console", true)
}

/// A blocking HTTP client for the admin API or the console's. Its methods take a request line of
/// the form `METHOD PATH`. Relative paths are resolved against `/api/v1`.
#[derive(Clone, Debug)]
pub struct AdminClient {
    url: String,
    token: Option<String>,
}

impl AdminClient {
    /// Creates a client without credentials.
    #[must_use]
    pub fn new(app: &Application) -> Self {
        Self::at(app.admin_url().unwrap())
    }

    /// Creates a client for the console on the management endpoint. It has the token if that is a
    /// generated one.
    #[must_use]
    pub fn console(app: &Application) -> Self {
        let link = app.console_url().unwrap_or_default();
        let token = link
            .split_once("#token=")
            .map(|(_, token)| token.to_owned());
        Self {
            url: format!("{}/console", app.management_url().unwrap()),
            token,
        }
    }

    /// Creates a client for a console in another process, from the link that signs in.
    #[must_use]
    pub fn from_link(link: &str) -> Self {
        let (url, token) = link.split_once("#token=").unwrap();
        Self {
            url: url.trim_end_matches('/').to_owned(),
            token: Some(token.to_owned()),
        }
    }

    /// Creates a client for the console at `url`.
    #[must_use]
    pub fn at(url: String) -> Self {
        Self { url, token: None }
    }

    /// Returns a client that uses HTTP Basic authentication.
    #[must_use]
    pub fn as_user(&self, user: &str, password: &str) -> Self {
        Self::at(self.url.replace("://", &format!("://{user}:{password}@")))
    }

    /// Sends an HTTP request and returns the response. `line` is the method and path, such as
    /// `GET queues`. A path without a leading slash is relative to `/api/v1/`.
    pub fn exchange(&self, line: &str, headers: &[(&str, &str)], body: &str) -> Response<String> {
        let (method, path) = line.split_once(' ').unwrap();
        let prefix = if path.starts_with('/') {
            ""
        } else {
            "/api/v1/"
        };
        let mut request = Request::builder()
            .method(method)
            .uri(format!("{}{prefix}{path}", self.url));
        if let Some(token) = &self.token {
            request = request.header("authorization", format!("Bearer {token}"));
        }

        let request = headers.iter().fold(request, |request, (name, value)| {
            request.header(*name, *value)
        });
        let agent = http_client::agent();
        let response = match method {
            "GET" | "DELETE" => agent.run(request.body(()).unwrap()),
            _ => agent.run(request.body(body).unwrap()),
        };
        response
            .unwrap()
            .map(|mut body| body.read_to_string().unwrap())
    }

    /// Sends a JSON request and returns the response's status and body. `line` consists of the
    /// method and the path.
    pub fn call(&self, line: &str, body: &str) -> (u16, String) {
        let response = self.exchange(line, &[("content-type", "application/json")], body);
        (response.status().as_u16(), response.into_body())
    }

    /// Sends a request that must succeed, and returns the JSON response. `line` holds the HTTP
    /// method and the path, such as `GET queues`.
    #[track_caller]
    pub fn ok(&self, line: &str, body: &str) -> Value {
        match self.call(line, body) {
            (200 | 202, text) => serde_json::from_str(&text).unwrap(),
            (204, _) => Value::Null,
            failure => panic!("{line} failed: {failure:?}"),
        }
    }

    /// Sends a GET request that must succeed.
    #[track_caller]
    pub fn get(&self, path: &str) -> Value {
        self.ok(&format!("GET {path}"), "")
    }

    /// Sends `count` text messages (`m0`, `m1`, ...) to `path`, which is `queues/NAME` or
    /// `topics/NAME`. Each message carries its index in the property `n`.
    #[track_caller]
    pub fn send(&self, path: &str, count: usize) {
        let message = |n| json!({ "body": { "text": format!("m{n}") }, "properties": { "n": n } });
        let messages: Vec<_> = (0..count).map(message).collect();
        self.ok(
            &format!("POST {path}/messages"),
            &json!({ "messages": messages }).to_string(),
        );
    }

    /// Browses `queue` and returns the text bodies of the messages on the first page.
    #[track_caller]
    pub fn texts(&self, queue: &str) -> Vec<String> {
        page_texts(&self.get(&format!("queues/{queue}/messages")))
    }
}

/// Returns the text bodies of the messages in a browse response.
#[must_use]
pub fn page_texts(page: &Value) -> Vec<String> {
    let messages = page["messages"].as_array().unwrap().iter();
    messages
        .map(|it| it["message"]["body"]["text"].as_str().unwrap().to_owned())
        .collect()
}

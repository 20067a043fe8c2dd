//! A blocking client for the broker's admin API.

use std::io::{self, IsTerminal};
use std::num::NonZeroU32;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use base64::prelude::{BASE64_STANDARD, Engine};
use corriere_broker_admin::model::{Candidate, ErrorResponse};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Serialize;
use serde::de::DeserializeOwned;
use ureq::http::{Method, Request};
use ureq::tls::{Certificate, ClientCert, PemItem, PrivateKey, RootCerts, TlsConfig, parse_pem};
use ureq::{Agent, AsSendBody, Body};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the broker may be silent during a read-only request.
const SILENCE_LIMIT: Duration = Duration::from_secs(60);
/// How long it may be silent during any other request, such as a large purge or a blocked send.
const LONG_SILENCE_LIMIT: Duration = Duration::from_secs(300);

#[derive(Debug, clap::Args)]
pub(crate) struct Login {
    /// User name. The password is read from the `CORRIERE_PASSWORD` variable, or from the terminal.
    /// Without a user name, an access token is read from the `CORRIERE_TOKEN` variable.
    #[arg(
        long,
        short,
        global = true,
        env = "CORRIERE_USER",
        help_heading = "Connection"
    )]
    user: Option<String>,
}

impl Login {
    /// Returns the user name and password. The password cannot be passed as a command-line option,
    /// because other local users could see it in the process list.
    pub(crate) fn credentials(&self) -> Result<Option<(String, String)>> {
        let Some(user) = &self.user else {
            return Ok(None);
        };
        let password = std::env::var("CORRIERE_PASSWORD").or_else(|_| {
            ensure!(
                io::stderr().is_terminal(),
                "user `{user}` needs a password: set CORRIERE_PASSWORD"
            );
            Ok(rpassword::prompt_password(format!(
                "Password for {user}: "
            ))?)
        })?;
        Ok(Some((user.clone(), password)))
    }

    /// Returns the OIDC access token with which to log in if there is no user name.
    pub(crate) fn token() -> Option<String> {
        let token = std::env::var("CORRIERE_TOKEN").ok()?;
        Some(token.trim().to_owned()).filter(|token| !token.is_empty())
    }
}

#[derive(Debug, clap::Args)]
pub(crate) struct Endpoint {
    /// URL of the broker's admin API.
    #[arg(
        long,
        global = true,
        env = "CORRIERE_ADMIN",
        value_name = "URL",
        default_value = "http://127.0.0.1:8161",
        help_heading = "Connection"
    )]
    admin: String,
    /// PEM file with the CA certificates to trust for HTTPS. Default: the standard public root CAs.
    #[arg(
        long,
        global = true,
        env = "CORRIERE_CA",
        value_name = "FILE",
        help_heading = "Connection"
    )]
    ca: Option<PathBuf>,
    /// PEM file with a client certificate and its private key, with which to log in over HTTPS.
    #[arg(
        long,
        global = true,
        env = "CORRIERE_CERTIFICATE",
        value_name = "FILE",
        help_heading = "Connection"
    )]
    certificate: Option<PathBuf>,
    /// Fail if the broker is silent for this long. Default: 60, or 300 for operations that can take
    /// long.
    #[arg(
        long,
        global = true,
        value_name = "SECONDS",
        help_heading = "Connection"
    )]
    admin_timeout: Option<NonZeroU32>,
    #[command(flatten)]
    login: Login,
}

impl Endpoint {
    pub(crate) fn client(&self) -> Result<Api> {
        let (scheme, address) = self
            .admin
            .split_once("://")
            .unwrap_or(("http", &self.admin));
        ensure!(
            matches!(scheme, "http" | "https") && !address.contains('@'),
            "invalid --admin URL: expected `http://HOST:PORT` or `https://HOST:PORT` without credentials"
        );
        #[expect(
            deprecated,
            reason = "the broker also uses ring, which builds much faster than aws-lc"
        )]
        let provider = rustls::crypto::ring::default_provider();
        let mut tls = TlsConfig::builder().unversioned_rustls_crypto_provider(provider.into());
        if let Some(path) = &self.ca {
            tls = tls.root_certs(RootCerts::new_with_certs(&read_pem(path)?.0));
        }

        if let Some(path) = &self.certificate {
            ensure!(
                scheme == "https",
                "--certificate requires an `https://` URL in --admin"
            );
            let (chain, key) = read_pem(path)?;
            let key = key.with_context(|| {
                format!("{} contains no unencrypted private key", path.display())
            })?;
            tls = tls.client_cert(Some(ClientCert::new_with_certs(&chain, key)));
        }

        let config = Agent::config_builder()
            .http_status_as_error(false)
            .proxy(None)
            .timeout_connect(Some(CONNECT_TIMEOUT))
            .tls_config(tls.build());
        let basic = |(user, password)| {
            format!(
                "Basic {}",
                BASE64_STANDARD.encode(format!("{user}:{password}"))
            )
        };
        let bearer = || Login::token().map(|token| format!("Bearer {token}"));
        Ok(Api {
            agent: config.build().into(),
            url: format!("{scheme}://{}", address.trim_end_matches('/')),
            authorization: self.login.credentials()?.map(basic).or_else(bearer),
            timeout: None,
            silence_limit: self
                .admin_timeout
                .map(|seconds| Duration::from_secs(seconds.get().into())),
        })
    }
}

/// Returns the certificates in a PEM file, of which there must be at least one, and its private
/// key.
fn read_pem(path: &Path) -> Result<(Vec<Certificate<'static>>, Option<PrivateKey<'static>>)> {
    let pem = corriere_tls::pem::read(path)?;
    let (mut certificates, mut key) = (Vec::new(), None);
    for item in parse_pem(&pem) {
        match item {
            Ok(PemItem::Certificate(certificate)) => certificates.push(certificate),
            Ok(PemItem::PrivateKey(found)) => key = Some(found),
            _ => {}
        }
    }
    ensure!(
        !certificates.is_empty(),
        "{} contains no PEM certificate",
        path.display()
    );
    Ok((certificates, key))
}

pub(crate) struct Api {
    agent: Agent,
    url: String,
    authorization: Option<String>,
    timeout: Option<Duration>,
    /// Replaces the limit that depends on the request's method.
    silence_limit: Option<Duration>,
}

impl Api {
    /// Limits the total duration of each request, including modifying ones.
    pub(crate) fn with_timeout(self, timeout: Duration) -> Self {
        Self {
            timeout: Some(timeout),
            ..self
        }
    }

    /// Applies [`SILENCE_LIMIT`] to modifying requests too, for operations that a working broker
    /// answers promptly.
    pub(crate) fn with_silence_limit(self) -> Self {
        Self {
            silence_limit: self.silence_limit.or(Some(SILENCE_LIMIT)),
            ..self
        }
    }

    pub(crate) fn url(&self) -> &str {
        &self.url
    }

    pub(crate) fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T> {
        parse(self.request(Method::GET, path, ())?)
    }

    pub(crate) fn post<T: DeserializeOwned>(&self, path: &str, body: &impl Serialize) -> Result<T> {
        parse(self.request(Method::POST, path, serde_json::to_vec(body)?)?)
    }

    /// Sends a request and returns the body of a successful response. `path` is relative to
    /// `/api/v1/`.
    pub(crate) fn request(
        &self,
        method: Method,
        path: &str,
        body: impl AsSendBody,
    ) -> Result<Body> {
        let default = if method == Method::GET {
            SILENCE_LIMIT
        } else {
            LONG_SILENCE_LIMIT
        };
        let silence_limit = Some(self.silence_limit.or(self.timeout).unwrap_or(default));
        let mut request = Request::builder()
            .method(method)
            .uri(format!("{}/api/v1/{path}", self.url));
        if let Some(authorization) = &self.authorization {
            request = request.header("Authorization", authorization);
        }

        let request = request
            .header("Content-Type", "application/json")
            .body(body)
            .context("invalid --admin URL")?;
        let request = self
            .agent
            .configure_request(request)
            .timeout_global(self.timeout);
        let request = request
            .timeout_per_read(silence_limit)
            .timeout_per_write(silence_limit)
            .build();
        let response = self.agent.run(request).map_err(|error| {
            let context = format!(
                "no response from the admin API at {} ({})",
                self.url,
                advice(&error)
            );
            anyhow::Error::new(error).context(context)
        })?;
        let status = response.status();
        if status.is_success() {
            return Ok(response.into_body());
        }

        ensure!(
            status != 401 || self.authorization.is_some(),
            "the broker requires a login: pass --user or --certificate, or set CORRIERE_TOKEN"
        );
        match parse(response.into_body()) {
            Ok(ErrorResponse {
                error, candidates, ..
            }) => {
                bail!(error + &String::from_iter(candidates.iter().map(candidate_line)))
            }
            Err(_) => bail!("{} responded with HTTP {status}", self.url),
        }
    }
}

fn candidate_line(candidate: &Candidate) -> String {
    let mut line = format!("\n  --entry {}", candidate.entry);
    // A sender can choose these names, so they must not reach the terminal unescaped.
    if let Some(subscription) = &candidate.subscription {
        line += &format!("  subscription {}", subscription.escape_debug());
    }
    if let Some(client_id) = &candidate.client_id {
        line += &format!(" of client {}", client_id.escape_debug());
    }
    line
}

/// Returns what the user should check after a request has failed without an HTTP response.
fn advice(error: &ureq::Error) -> &'static str {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, InvalidData};
    match error {
        ureq::Error::Timeout(ureq::Timeout::PerRead | ureq::Timeout::PerWrite) => {
            "the request has timed out, but may have taken effect; check the broker and its store, or raise --admin-timeout"
        }
        ureq::Error::Timeout(ureq::Timeout::Global) => {
            "the request has timed out; check the broker and its store"
        }
        ureq::Error::Protocol(_) => "check the port in --admin, and whether it requires `https://`",
        ureq::Error::Io(error) if error.kind() == InvalidData => {
            "check that the port uses TLS, and pass --ca if its certificate has a private issuer"
        }
        // The broker closes the connection without reading the rest of an upload that it has
        // rejected.
        ureq::Error::Io(error) if matches!(error.kind(), BrokenPipe | ConnectionReset) => {
            "the broker may have rejected the login, the operation or the size of the request; see its log"
        }
        _ => "check that the broker is running, or set --admin",
    }
}

pub(crate) fn parse<T: DeserializeOwned>(body: Body) -> Result<T> {
    serde_json::from_reader(io::BufReader::new(body.into_reader()))
        .context("invalid response from the admin API")
}

/// Percent-encodes a path segment or a query value.
pub(crate) fn encode(text: &str) -> String {
    // The audit log records the encoded path, in which operators search for names such as
    // `DLQ.orders`.
    const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'.').remove(b'-').remove(b'_');
    utf8_percent_encode(text, ESCAPED).to_string()
}

/// Builds a query string from the parameters that have a value.
pub(crate) fn query(parameters: &[(&str, Option<&str>)]) -> String {
    let pairs = parameters
        .iter()
        .filter_map(|(name, value)| Some(format!("{name}={}", encode((*value)?))));
    pairs.collect::<Vec<_>>().join("&")
}

/// Returns the admin API path for the queue `name`. Accepts the name with or without the `queue://`
/// prefix.
pub(crate) fn queue_path(name: &str) -> Result<String> {
    ensure!(
        !name.starts_with("topic://"),
        "`{name}` is a topic, but this command requires a queue"
    );
    Ok(format!(
        "queues/{}",
        encode(name.strip_prefix("queue://").unwrap_or(name))
    ))
}

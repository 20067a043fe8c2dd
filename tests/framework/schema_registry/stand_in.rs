//! A stand-in for the registry, which can also fail.

use std::sync::{Arc, Mutex, MutexGuard};

use corriere_tests::http_stub::{self, Request};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ServerConfig, ServerConnection, StreamOwned};
use serde_json::{Value, json};

#[derive(Clone)]
pub(super) struct StandIn {
    pub(super) url: String,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
pub(super) struct State {
    /// The subject and the registration of each schema. Its id and its version are its index plus
    /// one.
    pub(super) schemas: Vec<(String, Value)>,
    pub(super) is_down: bool,
    /// The status with which a proxy answers every request.
    pub(super) proxy_status: Option<u16>,
    pub(super) required_login: Option<&'static str>,
    /// The status and the error code for a lookup by id that names a subject.
    pub(super) answer_to_subject: Option<(u16, u32)>,
    pub(super) requests: usize,
}

impl StandIn {
    pub(super) fn start() -> Self {
        let state = Arc::<Mutex<State>>::default();
        let served = Arc::clone(&state);
        let port = http_stub::listen(move |stream| {
            http_stub::answer(stream, |it| served.lock().unwrap().respond(it))
        });
        Self {
            url: format!("http://127.0.0.1:{port}"),
            state,
        }
    }

    /// Starts a server with the certificate and the key in the file `pem`.
    pub(super) fn start_with_tls(pem: &str) -> Self {
        let (chain, key) = (
            CertificateDer::from_pem_file(pem).unwrap(),
            PrivateKeyDer::from_pem_file(pem).unwrap(),
        );
        #[expect(
            deprecated,
            reason = "the client also uses ring, which builds much faster than aws-lc"
        )]
        let config =
            ServerConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
        let config = config
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth();
        let config = Arc::new(config.with_single_cert(vec![chain], key).unwrap());
        let state = Arc::<Mutex<State>>::default();
        let served = Arc::clone(&state);
        let port = http_stub::listen(move |stream| {
            let stream =
                StreamOwned::new(ServerConnection::new(Arc::clone(&config)).unwrap(), stream);
            http_stub::answer(stream, |it| served.lock().unwrap().respond(it))
        });
        Self {
            url: format!("https://127.0.0.1:{port}"),
            state,
        }
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    /// Registers an Avro schema, and returns its id.
    pub(super) fn add(&self, subject: &str, schema: &Value) -> i32 {
        self.state()
            .add(subject, json!({ "schema": schema.to_string() }))
    }
}

impl State {
    pub(super) fn add(&mut self, subject: &str, mut registration: Value) -> i32 {
        let id = self.schemas.len() as i32 + 1;
        registration["id"] = id.into();
        self.schemas.push((subject.to_owned(), registration));
        id
    }

    fn respond(&mut self, request: &Request) -> Option<(u16, Value)> {
        self.requests += 1;
        if self.is_down {
            return None;
        }
        if let Some(status) = self.proxy_status {
            return Some((status, json!({ "error_code": status })));
        }

        if self
            .required_login
            .is_some_and(|login| login != request.authorization)
        {
            return Some((401, json!({ "error_code": 40_101 })));
        }

        let body: Value = serde_json::from_str(&request.body).unwrap_or_default();
        let wanted = request.query.strip_prefix("subject=");
        if let (Some(_), Some((status, code))) = (wanted, self.answer_to_subject) {
            return Some((status, json!({ "error_code": code })));
        }

        let numbered = |number: &str| {
            let number = number.parse().ok();
            self.schemas
                .iter()
                .filter(move |(_, it)| it["id"].as_i64() == number)
        };
        let path = request.path.replace("%3A", ":");
        let found = match (
            request.method.as_str(),
            &Vec::from_iter(path.split('/'))[1..],
        ) {
            ("GET", ["subjects", subject, "versions", "latest"]) => {
                self.schemas.iter().rfind(|(it, _)| it == subject)
            }
            // Confluent looks for the subject in every context, and then for the id alone in the
            // default context.
            ("GET", ["schemas", "ids", number]) => numbered(number)
                .find(|(subject, _)| subject.rsplit(':').next() == wanted)
                .or_else(|| numbered(number).find(|(subject, _)| !subject.starts_with(":."))),
            ("GET", ["subjects", subject, "versions", number]) => {
                numbered(number).find(|(it, _)| it == subject)
            }
            ("POST", ["subjects", subject]) => self
                .schemas
                .iter()
                .find(|(name, it)| name == subject && it["schema"] == body["schema"]),
            ("POST", ["subjects", "incompatible", "versions"]) => {
                return Some((
                    409,
                    json!({ "error_code": 409, "message": "incompatible with an earlier schema" }),
                ));
            }
            ("POST", ["subjects", subject, "versions"]) => {
                return Some((200, json!({ "id": self.add(subject, body) })));
            }
            _ => None,
        };
        Some(match found {
            Some((_, registration)) => (200, registration.clone()),
            None => (
                404,
                json!({ "error_code": 40_403, "message": "Schema not found" }),
            ),
        })
    }
}

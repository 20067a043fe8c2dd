//! Tests of the admin API, through HTTP requests to a running application.

mod backup;
mod entries;
mod hostile;
mod invalid;
mod jolokia;
mod messages;
mod metrics;
mod monitoring;
mod problems;
mod reload;
mod scheduled;
mod security;
mod traffic;

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;

use base64::prelude::{BASE64_STANDARD, Engine};
use corriere::Application;
use corriere::broker::BrokerAccess;
use corriere_core::{AcknowledgeMode, Session};
use corriere_tests::admin_client::{AdminClient, admin_application};
use corriere_tests::broker_helpers::vm_connection;
use corriere_tests::client_helpers::HANG_TIMEOUT;

async fn start(config: &str) -> (Application, AdminClient) {
    let app = admin_application(config).start().await.unwrap();
    let client = AdminClient::new(&app);
    (app, client)
}

/// Opens a `CLIENT_ACKNOWLEDGE` session on a new in-process connection with the given URL options.
async fn session(app: &Application, options: &str) -> Session {
    vm_connection(app.broker().unwrap(), options)
        .await
        .create_session(AcknowledgeMode::Client)
        .await
        .unwrap()
}

/// A request whose response the test reads later. The password of `user` must be `secret`.
struct OpenRequest(BufReader<TcpStream>);

impl OpenRequest {
    fn post(app: &Application, user: &str, path: &str, body: &str) -> Self {
        let request = Self::head(app, user, path, body.len());
        request.0.get_ref().write_all(body.as_bytes()).unwrap();
        request
    }

    /// Sends the head of a POST request that announces a body of `length` bytes.
    fn head(app: &Application, user: &str, path: &str, length: usize) -> Self {
        let mut socket =
            TcpStream::connect(app.admin_url().unwrap().replace("http://", "")).unwrap();
        socket.set_read_timeout(Some(HANG_TIMEOUT)).unwrap();
        let login = BASE64_STANDARD.encode(format!("{user}:secret"));
        let head = format!(
            "POST /api/v1/{path} HTTP/1.1\r\nhost: localhost\r\nauthorization: Basic {login}\r\n\
             content-type: application/json\r\ncontent-length: {length}\r\n\r\n"
        );
        socket.write_all(head.as_bytes()).unwrap();
        Self(BufReader::new(socket))
    }

    fn status(&mut self) -> u16 {
        let mut line = String::new();
        self.0.read_line(&mut line).unwrap();
        line.split(' ').nth(1).unwrap().parse().unwrap()
    }
}

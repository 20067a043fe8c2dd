//! REST, Ajax and WS-Notification over HTTPS.

use anyhow::{Context, Result, ensure};
use async_trait::async_trait;
use base64::prelude::{BASE64_STANDARD, Engine};

use super::STALL_LIMIT;
use super::lanes::{Receiver, Sender};
use super::ledger::Batch;
use super::server::{Endpoints, PASSWORD};
use crate::acceptors::clients::{Frame, Peer};

const FORM: &str = "content-type: application/x-www-form-urlencoded";

struct Http {
    peer: Peer,
    lane: &'static str,
}

impl Http {
    async fn connect(endpoints: &Endpoints, lane: &'static str) -> Result<Self> {
        Ok(Self {
            peer: Peer::new(endpoints.connect(endpoints.http).await?),
            lane,
        })
    }

    /// Sends a request that must succeed. `line` consists of the method and the path.
    async fn call(&mut self, line: &str, header: Option<&str>, body: &str) -> Result<Frame> {
        let login = format!(
            "authorization: Basic {}",
            BASE64_STANDARD.encode(format!("{}:{PASSWORD}", self.lane))
        );
        let mut headers = vec![login.as_str()];
        headers.extend(header);
        let response = self.peer.try_http(line, &headers, body).await?;
        ensure!(
            response.first_line.starts_with("HTTP/1.1 2"),
            "{line}: {} {}",
            response.first_line,
            response.text()
        );
        Ok(response)
    }
}

pub(super) struct Rest {
    http: Http,
    lease: String,
}

impl Rest {
    pub(super) async fn connect(endpoints: &Endpoints, lane: &'static str) -> Result<Self> {
        Ok(Self {
            http: Http::connect(endpoints, lane).await?,
            lease: String::new(),
        })
    }
}

#[async_trait]
impl Sender for Rest {
    async fn send(&mut self, batch: &Batch) -> Result<()> {
        let line = format!("POST /api/message/{}?type=queue", self.http.lane);
        self.http.call(&line, None, &batch.texts[0]).await?;
        Ok(())
    }
}

#[async_trait]
impl Receiver for Rest {
    async fn receive(&mut self) -> Result<String> {
        let line = format!(
            "GET /api/message/{}?type=queue&lease={}",
            self.http.lane,
            STALL_LIMIT.as_millis()
        );
        loop {
            let response = self.http.call(&line, None, "").await?;
            if let Some(lease) = response.get("lease-id") {
                self.lease = lease.to_owned();
                return Ok(response.text().to_owned());
            }
        }
    }

    async fn acknowledge(&mut self) -> Result<()> {
        self.http
            .call(&format!("POST /api/lease/{}/ack", self.lease), None, "")
            .await?;
        Ok(())
    }
}

pub(super) struct Ajax {
    http: Http,
    /// The receipt of the last response.
    received: String,
    /// The parameter with which the next poll acknowledges that response.
    receipt: String,
}

impl Ajax {
    pub(super) async fn connect(endpoints: &Endpoints, lane: &'static str) -> Result<Self> {
        Ok(Self {
            http: Http::connect(endpoints, lane).await?,
            received: String::new(),
            receipt: String::new(),
        })
    }

    pub(super) async fn listen(mut self) -> Result<Self> {
        self.post("listen", "listener").await?;
        Ok(self)
    }

    async fn post(&mut self, command: &str, message: &str) -> Result<()> {
        let lane = self.http.lane;
        let form = format!("destination=queue://{lane}&type={command}&message={message}");
        self.http
            .call(&format!("POST /amq?session={lane}"), Some(FORM), &form)
            .await?;
        Ok(())
    }
}

#[async_trait]
impl Sender for Ajax {
    async fn send(&mut self, batch: &Batch) -> Result<()> {
        self.post("send", &batch.texts[0]).await
    }
}

#[async_trait]
impl Receiver for Ajax {
    async fn receive(&mut self) -> Result<String> {
        loop {
            let receipt = std::mem::take(&mut self.receipt);
            let line = format!("GET /amq?session={}&timeout=20000{receipt}", self.http.lane);
            let response = self.http.call(&line, None, "").await?;
            let text = response.text();
            if text.contains("<response ") {
                let (_, rest) = text
                    .split_once("receipt='")
                    .context("the response has no receipt")?;
                self.received = rest
                    .chars()
                    .take_while(|character| *character != '\'')
                    .collect();
                return Ok(text.to_owned());
            }
        }
    }

    async fn acknowledge(&mut self) -> Result<()> {
        self.receipt = format!("&receipt={}", self.received);
        Ok(())
    }
}

pub(super) struct Notifier(Http);

impl Notifier {
    pub(super) async fn connect(endpoints: &Endpoints, lane: &'static str) -> Result<Self> {
        Ok(Self(Http::connect(endpoints, lane).await?))
    }
}

#[async_trait]
impl Sender for Notifier {
    async fn send(&mut self, batch: &Batch) -> Result<()> {
        let (topic, text) = (self.0.lane, &batch.texts[0]);
        let envelope = format!(
            "<s:Envelope xmlns:s='http://schemas.xmlsoap.org/soap/envelope/' \
             xmlns='http://docs.oasis-open.org/wsn/b-2'><s:Body><Notify><NotificationMessage><Topic>{topic}</Topic>\
             <Message><e>{text}</e></Message></NotificationMessage></Notify></s:Body></s:Envelope>"
        );
        self.0
            .call("POST /wsn", Some("content-type: text/xml"), &envelope)
            .await?;
        Ok(())
    }
}

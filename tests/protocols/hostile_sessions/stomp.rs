//! STOMP, directly and over WebSocket.

use std::fmt::Write;

use super::attacks::{Action, HUGE_BYTES, Place, TRICKLE_BYTES};
use super::{Identity, PASSWORD, Protocol};

struct Stomp {
    identity: Identity,
    last_id: usize,
    transaction: Option<usize>,
}

pub(super) fn new(identity: Identity) -> Box<dyn Protocol> {
    Box::new(Stomp {
        identity,
        last_id: 0,
        transaction: None,
    })
}

impl Stomp {
    fn start_send(&self, to: &Place) -> String {
        let transaction = self
            .transaction
            .map_or_default(|id| format!("transaction:{id}\n"));
        format!("SEND\ndestination:{}\n{transaction}", destination(to))
    }
}

fn destination(place: &Place) -> String {
    format!(
        "/{}{}/{}",
        if place.is_temporary { "temp-" } else { "" },
        place.kind(),
        place.name
    )
}

impl Protocol for Stomp {
    fn login(&mut self) -> Vec<(Vec<u8>, &'static [u8])> {
        let Identity { user, number } = self.identity;
        let frame = format!(
            "CONNECT\naccept-version:1.2\nlogin:{user}\npasscode:{PASSWORD}\nclient-id:c{number}\n\n\0"
        );
        vec![(frame.into(), b"CONNECTED")]
    }

    fn render(&mut self, action: &Action, output: &mut Vec<u8>) {
        self.last_id += 1;
        let id = self.last_id;
        let frame = match action {
            Action::Send(message) => {
                let mut head = self.start_send(&message.to);
                for (name, value) in &message.properties {
                    writeln!(head, "{name}:{value}").unwrap();
                }
                format!(
                    "{head}persistent:{}\n\n{}\0",
                    message.is_persistent,
                    message.body()
                )
            }
            Action::Subscribe {
                to,
                selector,
                is_durable,
            } => {
                let (to, selector) = (destination(to), selector.as_deref().unwrap_or_default());
                let durable = if *is_durable {
                    format!("activemq.subscriptionName:{id}\n")
                } else {
                    String::new()
                };
                format!(
                    "SUBSCRIBE\nid:{id}\ndestination:{to}\nack:client\nactivemq.prefetchSize:32767\n\
                     selector:{selector}\n{durable}\n\0"
                )
            }
            Action::Begin => {
                self.transaction = Some(id);
                format!("BEGIN\ntransaction:{id}\n\n\0")
            }
            Action::End { commits } => {
                let command = if *commits { "COMMIT" } else { "ABORT" };
                format!(
                    "{command}\ntransaction:{}\n\n\0",
                    self.transaction.take().unwrap()
                )
            }
            Action::Bomb(to) => {
                format!(
                    "{}amq-msg-type:stream\n\n[{}0]\0",
                    self.start_send(to),
                    "0,".repeat(500_000)
                )
            }
            Action::StartHuge(to) => {
                format!("{}content-length:{HUGE_BYTES}\n\n", self.start_send(to))
            }
            Action::Trickle => "x".repeat(TRICKLE_BYTES),
        };
        output.extend_from_slice(frame.as_bytes());
    }
}

/// Wraps another protocol's output in binary WebSocket messages.
struct WebSocket(Box<dyn Protocol>);

pub(super) fn over_websocket(identity: Identity) -> Box<dyn Protocol> {
    Box::new(WebSocket(new(identity)))
}

/// Builds a frame with a mask of zeros and the shortest encoding of the length.
fn websocket_frame(payload: &[u8]) -> Vec<u8> {
    let length = match payload.len() {
        length @ 0..126 => vec![0x80 | length as u8],
        length @ 126..65_536 => [&[0xfe][..], &(length as u16).to_be_bytes()].concat(),
        length => [&[0xff][..], &(length as u64).to_be_bytes()].concat(),
    };
    [&[0x82][..], &length, &[0; 4], payload].concat()
}

impl Protocol for WebSocket {
    fn login(&mut self) -> Vec<(Vec<u8>, &'static [u8])> {
        let upgrade = "GET / HTTP/1.1\r\nhost: localhost\r\nconnection: upgrade\r\nupgrade: websocket\r\n\
                       sec-websocket-version: 13\r\nsec-websocket-key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n";
        let mut steps: Vec<(Vec<u8>, &'static [u8])> = vec![(upgrade.into(), b"\r\n\r\n")];
        steps.extend(
            self.0
                .login()
                .into_iter()
                .map(|(request, expected)| (websocket_frame(&request), expected)),
        );
        steps
    }

    fn render(&mut self, action: &Action, output: &mut Vec<u8>) {
        let mut payload = Vec::new();
        self.0.render(action, &mut payload);
        output.append(&mut websocket_frame(&payload));
    }
}

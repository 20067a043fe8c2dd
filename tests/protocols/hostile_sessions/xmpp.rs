//! XMPP. Every destination is a room, and there are no transactions.

use base64::prelude::{BASE64_STANDARD, Engine};

use super::attacks::{Action, Place, TRICKLE_BYTES};
use super::{Identity, PASSWORD, Protocol};

const HEADER: &str = "<stream:stream xmlns='jabber:client' xmlns:stream='http://etherx.jabber.org/streams' \
                      to='localhost' version='1.0'>";

struct Xmpp {
    identity: Identity,
    last_id: usize,
}

pub(super) fn new(identity: Identity) -> Box<dyn Protocol> {
    Box::new(Xmpp {
        identity,
        last_id: 0,
    })
}

fn start_message(to: &Place) -> String {
    format!(
        "<message type='groupchat' to='{}@localhost'><body>",
        to.name
    )
}

impl Protocol for Xmpp {
    fn login(&mut self) -> Vec<(Vec<u8>, &'static [u8])> {
        let credentials = BASE64_STANDARD.encode(format!("\0{}\0{PASSWORD}", self.identity.user));
        let auth = format!(
            "{HEADER}<auth xmlns='urn:ietf:params:xml:ns:xmpp-sasl' mechanism='PLAIN'>{credentials}</auth>"
        );
        let bind = format!(
            "{HEADER}<iq type='set' id='b'><bind xmlns='urn:ietf:params:xml:ns:xmpp-bind'/></iq>"
        );
        vec![
            (auth.into(), &b"<success"[..]),
            (bind.into(), &b"</jid>"[..]),
        ]
    }

    fn render(&mut self, action: &Action, output: &mut Vec<u8>) {
        self.last_id += 1;
        let stanza = match action {
            Action::Send(message) => {
                format!(
                    "{}{}</body></message>",
                    start_message(&message.to),
                    message.body()
                )
            }
            // Each spelling of a room's address is a subscription of its own.
            Action::Subscribe { to, .. } => format!(
                "<presence to='{}@c{}.localhost/n'><x xmlns='http://jabber.org/protocol/muc'/></presence>",
                to.name, self.last_id
            ),
            Action::Begin | Action::End { .. } => "<iq/>".to_owned(),
            Action::Bomb(to) => format!(
                "{}{}</body></message>",
                start_message(to),
                "<a/>".repeat(250_000)
            ),
            Action::StartHuge(to) => start_message(to),
            Action::Trickle => "x".repeat(TRICKLE_BYTES),
        };
        output.extend_from_slice(stanza.as_bytes());
    }
}

//! MQTT 5. Every destination is a topic, and there are neither transactions nor selectors.

use super::attacks::{Action, HUGE_BYTES, Place, TRICKLE_BYTES};
use super::{Identity, PASSWORD, Protocol};

const CONNECT: u8 = 0x10;
const PUBLISH: u8 = 0x30;
const SUBSCRIBE: u8 = 0x82;
const PINGREQ: u8 = 0xc0;
const SESSION_NEVER_EXPIRES: &[u8] = b"\x11\xff\xff\xff\xff";
const USER_PROPERTY: u8 = 0x26;

struct Mqtt {
    identity: Identity,
    last_id: usize,
}

pub(super) fn new(identity: Identity) -> Box<dyn Protocol> {
    Box::new(Mqtt {
        identity,
        last_id: 0,
    })
}

fn variable_length(mut length: usize) -> Vec<u8> {
    let mut bytes = Vec::new();
    while length >= 0x80 {
        bytes.push(0x80 | (length & 0x7f) as u8);
        length >>= 7;
    }
    bytes.push(length as u8);
    bytes
}

fn with_length(bytes: &[u8]) -> Vec<u8> {
    [&variable_length(bytes.len())[..], bytes].concat()
}

/// Encodes as much of `text` as a string can hold.
fn string(text: &str) -> Vec<u8> {
    let length = u16::try_from(text.len()).unwrap_or(u16::MAX);
    [
        &length.to_be_bytes()[..],
        &text.as_bytes()[..usize::from(length)],
    ]
    .concat()
}

fn packet(first: u8, parts: &[Vec<u8>]) -> Vec<u8> {
    [vec![first], with_length(&parts.concat())].concat()
}

fn topic(place: &Place) -> String {
    place
        .name
        .replace('.', "/")
        .replace('*', "+")
        .replace('>', "#")
}

impl Protocol for Mqtt {
    fn login(&mut self) -> Vec<(Vec<u8>, &'static [u8])> {
        let Identity { user, number } = self.identity;
        // Half of the attackers leave their sessions behind.
        let is_persistent = user != "alice" && number.is_multiple_of(2);
        let parts = [
            // A user name, a password, a clean start and no keep alive.
            b"\0\x04MQTT\x05\xc2\0\0".to_vec(),
            with_length(if is_persistent {
                SESSION_NEVER_EXPIRES
            } else {
                &[]
            }),
            string(&format!("c{number}")),
            string(user),
            string(PASSWORD),
        ];
        // The flags and the reason code of a successful `CONNACK`.
        vec![(packet(CONNECT, &parts), &b"\0\0"[..])]
    }

    fn render(&mut self, action: &Action, output: &mut Vec<u8>) {
        self.last_id += 1;
        let id = self.last_id;
        let packet_id = ((id % 65_535 + 1) as u16).to_be_bytes().to_vec();
        output.extend(match action {
            Action::Send(message) => {
                let mut properties = Vec::new();
                for (name, value) in &message.properties {
                    properties.extend([vec![USER_PROPERTY], string(name), string(value)].concat());
                }
                // A message with QoS 2 is never released.
                let (qos, packet_id) = if message.is_persistent {
                    (2 - (id % 2) as u8, packet_id)
                } else {
                    (0, Vec::new())
                };
                let parts = [
                    string(&topic(&message.to)),
                    packet_id,
                    with_length(&properties),
                    message.body().into_bytes(),
                ];
                let retain = u8::from(id.is_multiple_of(7));
                packet(PUBLISH | (qos << 1) | retain, &parts)
            }
            Action::Subscribe {
                to,
                selector,
                is_durable,
            } => {
                // Repeating a filter would only replace its subscription, but each group is a new
                // one.
                let group = if *is_durable || selector.is_some() {
                    format!("$share/{id}/")
                } else {
                    String::new()
                };
                packet(
                    SUBSCRIBE,
                    &[
                        packet_id,
                        vec![0],
                        string(&format!("{group}{}", topic(to))),
                        vec![2],
                    ],
                )
            }
            Action::Begin | Action::End { .. } => packet(PINGREQ, &[]),
            Action::Bomb(to) => packet(
                PUBLISH,
                &[
                    string(&topic(to)),
                    with_length(&[USER_PROPERTY, 0, 0, 0, 0].repeat(200_000)),
                ],
            ),
            Action::StartHuge(to) => [
                vec![PUBLISH],
                variable_length(HUGE_BYTES),
                string(&topic(to)),
                vec![0],
            ]
            .concat(),
            Action::Trickle => vec![b'x'; TRICKLE_BYTES],
        });
    }
}

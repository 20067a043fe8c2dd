//! AMQP 1.0, on a single session.

use std::collections::HashMap;

use super::attacks::{Action, Place, TRICKLE_BYTES};
use super::{Identity, PASSWORD, Protocol};
use crate::amqp_encoding::{
    Encoded, binary, boolean, composite, compound, described, frame, null, string, symbol, uint,
};

/// The credit of a new link. A client that ignores `flow` frames needs another link after that many
/// messages.
const INITIAL_CREDIT: u32 = 8;

fn map(items: &[Encoded]) -> Encoded {
    compound(0xd1, items.len(), &items.concat())
}

/// Returns the fields with which a source and a target both start, and their capabilities. A
/// temporary destination is created anew for each link, because its address is only in the broker's
/// response.
fn terminus(place: &Place, is_durable: bool) -> (Vec<Encoded>, Encoded) {
    let (address, prefix) = if place.is_temporary {
        (null(), "temporary-")
    } else {
        (string(&place.name), "")
    };
    let fields = vec![
        address,
        uint(is_durable.into()),
        null(),
        null(),
        boolean(place.is_temporary),
        null(),
    ];
    (
        fields,
        compound(0xf0, 1, &symbol(&format!("{prefix}{}", place.kind()))),
    )
}

struct Amqp {
    identity: Identity,
    links: u32,
    deliveries: u32,
    transactions: u64,
    /// The handle and the remaining credit of each sending link. `None` is the transaction
    /// coordinator.
    senders: HashMap<Option<Place>, (u32, u32)>,
    /// The link of the message that never ends.
    unfinished: u32,
}

pub(super) fn new(identity: Identity) -> Box<dyn Protocol> {
    Box::new(Amqp {
        identity,
        links: 0,
        deliveries: 0,
        transactions: 0,
        senders: HashMap::new(),
        unfinished: 0,
    })
}

impl Amqp {
    fn attach(
        &mut self,
        is_receiver: bool,
        source: Encoded,
        target: Encoded,
        output: &mut Vec<u8>,
    ) -> u32 {
        let handle = self.links;
        self.links += 1;
        let (name, role) = (string(&format!("link-{handle}")), boolean(is_receiver));
        let fields = [
            name,
            uint(handle),
            role,
            null(),
            null(),
            source,
            target,
            null(),
            null(),
            uint(0),
        ];
        output.append(&mut frame(0, &composite(0x12, &fields)));
        handle
    }

    /// Returns a link to `to` that has credit, and uses up one credit.
    fn sender(&mut self, to: Option<&Place>, output: &mut Vec<u8>) -> u32 {
        if let Some((handle, credit)) = self.senders.get_mut(&to.cloned())
            && *credit > 0
        {
            *credit -= 1;
            return *handle;
        }
        let target = match to.map(|place| terminus(place, false)) {
            Some((fields, capabilities)) => composite(0x29, &[fields, vec![capabilities]].concat()),
            None => composite(0x30, &[]),
        };
        let handle = self.attach(false, null(), target, output);
        self.senders
            .insert(to.cloned(), (handle, INITIAL_CREDIT - 1));
        handle
    }

    /// Appends a part of the latest delivery.
    fn transfer(
        &self,
        handle: u32,
        state: &[u8],
        payload: &[u8],
        has_more: bool,
        output: &mut Vec<u8>,
    ) {
        let id = self.deliveries - 1;
        let (tag, more) = (binary(&id.to_be_bytes()), boolean(has_more));
        let fields = [
            uint(handle),
            uint(id),
            tag,
            uint(0),
            boolean(false),
            more,
            null(),
            state.to_vec(),
        ];
        output.append(&mut frame(
            0,
            &[&composite(0x14, &fields)[..], payload].concat(),
        ));
    }

    fn send(&mut self, to: Option<&Place>, message: &[u8], output: &mut Vec<u8>) {
        let handle = self.sender(to, output);
        self.deliveries += 1;
        let is_transacted = to.is_some() && self.transactions > 0;
        let state = if is_transacted {
            composite(0x34, &[binary(&self.transactions.to_be_bytes())])
        } else {
            null()
        };
        let mut parts = message.chunks(TRICKLE_BYTES).peekable();
        while let Some(part) = parts.next() {
            self.transfer(handle, &state, part, parts.peek().is_some(), output);
        }
    }
}

impl Protocol for Amqp {
    fn login(&mut self) -> Vec<(Vec<u8>, &'static [u8])> {
        let Identity { user, number } = self.identity;
        let init = composite(
            0x41,
            &[
                symbol("PLAIN"),
                binary(format!("\0{user}\0{PASSWORD}").as_bytes()),
            ],
        );
        let open = composite(0x10, &[string(&format!("c{number}"))]);
        let begin = composite(0x11, &[null(), uint(0), uint(u32::MAX), uint(u32::MAX)]);
        vec![
            (
                [&b"AMQP\x03\x01\0\0"[..], &frame(1, &init)].concat(),
                b"\0\x53\x44",
            ),
            (
                [&b"AMQP\0\x01\0\0"[..], &frame(0, &open), &frame(0, &begin)].concat(),
                b"\0\x53\x11",
            ),
        ]
    }

    fn render(&mut self, action: &Action, output: &mut Vec<u8>) {
        match action {
            Action::Send(message) => {
                let properties: Vec<_> = message
                    .properties
                    .iter()
                    .flat_map(|(name, value)| [string(name), string(value)])
                    .collect();
                let sections = [
                    composite(0x70, &[boolean(message.is_persistent)]),
                    described(0x74, &map(&properties)),
                    described(0x77, &string(&message.body())),
                ];
                self.send(Some(&message.to), &sections.concat(), output);
            }
            Action::Subscribe {
                to,
                selector,
                is_durable,
            } => {
                let filter = selector.as_deref().map_or_else(null, |selector| {
                    let descriptor = symbol("apache.org:selector-filter:string");
                    map(&[
                        symbol("jms-selector"),
                        [vec![0], descriptor, string(selector)].concat(),
                    ])
                });
                let (mut fields, capabilities) = terminus(to, *is_durable);
                fields.extend([null(), filter, null(), null(), capabilities]);
                let handle = self.attach(true, composite(0x28, &fields), null(), output);
                let flow = [0, u32::MAX, 0, u32::MAX, handle, 0, i32::MAX as u32].map(uint);
                output.append(&mut frame(0, &composite(0x13, &flow)));
            }
            Action::Begin => {
                self.send(None, &described(0x77, &composite(0x31, &[])), output);
                self.transactions += 1;
            }
            Action::End { commits } => {
                let fields = [binary(&self.transactions.to_be_bytes()), boolean(!commits)];
                self.send(None, &described(0x77, &composite(0x32, &fields)), output);
            }
            Action::Bomb(to) => {
                let nulls = compound(0xd0, 2_000_000, &null().repeat(2_000_000));
                self.send(Some(to), &described(0x76, &nulls), output);
            }
            Action::StartHuge(to) => {
                self.unfinished = self.sender(Some(to), output);
                self.deliveries += 1;
            }
            Action::Trickle => self.transfer(
                self.unfinished,
                &null(),
                &vec![0; TRICKLE_BYTES],
                true,
                output,
            ),
        }
    }
}

//! Converts between bytes and packets without doing I/O. The rest of the crate sees only MQTT 5
//! packets.

use bytes::BytesMut;
use bytestring::ByteString;
use corriere_broker_net::SMALL_FRAME_BYTES;
use rmqtt_codec::v3;
use rmqtt_codec::v5::{self, Packet, QoS};
use rmqtt_codec::version::{ProtocolVersion, VersionCodec};
use tokio_util::codec::{Decoder, Encoder};

use crate::error::{Code, Error, Result};

/// The largest packet that MQTT can express, without its fixed header.
pub(crate) const MAX_PACKET_BYTES: usize = 268_435_455;

const MAX_REASON_BYTES: usize = 512;

const CONNECT: u8 = 0x10;
const PUBLISH: u8 = 0x30;
const PUBREL: u8 = 0x62;
const SUBSCRIBE: u8 = 0x82;
const PINGREQ: u8 = 0xC0;
const DUP: u8 = 0x08;
/// The bit of the protocol level with which a Mosquitto bridge identifies itself.
const BRIDGE: u8 = 0x80;
const QOS_BITS: u8 = 0x06;
const CLEAN_START: u8 = 0x02;
const HAS_WILL: u8 = 0x04;

#[derive(Debug)]
pub(crate) struct Codec {
    /// `None` until `CONNECT` has arrived.
    version: Option<ProtocolVersion>,
    /// The size limit of an incoming `PUBLISH`.
    pub(crate) max_frame_bytes: usize,
    /// The size of the largest `PUBLISH` that the client accepts.
    max_outgoing_bytes: usize,
    sends_reasons: bool,
    is_bridge: bool,
    pub(crate) output: Vec<u8>,
}

impl Default for Codec {
    fn default() -> Self {
        Self {
            version: None,
            max_frame_bytes: SMALL_FRAME_BYTES,
            max_outgoing_bytes: usize::MAX,
            sends_reasons: true,
            is_bridge: false,
            output: Vec::new(),
        }
    }
}

impl Codec {
    pub(crate) fn is_v5(&self) -> bool {
        self.version == Some(ProtocolVersion::MQTT5)
    }

    /// Takes the next complete packet from `input`. The first is always `CONNECT`.
    pub(crate) fn decode(&mut self, input: &mut BytesMut) -> Result<Option<Packet>> {
        // The library would allocate the announced size of an incomplete packet.
        if !self.is_complete(input)? {
            return Ok(None);
        }
        let truncated = || Error::new(Code::MalformedPacket, "the packet is truncated");
        if self.version.is_none() {
            // A client with an unknown version is answered in the older one.
            self.version = Some(ProtocolVersion::MQTT3);
            if let Some(level) = protocol_level(input) {
                self.is_bridge = (*level & BRIDGE) != 0;
                *level &= !BRIDGE;
            }
            self.version = Some(VersionCodec.decode(input)?.ok_or_else(truncated)?);
        }

        let packet = if self.is_v5() {
            // The library reports a packet that is malformed.
            let _ = normalize(input);
            v5::Codec::default().decode(input)?.ok_or_else(truncated)?.0
        } else {
            upgrade(
                v3::Codec::default().decode(input)?.ok_or_else(truncated)?.0,
                self.is_bridge,
            )?
        };
        if let Packet::Connect(connect) = &packet {
            self.max_outgoing_bytes = connect
                .max_packet_size
                .map_or(usize::MAX, |it| it.get() as usize);
            self.sends_reasons =
                connect.request_problem_info && self.max_outgoing_bytes >= 4 * MAX_REASON_BYTES;
        }
        Ok(Some(packet))
    }

    /// Returns whether all of the first packet has arrived. Only a payload may be large, because
    /// properties and filters take many times their size once they are decoded.
    fn is_complete(&self, input: &[u8]) -> Result<bool> {
        let Some((&first, rest)) = input.split_first() else {
            return Ok(false);
        };
        if self.version.is_none() && first != CONNECT {
            return Err(Error::new(
                Code::ProtocolError,
                "expected an MQTT CONNECT packet",
            ));
        }
        let Some((length, rest)) = variable_length(rest)? else {
            return Ok(false);
        };

        let (size, is_publish) = (input.len() - rest.len() + length, (first & 0xF0) == PUBLISH);
        if is_publish && size > self.max_frame_bytes {
            let text = format!(
                "the packet has {size} bytes; the limit is {} (`wireFormat.maxFrameSize`)",
                self.max_frame_bytes
            );
            return Err(Error::new(Code::PacketTooLarge, text));
        }

        let too_large = |part: &str| {
            Error::new(
                Code::PacketTooLarge,
                format!("{part} cannot exceed {SMALL_FRAME_BYTES} bytes"),
            )
        };
        if !is_publish && size > SMALL_FRAME_BYTES {
            return Err(too_large("a packet other than PUBLISH"));
        }
        let Some(body) = rest.get(..length) else {
            return Ok(false);
        };

        self.check_reserved(first, body)?;
        if is_publish
            && self.is_v5()
            && let Some((topic_length, rest)) = body.split_first_chunk::<2>()
        {
            let id_length = if (first & QOS_BITS) == 0 { 0 } else { 2 };
            let properties = rest.get(usize::from(u16::from_be_bytes(*topic_length)) + id_length..);
            if variable_length(properties.unwrap_or_default())?
                .is_some_and(|(it, _)| it > SMALL_FRAME_BYTES)
            {
                return Err(too_large("the properties of a message"));
            }
        }
        Ok(true)
    }

    /// Rejects the malformed packets that the library accepts.
    fn check_reserved(&self, first: u8, body: &[u8]) -> Result {
        let fault = match first {
            PINGREQ if !body.is_empty() => "PINGREQ has a body",
            SUBSCRIBE if !self.is_v5() && has_reserved_options(body) => {
                "SUBSCRIBE sets reserved bits"
            }
            _ if (first & (0xF0 | DUP | QOS_BITS)) == (PUBLISH | DUP) => {
                "a PUBLISH with QoS 0 sets DUP"
            }
            _ => return Ok(()),
        };
        Err(Error::new(Code::MalformedPacket, fault))
    }

    /// Appends `packet` to the output, unless the client's version has no such packet. Returns
    /// `false` for a `PUBLISH` that is too large for the client or for MQTT.
    pub(crate) fn encode(&mut self, packet: Packet) -> bool {
        let mut limit = usize::MAX;
        if let Packet::Publish(publish) = &packet {
            // The library panics on an MQTT 3 packet that is too large.
            if publish.payload.len() + publish.topic.len() + 4 > MAX_PACKET_BYTES {
                return false;
            }
            limit = self.max_outgoing_bytes;
        }

        let mut encoded = BytesMut::new();
        let result = match self.version {
            Some(ProtocolVersion::MQTT5) => v5::Codec::default().encode(packet, &mut encoded),
            Some(ProtocolVersion::MQTT3) => match downgrade(packet) {
                Some(packet) => v3::Codec::default().encode(packet, &mut encoded),
                None => Ok(()),
            },
            None => Ok(()),
        };

        // A successful `PUBREL` may omit its reason code and properties. Paho for Python 1.6
        // crashes unless it does.
        if matches!(encoded[..], [PUBREL, 4, _, _, 0, 0]) {
            encoded[1] = 2;
            encoded.truncate(4);
        }

        let fits = result.is_ok() && encoded.len() <= limit;
        if fits {
            self.output.extend_from_slice(&encoded);
        }
        fits
    }

    /// Returns the text of `error` as a reason string, if the client wants those.
    pub(crate) fn reason_string(&self, error: &Error) -> Option<ByteString> {
        if !self.sends_reasons {
            return None;
        }
        Some(
            error.text[..error.text.floor_char_boundary(MAX_REASON_BYTES)]
                .replace('\0', "")
                .into(),
        )
    }
}

/// Parses a variable byte integer, and returns it with the bytes that follow. Returns `None` if it
/// is incomplete.
fn variable_length(bytes: &[u8]) -> Result<Option<(usize, &[u8])>> {
    let mut value = 0;
    for index in 0..4 {
        let Some(&byte) = bytes.get(index) else {
            return Ok(None);
        };
        value |= usize::from(byte & 0x7F) << (7 * index);
        if byte < 0x80 {
            return Ok(Some((value, &bytes[index + 1..])));
        }
    }
    Err(Error::new(
        Code::MalformedPacket,
        "a length has more than four bytes",
    ))
}

/// Returns the protocol level of the `CONNECT` at the start of `input`.
fn protocol_level(input: &mut [u8]) -> Option<&mut u8> {
    let (body, _) = split_section(input.get_mut(1..)?)?;
    let name_bytes = field_bytes(body)?;
    body.get_mut(name_bytes)
}

/// Returns whether a filter in the body of an MQTT 3 `SUBSCRIBE` asks for more than a quality of
/// service.
fn has_reserved_options(body: &[u8]) -> bool {
    let mut filters = body.get(2..).unwrap_or_default();
    while let Some(length) = field_bytes(filters)
        && let Some([options, rest @ ..]) = filters.get(length..)
    {
        if *options > 2 {
            return true;
        }
        filters = rest;
    }
    false
}

/// Rewrites the values in the first packet of `input` that MQTT 5 allows and the library rejects.
fn normalize(input: &mut [u8]) -> Option<()> {
    let (&mut first, rest) = input.split_first_mut()?;
    let (body, _) = split_section(rest)?;
    if first == CONNECT {
        // The protocol's name and level precede the flags, and the keep alive follows them.
        let ([.., flags, _, _], rest) = body.split_first_chunk_mut::<10>()?;
        let (_, rest) = split_section(rest)?;
        let id_bytes = field_bytes(rest)?;
        if id_bytes == 2 {
            // An assigned client id has no session to resume.
            *flags |= CLEAN_START;
        }
        if (*flags & HAS_WILL) != 0 {
            return normalize_expiry(rest.get_mut(id_bytes..)?);
        }
    } else if (first & 0xF0) == PUBLISH {
        let start = field_bytes(body)? + if (first & QOS_BITS) == 0 { 0 } else { 2 };
        return normalize_expiry(body.get_mut(start..)?);
    }
    Some(())
}

/// Turns a message expiry interval of zero into the largest, which means none. `bytes` starts with
/// the properties.
fn normalize_expiry(bytes: &mut [u8]) -> Option<()> {
    let (mut properties, _) = split_section(bytes)?;
    loop {
        let (&mut id, rest) = properties.split_first_mut()?;
        // The ids are those of MQTT 5, section 2.2.2.2.
        let length = match id {
            0x02 => {
                let interval = rest.first_chunk_mut::<4>()?;
                if *interval == [0; 4] {
                    *interval = [0xFF; 4];
                }
                return Some(());
            }
            0x01 => 1,
            0x23 => 2,
            0x18 => 4,
            0x03 | 0x08 | 0x09 => field_bytes(rest)?,
            0x26 => {
                let name_bytes = field_bytes(rest)?;
                name_bytes + field_bytes(rest.get(name_bytes..)?)?
            }
            _ => return None,
        };
        properties = rest.get_mut(length..)?;
    }
}

/// Splits off a section that starts with its length as a variable byte integer.
fn split_section(bytes: &mut [u8]) -> Option<(&mut [u8], &mut [u8])> {
    let (length, rest) = variable_length(bytes).ok()??;
    let start = bytes.len() - rest.len();
    bytes.get_mut(start..)?.split_at_mut_checked(length)
}

/// Returns the size of the string or binary data at the start of `bytes`, including its length.
fn field_bytes(bytes: &[u8]) -> Option<usize> {
    Some(2 + usize::from(u16::from_be_bytes(*bytes.first_chunk::<2>()?)))
}

/// Converts a packet of an MQTT 3 client.
fn upgrade(packet: v3::Packet, is_bridge: bool) -> Result<Packet> {
    let ack = |packet_id| v5::PublishAck {
        packet_id,
        ..v5::PublishAck::default()
    };
    let release = |packet_id| v5::PublishAck2 {
        packet_id,
        ..v5::PublishAck2::default()
    };
    Ok(match packet {
        v3::Packet::Connect(connect) => Packet::Connect(Box::new(upgrade_connect(*connect))),
        v3::Packet::Publish(publish) => Packet::Publish(publish),
        v3::Packet::PublishAck { packet_id } => Packet::PublishAck(ack(packet_id)),
        v3::Packet::PublishReceived { packet_id } => Packet::PublishReceived(ack(packet_id)),
        v3::Packet::PublishRelease { packet_id } => Packet::PublishRelease(release(packet_id)),
        v3::Packet::PublishComplete { packet_id } => Packet::PublishComplete(release(packet_id)),
        v3::Packet::Subscribe {
            packet_id,
            topic_filters,
        } => {
            let with_options = |(filter, qos): (ByteString, QoS)| {
                // A bridge must not get its own messages back, and passes the retain flag on.
                let no_local = is_bridge && !filter.starts_with("$share/");
                (
                    filter,
                    v5::SubscriptionOptions {
                        qos,
                        no_local,
                        retain_as_published: is_bridge,
                        ..v5::SubscriptionOptions::default()
                    },
                )
            };
            let topic_filters = topic_filters.into_iter().map(with_options).collect();
            Packet::Subscribe(v5::Subscribe {
                packet_id,
                id: None,
                user_properties: Vec::new(),
                topic_filters,
            })
        }
        v3::Packet::Unsubscribe {
            packet_id,
            topic_filters,
        } => Packet::Unsubscribe(v5::Unsubscribe {
            packet_id,
            user_properties: Vec::new(),
            topic_filters,
        }),
        v3::Packet::PingRequest => Packet::PingRequest,
        v3::Packet::Disconnect => Packet::Disconnect(v5::Disconnect::default()),
        _ => {
            return Err(Error::new(
                Code::ProtocolError,
                "only a server may send this type of packet",
            ));
        }
    })
}

fn upgrade_connect(connect: v3::Connect) -> v5::Connect {
    let last_will = connect.last_will.map(|will| v5::LastWill {
        qos: will.qos,
        retain: will.retain,
        topic: will.topic,
        message: will.message,
        will_delay_interval_sec: None,
        correlation_data: None,
        message_expiry_interval: None,
        content_type: None,
        user_properties: Vec::new(),
        is_utf8_payload: None,
        response_topic: None,
    });
    v5::Connect {
        clean_start: connect.clean_session,
        keep_alive: connect.keep_alive,
        session_expiry_interval_secs: if connect.clean_session { 0 } else { u32::MAX },
        last_will,
        client_id: connect.client_id,
        username: connect.username,
        password: connect.password,
        ..v5::Connect::default()
    }
}

/// Converts a packet for an MQTT 3 client. Returns `None` if that version reports the event only by
/// closing the socket.
fn downgrade(packet: Packet) -> Option<v3::Packet> {
    Some(match packet {
        Packet::ConnectAck(ack) => v3::Packet::ConnectAck(v3::ConnectAck {
            return_code: downgrade_connect_reason(ack.reason_code)?,
            session_present: ack.session_present,
        }),
        Packet::Publish(publish) => v3::Packet::Publish(publish),
        Packet::PublishAck(ack) => v3::Packet::PublishAck {
            packet_id: ack.packet_id,
        },
        Packet::PublishReceived(ack) => v3::Packet::PublishReceived {
            packet_id: ack.packet_id,
        },
        Packet::PublishRelease(ack) => v3::Packet::PublishRelease {
            packet_id: ack.packet_id,
        },
        Packet::PublishComplete(ack) => v3::Packet::PublishComplete {
            packet_id: ack.packet_id,
        },
        Packet::SubscribeAck(ack) => {
            let to_code = |reason: v5::SubscribeAckReason| match QoS::try_from(u8::from(reason)) {
                Ok(qos) => v3::SubscribeReturnCode::Success(qos),
                Err(_) => v3::SubscribeReturnCode::Failure,
            };
            let status = ack.status.into_iter().map(to_code).collect();
            v3::Packet::SubscribeAck {
                packet_id: ack.packet_id,
                status,
            }
        }
        Packet::UnsubscribeAck(ack) => v3::Packet::UnsubscribeAck {
            packet_id: ack.packet_id,
        },
        Packet::PingResponse => v3::Packet::PingResponse,
        _ => return None,
    })
}

fn downgrade_connect_reason(reason: v5::ConnectAckReason) -> Option<v3::ConnectAckReason> {
    Some(match reason {
        v5::ConnectAckReason::Success => v3::ConnectAckReason::ConnectionAccepted,
        v5::ConnectAckReason::UnsupportedProtocolVersion => {
            v3::ConnectAckReason::UnacceptableProtocolVersion
        }
        v5::ConnectAckReason::ClientIdentifierNotValid => v3::ConnectAckReason::IdentifierRejected,
        v5::ConnectAckReason::BadUserNameOrPassword => v3::ConnectAckReason::BadUserNameOrPassword,
        v5::ConnectAckReason::NotAuthorized => v3::ConnectAckReason::NotAuthorized,
        v5::ConnectAckReason::MalformedPacket
        | v5::ConnectAckReason::ProtocolError
        | v5::ConnectAckReason::TopicNameInvalid => return None,
        _ => v3::ConnectAckReason::ServiceUnavailable,
    })
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroU32;

    use super::*;

    #[test]
    fn empty_client_id_without_clean_start_and_expiry_of_zero_are_accepted() {
        let mut input = BytesMut::new();
        input.extend_from_slice(b"\x10\x18\0\x04MQTT\x05\x04\0\0\0\0\0\x05\x02\0\0\0\0\0\x01w\0\0");
        input.extend_from_slice(b"\x32\x13\0\x01a\0\x01\x0c\x26\0\x01k\0\x01v\x02\0\0\0\0x");
        let mut codec = Codec::default();
        let Some(Packet::Connect(connect)) = codec.decode(&mut input).unwrap() else {
            panic!("no CONNECT")
        };
        assert_eq!(
            connect.last_will.unwrap().message_expiry_interval,
            Some(NonZeroU32::MAX)
        );
        let Some(Packet::Publish(publish)) = codec.decode(&mut input).unwrap() else {
            panic!("no PUBLISH")
        };
        assert_eq!(
            publish.properties.unwrap().message_expiry_interval,
            Some(NonZeroU32::MAX)
        );
    }

    #[test]
    fn bridge_subscribes_without_echoes_and_keeps_the_retain_flag() {
        let mut input =
            BytesMut::from(&b"\x10\x0d\0\x04MQTT\x84\0\0\0\0\x01b\x82\x06\0\x01\0\x01#\x01"[..]);
        let mut codec = Codec::default();
        assert!(matches!(
            codec.decode(&mut input),
            Ok(Some(Packet::Connect(_)))
        ));
        let Some(Packet::Subscribe(packet)) = codec.decode(&mut input).unwrap() else {
            panic!("no SUBSCRIBE")
        };
        let options = packet.topic_filters[0].1;
        assert!(options.no_local && options.retain_as_published);
    }

    #[test]
    fn reserved_bits_and_bodies_are_malformed() {
        for packet in [
            &b"\x82\x06\0\x01\0\x01#\x11"[..],
            b"\xc0\x01\0",
            b"\x38\x03\0\x01a",
        ] {
            let mut codec = Codec {
                version: Some(ProtocolVersion::MQTT3),
                ..Codec::default()
            };
            assert_eq!(
                codec.decode(&mut BytesMut::from(packet)).unwrap_err().code,
                Code::MalformedPacket
            );
        }
    }

    #[test]
    fn successful_pubrel_has_only_its_packet_id() {
        let mut codec = Codec {
            version: Some(ProtocolVersion::MQTT5),
            ..Codec::default()
        };
        assert!(codec.encode(Packet::PublishRelease(v5::PublishAck2::default())));
        assert_eq!(codec.output, [PUBREL, 2, 0, 1]);
    }
}

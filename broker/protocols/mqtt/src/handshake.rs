//! Handles `CONNECT`: authenticates the client, takes over its client id and opens its session.

use std::num::NonZeroU16;
use std::sync::Arc;
use std::time::Duration;

use corriere_broker_net::driver::{Driver, IdleTimeout, Pending, Reader};
use corriere_broker_net::{BrokerContext, Client, Upstream};
use corriere_core::provider::{
    Confirmation, ConnectOptions, DeliverySink, MailboxCommand, OpenMailbox, Password,
};
use corriere_core::{ConnectionId, Message};
use rmqtt_codec::types::Publish;
use rmqtt_codec::v5::{Connect, ConnectAck, LastWill, Packet, PublishProperties};
use tokio::time::timeout;

use crate::codec::{Codec, MAX_PACKET_BYTES};
use crate::error::{Code, Error, Result};
use crate::filters::Filters;
use crate::inbound::Inbound;
use crate::link::{Link, MAILBOX, mailbox_command};
use crate::message::{MAX_ALIASES, Publisher};
use crate::options::MqttOptions;
use crate::outbound::{MAX_IN_FLIGHT, Outbound};
use crate::session::{Session, session_expiry};

/// The name under which operators see a session among the durable subscriptions.
const SUBSCRIPTION_NAME: &str = "mqtt-session";

const MAX_CLIENT_ID_BYTES: usize = 1_024;

/// Reads the first packet.
pub(crate) async fn read_connect(
    reader: &mut Reader,
    codec: &mut Codec,
    limit: Duration,
) -> Result<Box<Connect>> {
    let read = async {
        loop {
            match codec.decode(reader.buffer())? {
                Some(Packet::Connect(connect)) => return Ok(connect),
                Some(_) => {
                    return Err(Error::new(
                        Code::ProtocolError,
                        "expected an MQTT CONNECT packet",
                    ));
                }
                None => reader.read().await?,
            }
        }
    };
    let late = |_| {
        Error::new(
            Code::ProtocolError,
            format!("no CONNECT packet was received within {limit:?}"),
        )
    };
    timeout(limit, read).await.map_err(late)?
}

/// Performs the handshake, and encodes the `CONNACK` if it succeeds.
pub(crate) async fn accept(
    broker: &BrokerContext,
    options: &MqttOptions,
    client: &Client,
    reader: &mut Reader,
    codec: &mut Codec,
    sink: Arc<dyn DeliverySink>,
) -> Result<Session> {
    let connect = read_connect(reader, codec, options.connect_timeout).await?;
    reader.end_frame();
    let (client_id, login) = login_of(&connect)?;
    let mut publisher = Publisher::new(Arc::clone(&client_id));
    // An invalid will must not cost the previous connection its session.
    let will = match &connect.last_will {
        Some(will) => Some(publisher.decode(&to_publish(will), broker.provider.clock().now())?),
        None => None,
    };
    client.enable_takeover();
    let upstream = Upstream::open(client, &*broker.provider, login, sink).await?;
    let open = open_command(&connect, will, &upstream);
    let resumed = match upstream
        .submit(mailbox_command(MailboxCommand::Open(open)))
        .await
    {
        Ok(Confirmation::Resumed(contents)) => Some(*contents),
        Ok(_) => None,
        Err(error) => return Err(abandon(&upstream, error.into())),
    };

    let (session_present, has_expiry) =
        (resumed.is_some(), connect.session_expiry_interval_secs > 0);
    let receive_maximum = connect.receive_max.map_or(u16::MAX, NonZeroU16::get);
    let driver = Driver::new(
        Pending::any_order(),
        broker.network.limits(),
        broker.provider.clock(),
    );
    let mut session = Session {
        link: Link {
            upstream,
            driver,
            is_durable: session_present || has_expiry,
        },
        filters: Filters::new(Arc::clone(&client_id), client.account().user().cloned()),
        inbound: Inbound::new(publisher),
        outbound: Outbound::new(receive_maximum),
        receive_maximum,
        has_expiry,
    };
    if session_present {
        session.filters.keep_leftovers(client.read_access());
    }
    if let Some(contents) = resumed
        && let Err(error) = session.resume(contents).await
    {
        return Err(abandon(&session.link.upstream, error));
    }

    let mut ack = ConnectAck {
        session_present,
        max_packet_size: Some(options.max_frame_bytes.min(MAX_PACKET_BYTES) as u32),
        topic_alias_max: MAX_ALIASES,
        ..ConnectAck::default()
    };
    if connect.client_id.is_empty() {
        ack.assigned_client_id = Some((&*client_id).into());
    }
    let mut keep_alive = Duration::from_secs(connect.keep_alive.into());
    if keep_alive.is_zero() && !options.default_keep_alive.is_zero() {
        let seconds = u16::try_from(options.default_keep_alive.as_millis().div_ceil(1_000))
            .unwrap_or(u16::MAX);
        (keep_alive, ack.server_keepalive_sec) =
            (Duration::from_secs(seconds.into()), Some(seconds));
    }
    if !keep_alive.is_zero() {
        reader.set_idle_timeout(Some(IdleTimeout::Bytes(keep_alive * 3 / 2)));
    }
    codec.max_frame_bytes = options.max_frame_bytes;
    codec.encode(Packet::ConnectAck(Box::new(ack)));
    session.outbound.finish_resuming(codec);
    Ok(session)
}

/// Returns the client id, which the broker assigns if the client has none, and the credentials.
fn login_of(connect: &Connect) -> Result<(Arc<str>, ConnectOptions)> {
    if connect.auth_method.is_some() {
        let text =
            "enhanced authentication is not supported; send a password or a token as the password";
        return Err(Error::new(Code::BadAuthenticationMethod, text));
    }

    let requested: &str = &connect.client_id;
    if requested.len() > MAX_CLIENT_ID_BYTES || requested.contains(char::is_control) {
        let text = format!(
            "the client id has a control character or more than {MAX_CLIENT_ID_BYTES} bytes"
        );
        return Err(Error::new(Code::InvalidClientId, text));
    }

    let Ok(password) = str::from_utf8(connect.password.as_deref().unwrap_or_default()) else {
        return Err(Error::new(
            Code::BadCredentials,
            "the password is not UTF-8",
        ));
    };

    let mut login = ConnectOptions::new(ConnectionId::unique());
    let client_id: Arc<str> = if requested.is_empty() {
        login.connection.as_str()
    } else {
        requested
    }
    .into();
    login.client_id = Some(Arc::clone(&client_id));
    login.user = connect
        .username
        .as_deref()
        .filter(|name| !name.is_empty())
        .map(Arc::from);
    if !password.is_empty() {
        login.password = Some(Password(password.into()));
    }
    Ok((client_id, login))
}

pub(crate) fn to_publish(will: &LastWill) -> Publish {
    let properties = PublishProperties {
        correlation_data: will.correlation_data.clone(),
        message_expiry_interval: will.message_expiry_interval,
        content_type: will.content_type.clone(),
        user_properties: will.user_properties.clone(),
        is_utf8_payload: will.is_utf8_payload.unwrap_or(false),
        response_topic: will.response_topic.clone(),
        ..PublishProperties::default()
    };
    Publish {
        dup: false,
        retain: will.retain,
        qos: will.qos,
        topic: will.topic.clone(),
        packet_id: None,
        payload: will.message.clone(),
        properties: Some(properties),
    }
}

fn open_command(connect: &Connect, mut will: Option<Message>, upstream: &Upstream) -> OpenMailbox {
    if let Some(will) = &mut will {
        will.headers_mut().message_id = Some(upstream.next_message_id());
    }
    let will_delay = connect
        .last_will
        .as_ref()
        .and_then(|will| will.will_delay_interval_sec)
        .unwrap_or(0);
    OpenMailbox {
        name: SUBSCRIPTION_NAME.into(),
        subscription: MAILBOX,
        session: Upstream::SESSION,
        prefetch: MAX_IN_FLIGHT.into(),
        resumes: !connect.clean_start,
        expiry: session_expiry(connect.session_expiry_interval_secs),
        will: will.map(Arc::new),
        will_delay: Duration::from_secs(will_delay.into()),
    }
}

/// Withdraws the will of a client that is refused, and returns `error`.
fn abandon(upstream: &Upstream, error: Error) -> Error {
    upstream.submit_oneway(mailbox_command(MailboxCommand::Leave {
        expiry: None,
        keeps_will: false,
    }));
    error
}

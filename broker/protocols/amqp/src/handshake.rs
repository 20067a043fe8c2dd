//! Exchanges protocol headers, runs SASL and reads the client's `open` frame (AMQP 1.0, sections
//! 2.2 and 5.3).

use std::time::Duration;

use corriere_broker_net::Client;
use corriere_core::ConnectionId;
use corriere_core::provider::{ConnectOptions, Password};
use fe2o3_amqp_types::performatives::{Open, Performative};
use fe2o3_amqp_types::sasl::{
    SaslChallenge, SaslCode, SaslInit, SaslMechanisms, SaslOutcome, SaslResponse,
};
use serde::de::DeserializeOwned;
use serde_amqp::primitives::Binary;

use crate::codec::{Encoded, FrameKind, MIN_FRAME_BYTES, Output, deserialize, symbols};
use crate::error::{Condition, Error};
use crate::socket::{Disconnect, Socket};

/// The shortest idle timeout that a client may request. It limits the rate of heartbeats.
const MIN_IDLE_TIMEOUT_MILLIS: u32 = 100;

pub(crate) struct Handshake {
    pub(crate) socket: Socket,
    pub(crate) output: Output,
    /// Whether the AMQP protocol headers have been exchanged, so that a `close` frame can report an
    /// error.
    pub(crate) is_negotiated: bool,
}

impl Handshake {
    pub(crate) fn new(socket: Socket) -> Self {
        Self {
            socket,
            output: Output::new(),
            is_negotiated: false,
        }
    }

    /// Performs the handshake and returns the client's credentials and its `open` frame. Pass
    /// `None` for `client` if the connection will be rejected anyway. The credentials are then not
    /// verified.
    pub(crate) async fn run(
        &mut self,
        client: Option<&Client>,
    ) -> Result<(ConnectOptions, Open), Disconnect> {
        let mut options = ConnectOptions::new(ConnectionId::unique());
        let mut requested = self.socket.protocol_header().await?;
        if requested == Some(FrameKind::Sasl) {
            self.output.protocol_header(FrameKind::Sasl);
            let result = self.authenticate(client, &mut options).await;
            let code = match &result {
                Ok(()) => SaslCode::Ok,
                Err(Disconnect::Amqp(error)) if error.condition == Condition::INTERNAL_ERROR => {
                    SaslCode::SysTemp
                }
                Err(_) => SaslCode::Auth,
            };
            self.output.sasl(&SaslOutcome {
                code,
                additional_data: None,
            })?;
            result?;
            self.socket.flush(&mut self.output).await?;
            requested = self.socket.protocol_header().await?;
        }

        self.output.protocol_header(FrameKind::Amqp);
        if requested != Some(FrameKind::Amqp) {
            let reason = "unsupported protocol header: expected AMQP 1.0 (AMQP 0-9-1 is a different protocol)";
            return Err(Condition::FRAMING_ERROR.error(reason).into());
        }

        self.is_negotiated = true;
        self.socket.flush(&mut self.output).await?;
        let frame = self.socket.frame(FrameKind::Amqp).await?;
        let (Performative::Open(open), _) = frame.performative()? else {
            return Err(Condition::ILLEGAL_STATE
                .error("the first frame must be `open`")
                .into());
        };
        self.apply_limits(&open)?;
        Ok((options, open))
    }

    async fn authenticate(
        &mut self,
        client: Option<&Client>,
        options: &mut ConnectOptions,
    ) -> Result<(), Disconnect> {
        let has_certificate = client.is_some_and(Client::has_certificate);
        let mechanisms: &[&str] = if has_certificate {
            &["PLAIN", "EXTERNAL", "ANONYMOUS"]
        } else {
            &["PLAIN", "ANONYMOUS"]
        };
        self.output.sasl(&SaslMechanisms {
            sasl_server_mechanisms: symbols(mechanisms),
        })?;
        let init: SaslInit = self.exchange().await?;
        match (init.mechanism.as_str(), init.initial_response) {
            ("ANONYMOUS", _) => {}
            ("EXTERNAL", identity) if has_certificate => {
                if identity.is_some_and(|identity| !identity.is_empty()) {
                    let reason = "SASL EXTERNAL must not name a user; the certificate selects it";
                    return Err(Condition::UNAUTHORIZED_ACCESS.error(reason).into());
                }
            }
            ("PLAIN", Some(response)) if !response.is_empty() => read_plain(&response, options)?,
            ("PLAIN", _) => {
                self.output.sasl(&SaslChallenge {
                    challenge: Binary::new(),
                })?;
                read_plain(&self.exchange::<SaslResponse>().await?.response, options)?;
            }
            (other, _) => {
                return Err(Condition::NOT_IMPLEMENTED
                    .error(format_args!("unsupported SASL mechanism `{other}`"))
                    .into());
            }
        }

        if let Some(client) = client {
            client.authenticate(options).await.map_err(Error::from)?;
        }
        Ok(())
    }

    /// Writes the pending output and reads the client's next SASL frame.
    async fn exchange<T: DeserializeOwned>(&mut self) -> Result<T, Disconnect> {
        self.socket.flush(&mut self.output).await?;
        let frame = self.socket.frame(FrameKind::Sasl).await?;
        Ok(deserialize(Encoded::read(&mut &frame.body[..])?)?)
    }

    fn apply_limits(&mut self, open: &Open) -> Result<(), Error> {
        let max_frame_bytes = open.max_frame_size.0 as usize;
        if max_frame_bytes < MIN_FRAME_BYTES {
            return Err(Condition::INVALID_FIELD.error(format_args!(
                "max-frame-size must be at least {MIN_FRAME_BYTES} bytes"
            )));
        }
        self.output.limit_frame_size(max_frame_bytes);
        if let Some(millis @ 1..) = open.idle_time_out {
            if millis < MIN_IDLE_TIMEOUT_MILLIS {
                return Err(Condition::INVALID_FIELD.error(format_args!(
                    "idle-time-out must be at least {MIN_IDLE_TIMEOUT_MILLIS} ms"
                )));
            }
            self.socket
                .set_heartbeat_interval(Duration::from_millis(millis.into()) / 2);
        }
        Ok(())
    }
}

/// Reads the credentials from a SASL PLAIN response (RFC 4616) into `options`. Fails if the client
/// asks to act on behalf of another user.
fn read_plain(response: &[u8], options: &mut ConnectOptions) -> Result<(), Error> {
    let parts: Vec<_> = str::from_utf8(response)
        .unwrap_or_default()
        .splitn(3, '\0')
        .collect();
    match parts[..] {
        [identity, user, password] if identity.is_empty() || identity == user => {
            options.user = (!user.is_empty()).then(|| user.into());
            options.password = Some(Password(password.into()));
            Ok(())
        }
        _ => Err(Condition::UNAUTHORIZED_ACCESS.error("invalid SASL PLAIN response")),
    }
}

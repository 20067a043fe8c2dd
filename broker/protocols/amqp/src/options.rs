//! The options of an `amqp://` listen URL. The names are those of ActiveMQ's AMQP connector.

use std::time::Duration;

use corriere_broker_net::{ListenOptions, parse_max_frame_size};
use corriere_core::url_option::{UrlOption, milliseconds};

/// The settings of an AMQP listener.
#[derive(Clone, Debug)]
pub struct AmqpOptions {
    /// Maximum size of an encoded message in bytes (`wireFormat.maxFrameSize`). Default: 100 MiB.
    pub max_message_bytes: usize,
    /// Time without a complete frame after which a client is disconnected
    /// (`wireFormat.idleTimeout`), or `None` for no limit. The broker advertises half of this time,
    /// as the specification recommends. Default: 60 s.
    pub idle_timeout: Option<Duration>,
    /// Time in which a client must authenticate and open its connection
    /// (`wireFormat.connectAttemptTimeout`). Default: 30 s.
    pub connect_timeout: Duration,
}

impl Default for AmqpOptions {
    fn default() -> Self {
        Self {
            max_message_bytes: 100 * 1024 * 1024,
            idle_timeout: Some(Duration::from_secs(60)),
            connect_timeout: Duration::from_secs(30),
        }
    }
}

pub(crate) const URL_OPTIONS: &[UrlOption<ListenOptions<AmqpOptions>>] = &[
    UrlOption {
        name: "wireFormat.maxFrameSize",
        set: |options, value| {
            options.protocol.max_message_bytes = parse_max_frame_size(value)?;
            Ok(())
        },
    },
    UrlOption {
        name: "wireFormat.idleTimeout",
        set: |options, value| {
            options.protocol.idle_timeout =
                Some(milliseconds(value)?).filter(|timeout| !timeout.is_zero());
            Ok(())
        },
    },
    UrlOption {
        name: "wireFormat.connectAttemptTimeout",
        set: |options, value| {
            let timeout = Some(milliseconds(value)?).filter(|timeout| !timeout.is_zero());
            options.protocol.connect_timeout =
                timeout.ok_or("a positive number of milliseconds")?;
            Ok(())
        },
    },
];

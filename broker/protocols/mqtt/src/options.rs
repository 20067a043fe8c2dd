//! The options of `mqtt://` listen URLs. The names are those of ActiveMQ's transport connectors.

use std::time::Duration;

use corriere_broker_net::{ListenOptions, parse_max_frame_size};
use corriere_core::url_option::{UrlOption, milliseconds};

/// The settings for accepting MQTT connections, parsed from the listen URL.
#[derive(Clone, Debug)]
pub struct MqttOptions {
    pub(crate) max_frame_bytes: usize,
    pub(crate) connect_timeout: Duration,
    /// The keep alive of a client that asks for none. Zero disables it.
    pub(crate) default_keep_alive: Duration,
}

impl Default for MqttOptions {
    fn default() -> Self {
        Self {
            max_frame_bytes: 100 * 1024 * 1024,
            connect_timeout: Duration::from_secs(30),
            default_keep_alive: Duration::ZERO,
        }
    }
}

pub(crate) const URL_OPTIONS: &[UrlOption<ListenOptions<MqttOptions>>] = &[
    UrlOption {
        name: "wireFormat.maxFrameSize",
        set: |options, value| {
            options.protocol.max_frame_bytes = parse_max_frame_size(value)?;
            Ok(())
        },
    },
    UrlOption {
        name: "transport.connectAttemptTimeout",
        set: |options, value| {
            let limit = milliseconds(value).ok().filter(|limit| !limit.is_zero());
            options.protocol.connect_timeout = limit.ok_or("a positive number of milliseconds")?;
            Ok(())
        },
    },
    UrlOption {
        name: "transport.defaultKeepAlive",
        set: |options, value| {
            options.protocol.default_keep_alive = milliseconds(value)?;
            Ok(())
        },
    },
];

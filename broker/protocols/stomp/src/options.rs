//! The options of `stomp://` and `ws://` listen URLs. The names are those of ActiveMQ's transport
//! connectors.

use std::str::FromStr;
use std::time::Duration;

use corriere_broker_net::{ListenOptions, parse_max_frame_size};
use corriere_core::url_option::{UrlOption, milliseconds};

/// The settings for accepting STOMP connections, parsed from the listen URL.
#[derive(Clone, Debug)]
pub struct StompOptions {
    pub(crate) max_frame_bytes: usize,
    pub(crate) connect_timeout: Duration,
    /// The heartbeat intervals to assume if a client sends no `heart-beat` header.
    pub(crate) default_heartbeat: Heartbeat,
    /// The number of heartbeat intervals after which an inactive client is disconnected.
    pub(crate) grace_multiplier: f64,
}

impl Default for StompOptions {
    fn default() -> Self {
        Self {
            max_frame_bytes: 100 * 1024 * 1024,
            connect_timeout: Duration::from_secs(30),
            default_heartbeat: Heartbeat::default(),
            grace_multiplier: 2.0,
        }
    }
}

/// The intervals at which a client sends and expects heartbeats. `None` disables a direction.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Heartbeat {
    pub(crate) from_client: Option<Duration>,
    pub(crate) to_client: Option<Duration>,
}

impl Heartbeat {
    pub(crate) const FORMAT: &str = "two numbers of milliseconds, such as `10000,10000`";
    /// The minimum heartbeat interval. The limit prevents a client from keeping the broker busy
    /// with heartbeats.
    const MIN_MILLISECONDS: u32 = 100;
}

impl FromStr for Heartbeat {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let interval = |text: &str| match text.trim().parse::<u32>() {
            Ok(0) => Ok(None),
            Ok(count) => Ok(Some(Duration::from_millis(
                count.max(Self::MIN_MILLISECONDS).into(),
            ))),
            Err(_) => Err(Self::FORMAT),
        };
        let (from_client, to_client) = text.split_once(',').ok_or(Self::FORMAT)?;
        Ok(Self {
            from_client: interval(from_client)?,
            to_client: interval(to_client)?,
        })
    }
}

pub(crate) const URL_OPTIONS: &[UrlOption<ListenOptions<StompOptions>>] = &[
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
        name: "transport.defaultHeartBeat",
        set: |options, value| {
            value
                .parse()
                .map(|heartbeat| options.protocol.default_heartbeat = heartbeat)
        },
    },
    UrlOption {
        name: "transport.hbGracePeriodMultiplier",
        set: |options, value| {
            let multiplier = value
                .parse()
                .ok()
                .filter(|multiplier| (1.0..=100.0).contains(multiplier));
            options.protocol.grace_multiplier = multiplier.ok_or("a number from 1 to 100")?;
            Ok(())
        },
    },
];

//! The options of `http://` listen URLs.

use corriere_broker_net::web::AllowedOrigins;
use corriere_broker_net::{ListenOptions, parse_max_frame_size};
use corriere_core::url_option::{UrlOption, flag};

/// The settings of an HTTP listener, which are parsed from its URL.
#[derive(Clone, Debug)]
pub struct HttpOptions {
    /// Whether the listener serves the `amq.js` protocol at `/amq`.
    pub(crate) has_ajax: bool,
    pub(crate) max_body_bytes: usize,
    /// The limit on the combined number of waiting receives, leases and topic subscriptions.
    pub(crate) max_consumers: u16,
    pub(crate) allowed_origins: AllowedOrigins,
    /// Whether to serve WS-Notification. Default: only if `push_origins` is set.
    #[cfg(feature = "wsn")]
    pub(crate) wsn: Option<bool>,
    #[cfg(feature = "wsn")]
    pub(crate) push_origins: crate::push_origins::PushOrigins,
}

impl Default for HttpOptions {
    fn default() -> Self {
        Self {
            has_ajax: false,
            max_body_bytes: 100 * 1024 * 1024,
            max_consumers: 10_000,
            allowed_origins: AllowedOrigins::default(),
            #[cfg(feature = "wsn")]
            wsn: None,
            #[cfg(feature = "wsn")]
            push_origins: crate::push_origins::PushOrigins::default(),
        }
    }
}

pub(crate) const URL_OPTIONS: &[UrlOption<ListenOptions<HttpOptions>>] = &[
    UrlOption {
        name: "ajax",
        set: |options, value| flag(value).map(|flag| options.protocol.has_ajax = flag),
    },
    UrlOption {
        name: "allowedOrigins",
        set: |options, value| {
            value
                .parse()
                .map(|origins| options.protocol.allowed_origins = origins)
        },
    },
    UrlOption {
        name: "wireFormat.maxFrameSize",
        set: |options, value| {
            options.protocol.max_body_bytes = parse_max_frame_size(value)?;
            Ok(())
        },
    },
    UrlOption {
        name: "maximumConsumers",
        set: |options, value| {
            options.protocol.max_consumers =
                value.parse().map_err(|_| "a number from 0 to 65535")?;
            Ok(())
        },
    },
    UrlOption {
        name: "wsn",
        #[cfg(feature = "wsn")]
        set: |options, value| flag(value).map(|flag| options.protocol.wsn = Some(flag)),
        #[cfg(not(feature = "wsn"))]
        set: |_, _| Err("a build with `features = [\"broker-wsn\"]` for `corriere` in Cargo.toml"),
    },
    UrlOption {
        name: "wsn.pushOrigins",
        #[cfg(feature = "wsn")]
        set: |options, value| {
            options.protocol.push_origins = value.parse()?;
            options.protocol.wsn.get_or_insert(true);
            Ok(())
        },
        #[cfg(not(feature = "wsn"))]
        set: |_, _| Err("a build with `features = [\"broker-wsn\"]` for `corriere` in Cargo.toml"),
    },
];

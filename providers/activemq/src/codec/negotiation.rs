//! Wire format negotiation.
//!
//! Each peer first sends its preferred settings in a [`WireFormatInfo`], encoded with
//! [`WireFormat::default`]. Each peer then combines its own settings with the settings it received,
//! so both arrive at the same wire format.
//!
//! ```
//! use std::time::Duration;
//!
//! use corriere_activemq::negotiation::WireFormatOptions;
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let local = WireFormatOptions::default();
//! let peer = WireFormatOptions {
//!     maximum_inactivity: Some(Duration::from_secs(5)),
//!     ..Default::default()
//! };
//!
//! let negotiated = local.negotiate(&peer.info()?)?;
//! assert_eq!(negotiated.format.version.number(), 12);
//! assert_eq!(negotiated.maximum_inactivity, Some(Duration::from_secs(5)));
//! # Ok(())
//! # }
//! ```

use std::sync::Arc;
use std::time::Duration;

use corriere_core::Value;
use thiserror::Error;

use crate::codec::error::{DecodeError, EncodeError};
use crate::codec::format::{DEFAULT_MAXIMUM_FRAME_SIZE, WireFormat};
use crate::codec::primitive::{Primitive, PrimitiveMap};
use crate::codec::structures::WireFormatInfo;
use crate::codec::version::Version;

/// The wire format settings that are offered to the peer during negotiation. Tight encoding and the
/// marshalling cache are always disabled, and frames always have a size prefix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WireFormatOptions {
    /// The frame size limit in bytes. Default: 100 MiB.
    pub maximum_frame_size: usize,
    /// Whether exceptions include stack traces. Default: `false`.
    pub stack_traces: bool,
    /// Whether to set `TCP_NODELAY`. Default: `true`.
    pub tcp_no_delay: bool,
    /// The inactivity timeout, or `None` to disable it. Default: 30 s.
    pub maximum_inactivity: Option<Duration>,
    /// The delay before inactivity monitoring starts. This value is also used as the handshake
    /// timeout. Default: 10 s.
    pub initial_delay: Duration,
    /// The host name from the client's connection URL.
    pub host: Option<Arc<str>>,
    /// Additional properties to send in `WireFormatInfo`. They cannot override the standard
    /// options. Peers ignore unknown properties.
    pub extra_properties: PrimitiveMap,
}

impl Default for WireFormatOptions {
    /// Returns ActiveMQ's defaults, except that stack traces are disabled.
    fn default() -> Self {
        Self {
            maximum_frame_size: DEFAULT_MAXIMUM_FRAME_SIZE,
            stack_traces: false,
            tcp_no_delay: true,
            maximum_inactivity: Some(Duration::from_secs(30)),
            initial_delay: Duration::from_secs(10),
            host: None,
            extra_properties: PrimitiveMap::default(),
        }
    }
}

/// The result of wire format negotiation.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct NegotiatedFormat {
    /// The wire format used for all frames after the handshake.
    pub format: WireFormat,
    /// Whether both peers requested `TCP_NODELAY`.
    pub tcp_no_delay: bool,
    /// The inactivity timeout, or `None` if it is disabled.
    pub maximum_inactivity: Option<Duration>,
    /// The delay before inactivity monitoring starts.
    pub initial_delay: Duration,
    /// All properties of the peer's `WireFormatInfo`.
    pub properties: PrimitiveMap,
}

/// The error returned when wire format negotiation fails.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[non_exhaustive]
pub enum NegotiationError {
    /// The peer's protocol version is too old.
    #[error(
        "unsupported OpenWire version {version}: expected at least {}",
        Version::MINIMUM
    )]
    Version {
        /// The peer's version.
        version: i32,
    },
    /// The peer's properties cannot be decoded.
    #[error("invalid wire format properties: {0}")]
    Properties(DecodeError),
}

const TCP_NO_DELAY: &str = "TcpNoDelayEnabled";
const SIZE_PREFIX_DISABLED: &str = "SizePrefixDisabled";
const CACHE: &str = "CacheEnabled";
const CACHE_SIZE: &str = "CacheSize";
const TIGHT_ENCODING: &str = "TightEncodingEnabled";
const STACK_TRACES: &str = "StackTraceEnabled";
const MAXIMUM_INACTIVITY: &str = "MaxInactivityDuration";
/// The name of the initial delay property. "Inital" is misspelled in ActiveMQ, so it must be
/// misspelled here too.
const INITIAL_DELAY: &str = "MaxInactivityDurationInitalDelay";
const MAXIMUM_FRAME_SIZE: &str = "MaxFrameSize";
const HOST: &str = "Host";

impl WireFormatOptions {
    /// Builds the `WireFormatInfo` to send to the peer.
    ///
    /// # Errors
    /// Fails if a property cannot be encoded.
    pub fn info(&self) -> Result<WireFormatInfo, EncodeError> {
        // If a property occurs twice, the last value wins, so the standard properties override the
        // extra ones.
        let mut properties = self.extra_properties.clone();
        properties.push(TCP_NO_DELAY, self.tcp_no_delay);
        properties.push(SIZE_PREFIX_DISABLED, false);
        properties.push(CACHE, false);
        properties.push(CACHE_SIZE, 0);
        properties.push(TIGHT_ENCODING, false);
        properties.push(STACK_TRACES, self.stack_traces);
        let inactivity = self.maximum_inactivity.map_or(0, milliseconds);
        properties.push(MAXIMUM_INACTIVITY, inactivity);
        properties.push(INITIAL_DELAY, milliseconds(self.initial_delay));
        let size = i64::try_from(self.maximum_frame_size).unwrap_or(i64::MAX);
        properties.push(MAXIMUM_FRAME_SIZE, size);
        if let Some(host) = &self.host {
            properties.push(HOST, Arc::clone(host));
        }
        WireFormatInfo::new(Version::MAXIMUM.number().into(), &properties)
    }

    /// Negotiates the wire format with the peer. For each limit, the lower value wins. A feature is
    /// enabled only if both peers enable it.
    ///
    /// # Errors
    /// Fails if the peer's version is too old or its properties are malformed.
    pub fn negotiate(&self, theirs: &WireFormatInfo) -> Result<NegotiatedFormat, NegotiationError> {
        let version = Version::negotiate(theirs.version).ok_or(NegotiationError::Version {
            version: theirs.version,
        })?;
        let properties = theirs.properties().map_err(NegotiationError::Properties)?;
        let is_enabled = |name| {
            matches!(
                properties.get(name),
                Some(Primitive::Plain(Value::Boolean(true)))
            )
        };

        // A missing or non-positive value means no limit. For inactivity, it disables monitoring.
        let limit = |name| match properties.get(name) {
            Some(Primitive::Plain(Value::Long(number))) => {
                u64::try_from(*number).ok().filter(|number| *number > 0)
            }
            _ => None,
        };
        let size = limit(MAXIMUM_FRAME_SIZE).map_or(usize::MAX, |size| {
            usize::try_from(size).unwrap_or(usize::MAX)
        });
        let inactivity = limit(MAXIMUM_INACTIVITY).map(Duration::from_millis);
        let delay = limit(INITIAL_DELAY).map_or(self.initial_delay, Duration::from_millis);
        Ok(NegotiatedFormat {
            format: WireFormat {
                version,
                stack_traces: self.stack_traces && is_enabled(STACK_TRACES),
                maximum_frame_size: self.maximum_frame_size.min(size),
            },
            tcp_no_delay: self.tcp_no_delay && is_enabled(TCP_NO_DELAY),
            maximum_inactivity: self
                .maximum_inactivity
                .and_then(|ours| inactivity.map(|theirs| theirs.min(ours))),
            initial_delay: delay.min(self.initial_delay),
            properties,
        })
    }
}

impl NegotiatedFormat {
    /// Returns the host name from the client's connection URL, if the peer sent it.
    #[must_use]
    pub fn host(&self) -> Option<&str> {
        match self.properties.get(HOST) {
            Some(Primitive::Plain(Value::String(host))) => Some(host),
            _ => None,
        }
    }
}

fn milliseconds(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peer(version: i32, properties: &[(&str, Primitive)]) -> WireFormatInfo {
        let properties = properties
            .iter()
            .map(|(name, value)| ((*name).into(), value.clone()))
            .collect();
        WireFormatInfo::new(version, &PrimitiveMap(properties)).unwrap()
    }

    #[test]
    fn negotiation_selects_the_lower_limits_and_the_common_features() {
        let ours = WireFormatOptions {
            stack_traces: true,
            ..WireFormatOptions::default()
        };
        let theirs = peer(
            10,
            &[
                (STACK_TRACES, Primitive::from(true)),
                (TIGHT_ENCODING, Primitive::from(true)),
                (MAXIMUM_FRAME_SIZE, Primitive::from(5_000_i64)),
                (MAXIMUM_INACTIVITY, Primitive::from(40_000_i64)),
                (INITIAL_DELAY, Primitive::from(2_000_i64)),
                (HOST, Primitive::from("broker.example")),
            ],
        );
        let negotiated = ours.negotiate(&theirs).unwrap();
        assert_eq!(negotiated.format.version.number(), 10);
        assert_eq!(
            (
                negotiated.format.stack_traces,
                negotiated.format.maximum_frame_size
            ),
            (true, 5_000)
        );
        assert!(!negotiated.tcp_no_delay, "peer did not enable TCP_NODELAY");
        assert_eq!(negotiated.maximum_inactivity, Some(Duration::from_secs(30)));
        assert_eq!(negotiated.initial_delay, Duration::from_secs(2));
        assert_eq!(negotiated.host(), Some("broker.example"));
    }

    #[test]
    fn inactivity_monitoring_is_disabled_if_no_timeout_is_advertised() {
        let negotiated = WireFormatOptions::default()
            .negotiate(&peer(12, &[]))
            .unwrap();
        assert_eq!(negotiated.maximum_inactivity, None);
        for unset in [0_i64, -1] {
            let theirs = [
                (MAXIMUM_INACTIVITY, Primitive::from(unset)),
                (MAXIMUM_FRAME_SIZE, Primitive::from(unset)),
            ];
            let negotiated = WireFormatOptions::default()
                .negotiate(&peer(12, &theirs))
                .unwrap();
            assert_eq!(negotiated.maximum_inactivity, None);
            assert_eq!(
                negotiated.format.maximum_frame_size,
                DEFAULT_MAXIMUM_FRAME_SIZE
            );
        }
    }

    #[test]
    fn negotiation_disables_unsupported_encodings() {
        let info = WireFormatOptions::default().info().unwrap();
        let properties = info.properties().unwrap();
        for name in [TIGHT_ENCODING, CACHE, SIZE_PREFIX_DISABLED] {
            assert_eq!(
                properties.get(name),
                Some(&Primitive::from(false)),
                "{name}"
            );
        }
        assert_eq!(
            WireFormatOptions::default()
                .negotiate(&info)
                .unwrap()
                .format,
            WireFormat::default()
        );
    }

    #[test]
    fn extra_wire_format_properties_cannot_override_the_standard_options() {
        let mut extra_properties = PrimitiveMap::default();
        extra_properties.push("Corriere", Primitive::from(true));
        extra_properties.push(TIGHT_ENCODING, Primitive::from(true));
        let info = WireFormatOptions {
            extra_properties,
            ..WireFormatOptions::default()
        }
        .info()
        .unwrap();
        let properties = info.properties().unwrap();
        assert_eq!(properties.get("Corriere"), Some(&Primitive::from(true)));
        assert_eq!(
            properties.get(TIGHT_ENCODING),
            Some(&Primitive::from(false))
        );
    }

    #[test]
    fn negotiation_fails_for_an_old_version_or_oversized_properties() {
        let error = WireFormatOptions::default()
            .negotiate(&peer(8, &[]))
            .unwrap_err();
        assert_eq!(
            error.to_string(),
            "unsupported OpenWire version 8: expected at least 9"
        );
        let many: Vec<_> = (0..65)
            .map(|_| ("a", Primitive::from(Value::Null)))
            .collect();
        let nested = [("a", Primitive::List(Vec::new()))];
        let long = [("a", Primitive::from("a".repeat(513)))];
        for properties in [&many[..], &nested, &long] {
            let error = WireFormatOptions::default()
                .negotiate(&peer(12, properties))
                .unwrap_err();
            assert!(matches!(error, NegotiationError::Properties(_)), "{error}");
        }
    }
}

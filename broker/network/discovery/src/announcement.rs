//! The datagram `GROUP.ActiveMQ-4.alive.%NAME%URL`, which has `dead` instead of `alive` when the
//! broker stops.

use corriere_core::broker_url::openwire_url;

const MAX_NAME_BYTES: usize = 255;
/// The name that every ActiveMQ broker announces, whatever its real name is.
const UNNAMED: &str = "localhost";

/// An announced broker. Nothing about it is verified.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Broker {
    /// The broker's name, of letters, digits, `.`, `_` and `-`. An ActiveMQ broker is named
    /// `HOST-PORT`.
    pub name: String,
    /// The broker's address: `tcp://HOST:PORT` or `ssl://HOST:PORT`.
    pub url: String,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Announcement {
    pub(crate) broker: Broker,
    pub(crate) is_alive: bool,
}

impl Announcement {
    pub(crate) fn encode(&self, group: &str) -> String {
        let state = if self.is_alive { "alive" } else { "dead" };
        format!(
            "{group}.ActiveMQ-4.{state}.%{}%{}",
            self.broker.name, self.broker.url
        )
    }

    /// Returns `None` unless `datagram` announces an OpenWire broker to `group`.
    pub(crate) fn decode(group: &str, datagram: &[u8]) -> Option<Self> {
        let text = str::from_utf8(datagram)
            .ok()?
            .strip_prefix(group)?
            .strip_prefix(".ActiveMQ-4.")?;
        let (state, rest) = text.split_once(".%")?;
        let is_alive = match state {
            "alive" => true,
            "dead" => false,
            _ => return None,
        };
        let (name, url) = rest.split_once('%')?;
        let url = openwire_url(url)?;
        let name = if name == UNNAMED {
            url.split_once("://")?
                .1
                .replace(['[', ']'], "")
                .replace(':', "-")
        } else {
            name.to_owned()
        };
        if !is_valid_name(&name) {
            return None;
        }

        Some(Self {
            broker: Broker { name, url },
            is_alive,
        })
    }
}

pub(crate) fn is_valid_name(name: &str) -> bool {
    (1..=MAX_NAME_BYTES).contains(&name.len())
        && name
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn activemq_broker_is_named_after_its_address() {
        let datagram = b"default.ActiveMQ-4.alive.%localhost%tcp://mq1:61616";
        let broker = Broker {
            name: "mq1-61616".to_owned(),
            url: "tcp://mq1:61616".to_owned(),
        };
        assert_eq!(
            Announcement::decode("default", datagram),
            Some(Announcement {
                broker,
                is_alive: true
            })
        );
    }

    #[test]
    fn foreign_and_hostile_announcements_are_ignored() {
        for text in [
            "other.ActiveMQ-4.alive.%a%tcp://h:1",
            "default2.ActiveMQ-4.alive.%a%tcp://h:1",
            "default.ActiveMQ-4.asleep.%a%tcp://h:1",
            "default.ActiveMQ-4.alive.%%tcp://h:1",
            "default.ActiveMQ-4.alive.%a\nb%tcp://h:1",
            "default.ActiveMQ-4.alive.%a,b%tcp://h:1",
            "default.ActiveMQ-4.alive.%a%vm://local",
            "default.ActiveMQ-4.alive.%a",
        ] {
            assert_eq!(
                Announcement::decode("default", text.as_bytes()),
                None,
                "{text}"
            );
        }
    }
}

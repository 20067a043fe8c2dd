//! Rules for broker URLs that several crates share.

use std::net::Ipv6Addr;
use std::num::NonZeroU16;
use std::ops::Range;

use crate::user_info;

const MAX_HOST_BYTES: usize = 253;

/// Splits a URL into its address and its options.
///
/// The agent in `discovery:(AGENT)` and the brokers in `failover:(URL,URL)` can have options of
/// their own. Options inside the parentheses count as part of the address.
#[must_use]
pub fn split_options(url: &str) -> (&str, &str) {
    let nested_end = if is_discovery(url) {
        url.find(')')
    } else {
        failover_list(url).map(|list| list.end)
    };
    let start = nested_end.unwrap_or(0);
    match url[start..].find('?') {
        Some(offset) => (&url[..start + offset], &url[start + offset + 1..]),
        None => (url, ""),
    }
}

/// Returns the position of the text between the parentheses of a `failover:` URL.
pub(crate) fn failover_list(url: &str) -> Option<Range<usize>> {
    let (scheme, rest) = url.split_once('(')?;
    if !scheme
        .trim_end_matches('/')
        .eq_ignore_ascii_case("failover:")
    {
        return None;
    }
    let start = scheme.len() + 1;
    Some(start..start + rest.find(')')?)
}

/// Returns the scheme of `url` or of its first broker, in lower case and without a suffix such as
/// `+ssl`.
fn transport(url: &str) -> String {
    let url = url.to_ascii_lowercase();
    let broker = url
        .trim_start_matches("failover:")
        .trim_start_matches(['/', '(', ' ']);
    broker
        .split([':', '+'])
        .next()
        .unwrap_or_default()
        .to_owned()
}

/// Returns whether `url` leads to ActiveMQ or to a Corriere server.
pub(crate) fn is_openwire(url: &str) -> bool {
    matches!(transport(url).as_str(), "tcp" | "ssl" | "nio" | "discovery")
}

/// Returns whether a queue exists on the broker at `url` as soon as a client names it.
///
/// On such a broker, the client never creates queues itself.
pub(crate) fn has_implicit_destinations(url: &str) -> bool {
    is_openwire(url) || is_database(url) || transport(url) == "vm"
}

/// Splits the options of `url` into the client's options and the provider's options.
///
/// A provider's options are named after its scheme, such as `kafka.*` for `kafka:` and
/// `kafka+ssl:`. Corriere's own transports have no provider options. A database URL keeps its usual
/// option names, so its provider gets every option that does not belong to the client.
#[must_use]
pub fn partition_options(url: &str) -> (String, String) {
    let normalized = crate::amqp_url::normalize(url);
    let url = normalized.as_deref().unwrap_or(url);
    let query = split_options(url).1;

    // The brokers of a `failover:` URL share the options.
    let first_broker = url
        .strip_prefix("failover:")
        .unwrap_or(url)
        .trim_start_matches(['/', '(', ' ']);
    let scheme = first_broker
        .split([':', '+'])
        .next()
        .unwrap_or_default()
        .to_ascii_lowercase();
    if ["vm", "tcp", "ssl", "nio", "auto", "failover", "discovery"].contains(&scheme.as_str()) {
        return (query.to_owned(), String::new());
    }

    let prefix = format!("{scheme}.");
    let (provider, client): (Vec<_>, Vec<_>) = query.split('&').partition(|option| {
        if is_database(url) {
            !option.is_empty() && !option.starts_with("jms.") && !option.starts_with("tls.")
        } else {
            option.starts_with(&prefix)
        }
    });
    (client.join("&"), provider.join("&"))
}

fn is_database(url: &str) -> bool {
    let scheme = url.split(':').next().unwrap_or_default();
    scheme.eq_ignore_ascii_case("postgres") || scheme.eq_ignore_ascii_case("postgresql")
}

/// Moves the `user:password@` of a database URL into the options `user` and `password`, which
/// errors and logs never quote. Returns `None` for any other URL.
pub(crate) fn without_database_login(url: &str) -> Option<String> {
    if !is_database(url) {
        return None;
    }

    let (scheme, rest) = url.split_once("://")?;
    let (login, rest) = user_info::split_user_info(rest, &['/', '?', '#']);
    let (address, query) = rest.split_once('?').unwrap_or((rest, ""));

    let mut options = user_info::to_options(login?, ["user", "password"]);
    if !query.is_empty() {
        options.push(query.to_owned());
    }
    Some(format!("{scheme}://{address}?{}", options.join("&")))
}

/// Returns whether `url` has the scheme `discovery`.
#[must_use]
pub fn is_discovery(url: &str) -> bool {
    url.split_once(':')
        .is_some_and(|(scheme, _)| scheme.eq_ignore_ascii_case("discovery"))
}

/// Reduces an untrusted URL to `tcp://HOST:PORT` or `ssl://HOST:PORT`.
///
/// Returns `None` unless it is the address of an OpenWire broker. Options are dropped, so the
/// result cannot change a client's settings.
#[must_use]
pub fn openwire_url(url: &str) -> Option<String> {
    let (scheme, target) = url.trim().split('?').next()?.split_once("://")?;
    let scheme = match scheme {
        "tcp" | "nio" | "auto" | "auto+nio" => "tcp",
        "ssl" | "nio+ssl" | "auto+ssl" | "auto+nio+ssl" => "ssl",
        _ => return None,
    };

    let (host, port) = target.trim_end_matches('/').rsplit_once(':')?;
    let port: NonZeroU16 = port.parse().ok()?;
    if let Some(address) = host.strip_prefix('[') {
        let address: Ipv6Addr = address.strip_suffix(']')?.parse().ok()?;
        return Some(format!("{scheme}://[{address}]:{port}"));
    }

    let host = host.trim_end_matches('.').to_ascii_lowercase();
    let is_valid = (1..=MAX_HOST_BYTES).contains(&host.len())
        && host
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte));
    is_valid.then(|| format!("{scheme}://{host}:{port}"))
}

/// Returns what to use instead, if `scheme` is a transport of ActiveMQ that Corriere replaces with
/// discovery.
#[must_use]
pub fn replacement_for(scheme: &str) -> Option<&'static str> {
    let is_replaced = ["jgroups", "jxta", "multicast"]
        .iter()
        .any(|it| it.eq_ignore_ascii_case(scheme));
    is_replaced.then_some(
        "this transport is not supported; set `broker.discovery` and connect to \
         `discovery:(multicast://default)`, or use `peer://GROUP/NAME`",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_of_a_discovery_agent_belong_to_the_address() {
        let address = "discovery:(multicast://default?group=a)";
        assert_eq!(split_options(address), (address, ""));
        assert_eq!(
            split_options(&format!("{address}?timeout=1")),
            (address, "timeout=1")
        );
        assert_eq!(
            split_options("tcp://h:1?jms.password=)?"),
            ("tcp://h:1", "jms.password=)?")
        );
    }

    #[test]
    fn options_named_after_the_scheme_belong_to_the_provider() {
        let (client, provider) =
            partition_options("kafka+ssl://h?kafka.a=1&tls.ca=x&nats.b=2&kafka.c=3");
        assert_eq!(
            (client.as_str(), provider.as_str()),
            ("tls.ca=x&nats.b=2", "kafka.a=1&kafka.c=3")
        );
    }

    #[test]
    fn database_url_gives_its_login_and_its_own_options_to_the_provider() {
        let url = without_database_login(
            "postgresql://shop:a+b&c@d%2F@db/shop?sslmode=require&jms.clientID=x",
        );
        let url = url.unwrap();
        assert_eq!(split_options(&url).0, "postgresql://db/shop");
        let (client, provider) = partition_options(&url);
        assert_eq!(client, "jms.clientID=x");
        assert_eq!(
            provider,
            "user=shop&password=a%2Bb%26c%40d%2F&sslmode=require"
        );
        assert_eq!(without_database_login("tcp://shop:secret@mq:61616"), None);
    }

    #[test]
    fn untrusted_url_is_reduced_to_an_openwire_address() {
        for (url, expected) in [
            (" nio://MQ1.:061616?jms.clientID=x", Some("tcp://mq1:61616")),
            ("auto+ssl://[0::1]:1/", Some("ssl://[::1]:1")),
            ("vm://local:1", None),
            ("rabbitmq://h:1", None),
            ("tcp://user@h:1", None),
            ("tcp://h\n:1", None),
            ("tcp://h:0", None),
        ] {
            assert_eq!(openwire_url(url).as_deref(), expected, "{url}");
        }
    }
}

//! Translates the connectors of an `activemq.xml` into Corriere's configuration.
//!
//! - A *transport connector* is an address on which ActiveMQ accepts clients. It becomes a URL in
//!   `broker.listen`.
//! - A *network connector* forwards messages to other brokers, its *peers*. It becomes one
//!   `[broker.bridges.NAME]` table for each peer.
//!
//! Differences from ActiveMQ go into the migration report. `Translator::change` reports a
//! difference on which the user must decide, and `Translator::note` reports a harmless difference.

use std::net::IpAddr;
use std::path::Path;

use corriere_core::DestinationPattern;

use super::output::{array, check, quote};
use super::translator::{Access, Translator, encode, everything, split_list};
use super::xml::Element;

/// The URL options that only tune the Java implementation, and are therefore dropped without a
/// report. The names are listed without their `transport.` or `wireFormat.` prefix.
const TUNING_OPTIONS: &str = "backlog cacheEnabled cacheSize closeAsync connectionTimeout daemon ioBufferSize keepAlive \
    initialReconnectDelay maxReconnectAttempts maxReconnectDelay useExponentialBackOff backOffMultiplier randomize \
    reuseAddress socketBufferSize soLinger soTimeout soWriteTimeout tcpNoDelay threadName tightEncodingEnabled trace \
    useKeepAlive useQueueForAccept";

impl Translator {
    pub(super) fn transport_connectors(&mut self, broker: &Element) {
        let mut connectors = Vec::new();
        for connector in broker.all("transportConnectors/transportConnector") {
            match self.text(connector, "uri") {
                Some(uri) => connectors.push((connector, uri)),
                None => self.change(connector, "", "is left out; expected a `uri`"),
            }
        }
        let verifies_clients = connectors
            .iter()
            .any(|(_, uri)| needs_client_certificate(uri));
        let tls = if connectors.iter().any(|(_, uri)| is_tls(uri)) {
            self.tls(broker, verifies_clients)
        } else {
            String::new()
        };
        // Corriere's own validation decides which URLs and options are supported.
        let accepts =
            |url: &str| check(&format!("[broker]\nlisten = [{}]\n{tls}", quote(url))).is_ok();

        let mut openwire_connectors = Vec::new();
        for (connector, uri) in &connectors {
            let Some(url) = self.listen_url(connector, uri, verifies_clients, &accepts) else {
                continue;
            };
            self.append(connector, "listen", quote(&url));
            if ["tcp:", "ssl:", "nio", "auto"]
                .iter()
                .any(|scheme| url.starts_with(scheme))
            {
                openwire_connectors.push(*connector);
            }
        }
        // Corriere announces only its first OpenWire address, so only that connector's discovery
        // settings are translated. The same attributes on other connectors stay unread, and are
        // therefore reported as not translated.
        let Some(first) = openwire_connectors.first() else {
            return;
        };
        if let Some(uri) = self.text(first, "discoveryUri")
            && let Some(agent) = self.multicast_url(first, "discoveryUri", &uri)
        {
            self.set(first, "broker", format!("discovery = {}", quote(&agent)));
        }
        if self.is_set(first, "updateClusterClients") {
            self.set(first, "broker", "update_cluster_clients = true");
        }
    }

    /// Adds the `[broker.tls]` table to the output, and returns the table's text.
    ///
    /// The table names PEM files. If a file is missing, the report tells the user how to export it
    /// from the Java key store or trust store. Until the files exist, validation rejects the table
    /// and every TLS address.
    fn tls(&mut self, broker: &Element, verifies_clients: bool) -> String {
        let source = broker.first("sslContext/sslContext").unwrap_or(broker);
        let (certificate, ca) = (
            self.directory.join("broker.pem"),
            self.directory.join("client-ca.pem"),
        );
        let mut lines = format!("certificate = {}", quote(&certificate.to_string_lossy()));
        if !certificate.exists() {
            // `keytool` reads both JKS and PKCS#12, including the old ciphers that OpenSSL 3
            // refuses.
            let (store, pem) = (
                self.store_path(source, "keyStore"),
                shell_word(&certificate),
            );
            let command = format!(
                "keytool -importkeystore -srckeystore {store} -destkeystore {pem}.p12 -deststoretype PKCS12 && \
                 openssl pkcs12 -nodes -in {pem}.p12 -out {pem}.new && mv {pem}.new {pem} && rm {pem}.p12"
            );
            self.ask_for_export(source, "keyStore", &command);
        }

        if verifies_clients {
            lines = format!("{lines}\nclient_ca = {}", quote(&ca.to_string_lossy()));
            if !ca.exists() {
                let (store, pem) = (self.store_path(source, "trustStore"), shell_word(&ca));
                let command = format!(
                    "keytool -list -rfc -keystore {store} > {pem}.new && mv {pem}.new {pem}"
                );
                self.ask_for_export(source, "trustStore", &command);
            }
        }
        let table = format!("[broker.tls]\n{lines}");
        self.set(source, "broker.tls", lines);
        table
    }

    /// Returns the path of a key store or trust store, quoted for a shell. Returns a placeholder if
    /// the path cannot be determined from `activemq.xml`.
    fn store_path(&self, context: &Element, attribute: &str) -> String {
        match context
            .peek(attribute)
            .map(|location| self.locate(location))
        {
            Some(Ok(path)) => shell_word(&path),
            Some(Err(_)) | None => attribute.to_uppercase(),
        }
    }

    fn ask_for_export(&mut self, context: &Element, attribute: &str, command: &str) {
        let directory = shell_word(&self.directory);
        let advice = format!(
            "export it with `(umask 077 && mkdir -p {directory} && {command})`, and migrate again"
        );
        self.change(context, attribute, advice);
    }

    /// Translates a transport connector's `uri` into a URL for `broker.listen`. Returns `None` if
    /// the connector is left out.
    ///
    /// `verifies_clients` is whether any connector requires client certificates. `accepts` returns
    /// whether a URL passes Corriere's validation.
    fn listen_url(
        &mut self,
        connector: &Element,
        uri: &str,
        verifies_clients: bool,
        accepts: &dyn Fn(&str) -> bool,
    ) -> Option<String> {
        let Some((scheme, host, port)) = split_address(uri) else {
            self.change(
                connector,
                "uri",
                "is left out; expected `SCHEME://HOST:PORT`",
            );
            return None;
        };
        if scheme.starts_with("http") {
            self.change(
                connector,
                "uri",
                "JMS over HTTP is not available; move its clients to `tcp://` or `ssl://`",
            );
            return None;
        }
        if scheme.starts_with("ws") {
            self.note(
                connector,
                "uri",
                "browsers are refused until you add `allowedOrigins=ORIGIN` to the URL",
            );
        }
        let url = |host: &str, options: &[String]| {
            let separator = if options.is_empty() { "" } else { "?" };
            format!("{scheme}://{host}:{port}{separator}{}", options.join("&"))
        };
        let mut options = Vec::new();
        if verifies_clients && is_tls(uri) {
            options.push(format!("needClientAuth={}", needs_client_certificate(uri)));
        }
        // If validation rejects the URL even without the connector's options, for example because
        // the TLS files are missing, then it cannot tell which options are supported.
        let can_check = accepts(&url("127.0.0.1", &options));
        let is_valid = |option: &str| accepts(&url("127.0.0.1", &[option.to_owned()]));
        // An `auto` URL always gets an explicit list of protocols, because Corriere's default would
        // also accept HTTP and WebSocket.
        let mut protocols = "openwire,stomp,amqp,mqtt".to_owned();
        for (name, value) in split_query(uri).1 {
            let plain = name.trim_start_matches("transport.");
            let spellings = [format!("{name}={value}"), format!("{plain}={value}")];
            if plain == "needClientAuth" || is_tuning(name) {
                continue;
            }
            if plain == "auto.protocols" {
                protocols = value.replace("default", "openwire");
            } else if let Some(option) = spellings.into_iter().find(|it| is_valid(it)) {
                options.push(option);
            } else {
                let reason = if can_check {
                    "has no equivalent"
                } else {
                    "cannot be checked yet"
                };
                self.change(
                    connector,
                    "uri",
                    format!("the option `{name}` {reason} and is left out"),
                );
            }
        }
        if scheme.starts_with("auto") {
            let (served, missing): (Vec<_>, Vec<_>) = split_list(&protocols)
                .partition(|it| !can_check || is_valid(&format!("auto.protocols={it}")));
            for protocol in missing {
                self.change(
                    connector,
                    "uri",
                    format!("does not detect `{protocol}`; give it an address of its own"),
                );
            }
            options.push(format!("auto.protocols={}", served.join(",")));
        }

        Some(url(self.listen_host(connector, host), &options))
    }

    /// Returns the host to listen on. A `host` that other machines can reach is replaced with a
    /// loopback address, unless it is clear who may use the broker and the user has not chosen
    /// `--access loopback`.
    fn listen_host<'a>(&mut self, connector: &Element, host: &'a str) -> &'a str {
        let address = host.trim_matches(['[', ']']).parse::<IpAddr>();
        if host == "localhost" || address.is_ok_and(|it| it.is_loopback()) {
            return host;
        }
        let reason = match self.access {
            Some(Access::Loopback) => return "127.0.0.1",
            _ if self.has_unknown_plugin => {
                "a plugin that is not translated may restrict access; replace its rules, remove it from the file, and \
                 run this command again"
            }
            Some(Access::Users | Access::Anonymous) => return host,
            None => {
                "the broker has no users; choose `--access users`, `--access loopback` or `--access anonymous`"
            }
        };
        self.change(
            connector,
            "uri",
            format!("listens on 127.0.0.1 instead of {host}, because {reason}"),
        );
        "127.0.0.1"
    }

    /// Translates a `multicast://` discovery URI, and keeps only the options that Corriere
    /// supports. Reports any other kind of URI, and returns `None` for it.
    fn multicast_url(&mut self, element: &Element, attribute: &str, uri: &str) -> Option<String> {
        let (address, options) = split_query(uri);
        if !address.starts_with("multicast://") || address.contains('@') {
            self.change(
                element,
                attribute,
                "is left out; use multicast discovery, or list the brokers' addresses",
            );
            return None;
        }

        let mut url = address.to_owned();
        for (name, value) in options {
            if ["group", "interface", "timeToLive"].contains(&name) {
                url = format!(
                    "{url}{}{name}={value}",
                    if url.contains('?') { '&' } else { '?' }
                );
            } else if !is_tuning(name) {
                self.change(
                    element,
                    attribute,
                    format!("the option `{name}` has no equivalent and is left out"),
                );
            }
        }
        Some(url)
    }

    pub(super) fn network_connectors(&mut self, broker: &Element) {
        let mut bridges: Vec<Bridge<'_>> = Vec::new();
        for connector in broker.all("networkConnectors/networkConnector") {
            let uri = self.text(connector, "uri").unwrap_or_default();
            let peers = self.peers(connector, &uri);
            if peers.is_empty() {
                self.change(
                    connector,
                    "",
                    "is left out; write `[broker.bridges.NAME]` by hand",
                );
                connector.skip();
                continue;
            }
            let mut credentials = String::new();
            if let Some(user) = self.text(connector, "userName") {
                credentials = format!("?jms.userName={}", encode(&user));
                if let Some(password) = self.password_placeholder(connector, "bridge") {
                    credentials = format!("{credentials}&jms.password={password}");
                }
            }
            let (keys, is_list) = (self.bridge_keys(connector), peers.len() > 1);
            for (name, url) in peers {
                // A list of peers can include this broker. ActiveMQ ignores its own address, so
                // that all brokers can share one list.
                if self.is_own_address(broker, &url) {
                    self.note(
                        connector,
                        "uri",
                        format!("{url} is left out, because it is this broker"),
                    );
                    continue;
                }
                if is_list {
                    let advice = "if one of these addresses is this broker's, delete its bridge, which would repeat messages";
                    self.change(connector, "uri", advice);
                }
                // Connectors to the same peer share one bridge. With one bridge for the topics and
                // another for the queues, a virtual topic's message would be delivered twice.
                if let Some(earlier) = bridges.iter_mut().find(|it| it.url == url) {
                    if !earlier.keys.merge(&keys) {
                        let advice = format!(
                            "shares one bridge with the connector on line {}, whose settings differ; check that bridge",
                            earlier.connector.line
                        );
                        self.change(connector, "", advice);
                    }
                    continue;
                }
                bridges.push(Bridge {
                    connector,
                    name,
                    url,
                    credentials: credentials.clone(),
                    keys: keys.clone(),
                });
            }
            let advice = "ActiveMQ cannot open a bridge to Corriere; replace the network connectors that point to this \
                          broker with `direction = \"both\"` here";
            self.change(connector, "", advice);
        }

        for Bridge {
            connector,
            name,
            url,
            credentials,
            keys,
        } in bridges
        {
            let table = self.new_table("bridges", &name);
            // A bridge is named after its peer so that messages and demand (the news that a
            // consumer exists) do not travel back to a broker that they have passed. With a single
            // hop they cannot travel back, so the name does not matter.
            if keys.max_hops > 1 && !url.starts_with("discovery:") {
                let advice = format!(
                    "if {url} has bridges of its own, rename `[{table}]` to its `brokerName`"
                );
                self.change(connector, "uri", advice);
            }
            // The URL and the other keys form one setting, so that they are kept or commented out
            // together. A bridge without its destination filters would forward too much.
            self.set(
                connector,
                &table,
                format!(
                    "url = {}\n{}",
                    quote(&format!("{url}{credentials}")),
                    keys.render()
                ),
            );
        }
    }

    /// Returns whether `url` matches one of the transport connectors of `broker`. An address under
    /// another host name is not recognized.
    fn is_own_address(&mut self, broker: &Element, url: &str) -> bool {
        let Some((_, host, port)) = split_address(url) else {
            return false;
        };
        for connector in broker.all("transportConnectors/transportConnector") {
            let uri = self.text(connector, "uri").unwrap_or_default();
            let Some((_, own_host, own_port)) = split_address(&uri) else {
                continue;
            };
            let is_local = |host: &str| ["localhost", "127.0.0.1", "0.0.0.0"].contains(&host);
            if port == own_port && (host == own_host || (is_local(host) && is_local(own_host))) {
                return true;
            }
        }
        false
    }

    /// Returns a bridge name and a URL for each peer in a network connector's `uri`. The list is
    /// empty if `uri` cannot be translated.
    fn peers(&mut self, connector: &Element, uri: &str) -> Vec<(String, String)> {
        let Some((scheme @ ("static" | "masterslave"), rest)) = uri.split_once(':') else {
            let agent = self.multicast_url(connector, "uri", uri);
            return agent.map_or_default(|agent| {
                vec![("discovered".to_owned(), format!("discovery:({agent})"))]
            });
        };

        let (members, options) = split_composite(rest);
        self.report_options(connector, options);
        // Each group becomes one bridge, which fails over between the group's addresses. All
        // members of `masterslave:` form one group. Each member of `static:` is a group of its own.
        let groups = if scheme == "masterslave" {
            vec![members]
        } else {
            let mut groups = Vec::new();
            for member in members {
                let (alternatives, options) =
                    split_composite(member.trim_start_matches("failover:"));
                self.report_options(connector, options);
                groups.push(alternatives);
            }
            groups
        };
        let mut peers = Vec::new();
        for group in groups {
            let (mut hosts, mut urls) = (Vec::new(), Vec::new());
            for member in group {
                self.report_options(connector, member);
                let Some((scheme, host, port)) = split_address(member) else {
                    return Vec::new();
                };
                if is_tls(member) {
                    self.change(
                        connector,
                        "uri",
                        "add `tls.ca` to the URL, unless the system trusts the other broker",
                    );
                }
                hosts.push(format!("{host}-{port}"));
                urls.push(format!("{scheme}://{host}:{port}"));
            }
            match urls.as_slice() {
                [] => {}
                [url] => peers.push((hosts.remove(0), url.clone())),
                _ => peers.push((hosts.remove(0), format!("failover:({})", urls.join(",")))),
            }
        }
        peers
    }

    /// Reports that the options of `uri` are left out of the bridge's URL. Tuning options are not
    /// reported.
    fn report_options(&mut self, connector: &Element, uri: &str) {
        for (name, _) in split_query(uri).1 {
            if !is_tuning(name) {
                self.change(
                    connector,
                    "uri",
                    format!("the option `{name}` is left out of the bridge's URL"),
                );
            }
        }
    }

    fn bridge_keys(&mut self, connector: &Element) -> BridgeKeys {
        let mut dynamic = self.destinations(connector, "dynamicallyIncludedDestinations");
        if connector
            .first("dynamicallyIncludedDestinations")
            .is_none_or(|it| it.children.is_empty())
        {
            dynamic = everything();
        }

        if self.is_set(connector, "staticBridge") {
            dynamic.clear();
        }
        let mut excluded = self.destinations(connector, "excludedDestinations");
        // Drop the included patterns that are excluded entirely, and then the exclusions that no
        // longer affect anything. This lets a connector for queues be merged with a connector for
        // topics.
        dynamic.retain(|it| {
            !excluded
                .iter()
                .any(|other| other.matches(it.as_destination()))
        });
        excluded.retain(|it| overlaps_any(&dynamic, it));

        // ActiveMQ has one hop limit for messages and another for the demand of consumers. A
        // message travels only where demand has come from, so the lower limit applies. Both limits
        // default to `networkTTL`, and -1 means no limit.
        let network_ttl = self.number(connector, "networkTTL").unwrap_or(1);
        let [message_ttl, consumer_ttl] = ["messageTTL", "consumerTTL"]
            .map(|name| self.number(connector, name).unwrap_or(network_ttl));
        let hops = [message_ttl, consumer_ttl]
            .into_iter()
            .filter(|it| *it >= 0)
            .min()
            .unwrap_or(i64::MAX);
        if !(1..=16).contains(&hops) {
            self.change(
                connector,
                "networkTTL",
                "`max_hops` is limited to the range from 1 to 16",
            );
        }

        if !self.is_set(connector, "decreaseNetworkConsumerPriority") {
            let advice = "local consumers always come first, and the bridge takes what exceeds their prefetch";
            self.change(connector, "decreaseNetworkConsumerPriority", advice);
        }
        BridgeKeys {
            is_duplex: self.is_set(connector, "duplex"),
            dynamic,
            excluded,
            always: self.destinations(connector, "staticallyIncludedDestinations"),
            max_hops: hops.clamp(1, 16),
            prefetch: self
                .positive(connector, "prefetchSize")
                .unwrap_or(1000)
                .min(10_000),
        }
    }
}

struct Bridge<'a> {
    connector: &'a Element,
    name: String,
    url: String,
    /// The user name and password as a URL query, including the `?`. Empty if the connector has no
    /// user.
    credentials: String,
    keys: BridgeKeys,
}

/// The keys of a `[broker.bridges.NAME]` table, other than `url`.
#[derive(Clone)]
struct BridgeKeys {
    is_duplex: bool,
    /// The destinations that are forwarded while the peer has a consumer for them.
    dynamic: Vec<DestinationPattern>,
    excluded: Vec<DestinationPattern>,
    /// The destinations that are forwarded even if the peer has no consumer for them.
    always: Vec<DestinationPattern>,
    max_hops: i64,
    prefetch: u64,
}

impl BridgeKeys {
    /// Merges in the keys of another connector that leads to the same peer. Returns whether the
    /// merged bridge forwards exactly what the two connectors did.
    fn merge(&mut self, other: &Self) -> bool {
        // Whether an exclusion of `a` would block a destination that `b` forwards.
        let restricts = |a: &Self, b: &Self| {
            a.excluded
                .iter()
                .any(|it| !b.excluded.contains(it) && overlaps_any(&b.dynamic, it))
        };
        let is_exact = (self.is_duplex, self.max_hops) == (other.is_duplex, other.max_hops)
            && !restricts(self, other)
            && !restricts(other, self);
        self.is_duplex |= other.is_duplex;
        self.max_hops = self.max_hops.max(other.max_hops);
        for (own, added) in [
            (&mut self.dynamic, &other.dynamic),
            (&mut self.excluded, &other.excluded),
            (&mut self.always, &other.always),
        ] {
            for pattern in added {
                if !own.contains(pattern) {
                    own.push(pattern.clone());
                }
            }
        }
        is_exact
    }

    fn render(&self) -> String {
        let names =
            |patterns: &[DestinationPattern]| array(patterns.iter().map(ToString::to_string));
        let mut lines = vec![format!(
            "direction = \"{}\"",
            if self.is_duplex { "both" } else { "outbound" }
        )];
        if !everything().iter().all(|it| self.dynamic.contains(it)) {
            lines.push(format!("destinations = {}", names(&self.dynamic)));
        }

        for (key, patterns) in [
            ("excluded_destinations", &self.excluded),
            ("static_destinations", &self.always),
        ] {
            if !patterns.is_empty() {
                lines.push(format!("{key} = {}", names(patterns)));
            }
        }

        lines.push(format!(
            "max_hops = {}\nprefetch = {}",
            self.max_hops, self.prefetch
        ));
        lines.join("\n")
    }
}

fn shell_word(path: &Path) -> String {
    format!("'{}'", path.to_string_lossy().replace('\'', r"'\''"))
}

fn overlaps_any(patterns: &[DestinationPattern], other: &DestinationPattern) -> bool {
    patterns
        .iter()
        .any(|it| it.overlaps(other.as_destination()))
}

/// Splits a URL into its address and its options.
pub(super) fn split_query(uri: &str) -> (&str, Vec<(&str, &str)>) {
    let (address, query) = uri.split_once('?').unwrap_or((uri, ""));
    (
        address.trim(),
        query
            .split('&')
            .filter_map(|option| option.trim().split_once('='))
            .collect(),
    )
}

/// Returns the scheme, the host and the port.
fn split_address(uri: &str) -> Option<(&str, &str, u16)> {
    let (scheme, rest) = split_query(uri).0.split_once("://")?;
    let (host, port) = rest.trim_end_matches('/').rsplit_once(':')?;
    if host.contains(['@', '/']) {
        return None;
    }
    Some((scheme, host, port.parse().ok()?))
}

/// Splits `(A,B)?OPTIONS` into its members and the rest. The parentheses are optional.
fn split_composite(text: &str) -> (Vec<&str>, &str) {
    let text = text.trim().trim_start_matches("//");
    let (list, rest) = text
        .strip_prefix('(')
        .and_then(|it| it.rsplit_once(')'))
        .unwrap_or((text, ""));
    let mut depth = 0;
    let members = list.split(|character: char| {
        match character {
            '(' => depth += 1,
            ')' => depth -= 1,
            _ => {}
        }
        character == ',' && depth == 0
    });
    (members.map(str::trim).collect(), rest)
}

fn is_tls(uri: &str) -> bool {
    let scheme = uri.split(':').next().unwrap_or_default();
    scheme.contains("ssl") || scheme == "wss" || scheme == "amqps"
}

fn needs_client_certificate(uri: &str) -> bool {
    let options = split_query(uri).1;
    options.iter().any(|(name, value)| {
        name.ends_with("needClientAuth") && !value.eq_ignore_ascii_case("false")
    })
}

fn is_tuning(option: &str) -> bool {
    let name = option
        .trim_start_matches("transport.")
        .trim_start_matches("wireFormat.");
    TUNING_OPTIONS.split_whitespace().any(|it| it == name)
}

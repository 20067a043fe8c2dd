//! XMPP addresses (JIDs), and the topics that they name.

use corriere_broker_net::mapping::excerpt;
use corriere_core::Destination;

use crate::error::Rejection;

/// The maximum size of each part of an address, from RFC 7622.
const MAX_NAME_BYTES: usize = 1023;

/// The characters that a local part cannot contain, and their escapes in XEP-0106.
const ESCAPES: [(char, &str); 10] = [
    ('\\', "\\5c"),
    (' ', "\\20"),
    ('"', "\\22"),
    ('&', "\\26"),
    ('\'', "\\27"),
    ('/', "\\2f"),
    (':', "\\3a"),
    ('<', "\\3c"),
    ('>', "\\3e"),
    ('@', "\\40"),
];

/// An address of the form `local@domain/resource`. Missing parts are empty.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Address<'a> {
    /// The address without the resource.
    pub(crate) bare: &'a str,
    pub(crate) local: &'a str,
    domain: &'a str,
    pub(crate) resource: &'a str,
}

impl<'a> Address<'a> {
    pub(crate) fn parse(text: &'a str) -> Self {
        let (bare, resource) = text.split_once('/').unwrap_or((text, ""));
        let (local, domain) = bare.split_once('@').unwrap_or(("", bare));
        Self {
            bare,
            local,
            domain,
            resource,
        }
    }

    /// Returns the name of the user or topic.
    pub(crate) fn name(&self) -> String {
        let mut name = self.local.to_owned();
        for (character, escape) in ESCAPES.into_iter().rev() {
            name = name.replace(escape, character.encode_utf8(&mut [0; 4]));
        }
        name
    }

    /// Returns the topic that the address names on the server `domain`. Clients expect rooms in a
    /// subdomain, such as `conference`, so any subdomain is an alias.
    pub(crate) fn topic(&self, domain: &str) -> Result<Destination, Rejection> {
        let (name, host) = (self.name(), self.domain.to_ascii_lowercase());
        if !host
            .strip_suffix(domain)
            .is_some_and(|prefix| prefix.is_empty() || prefix.ends_with('.'))
        {
            let text = format!(
                "cannot reach `{}`; expected an address such as `TOPIC@{domain}`",
                excerpt(self.bare)
            );
            return Err(Rejection::new("remote-server-not-found", text));
        }
        if name.contains([',', '?', '*', '>']) {
            return Err(Rejection::new(
                "jid-malformed",
                format!("`{}` is not a single topic", excerpt(&name)),
            ));
        }
        Destination::topic(&name)
            .map_err(|error| Rejection::new("jid-malformed", error.to_string()))
    }
}

/// Returns the address of the user `name`.
pub(crate) fn bare_address(name: &str, domain: &str) -> String {
    let mut local = name.to_owned();
    for (character, escape) in ESCAPES {
        local = local.replace(character, escape);
    }
    format!("{local}@{domain}")
}

/// Returns whether `text` may be a user name, a domain or a resource.
pub(crate) fn is_valid_name(text: &str) -> bool {
    (1..=MAX_NAME_BYTES).contains(&text.len()) && !text.contains(char::is_control)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_names_one_topic_of_this_server() {
        let topic = |text: &str| {
            Address::parse(text)
                .topic("shop")
                .map_err(|error| error.condition)
        };
        assert_eq!(
            topic("a.b@conference.Shop/c@d"),
            Ok(Destination::topic("a.b").unwrap())
        );
        assert_eq!(
            topic(&bare_address("ldap:a\\20@b", "shop")).unwrap().name(),
            "ldap:a\\20@b"
        );
        assert_eq!(topic("a@workshop"), Err("remote-server-not-found"));

        for text in [
            "shop",
            "a,b@shop",
            "a.*@shop",
            "\\3e@shop",
            "a?consumer.retroactive=true@shop",
        ] {
            assert_eq!(topic(text), Err("jid-malformed"), "{text}");
        }
    }
}

//! Parses listen URLs: `SCHEME://HOST:PORT` with ActiveMQ transport options.

use std::net::SocketAddr;

use corriere_core::nearest::nearest;
use corriere_core::url_option::{UrlOption, flag, read_options};
use corriere_core::user_info::redact_user_info;

use crate::bind_error::BindError;
use crate::network::Network;
use crate::protocol::{ListenOptions, Protocol};
use crate::proxy::Proxies;

/// A parsed listen URL of protocol `P`.
#[derive(Debug)]
pub struct ListenUrl<P: Protocol> {
    /// The URL, without options.
    pub url: String,
    /// The URL scheme.
    pub scheme: &'static str,
    /// The address to bind, as `host:port`.
    pub target: String,
    /// The options in the query string.
    pub options: ListenOptions<P::Options>,
}

impl<P: Protocol> ListenUrl<P> {
    /// Parses a listen URL.
    ///
    /// # Errors
    /// Fails if the URL is malformed, contains credentials, or has an unknown scheme or an invalid
    /// option.
    pub fn parse(url: &str) -> Result<Self, BindError> {
        if let Some(url) = redact_user_info(url) {
            return Err(BindError::UserInfo { url });
        }
        let (address, query) = url.split_once('?').unwrap_or((url, ""));
        let invalid_url = || BindError::Address {
            url: address.to_owned(),
        };
        let (scheme, target) = address.split_once("://").ok_or_else(invalid_url)?;
        let schemes = || P::SCHEMES.iter().chain(P::TLS_SCHEMES).copied();
        let scheme = schemes()
            .find(|known| *known == scheme)
            .ok_or_else(|| BindError::Scheme {
                url: address.to_owned(),
                scheme: scheme.to_owned(),
                nearest: nearest(scheme, schemes()),
            })?;
        let target = target.trim_end_matches('/');
        let (host, port) = target.rsplit_once(':').ok_or_else(invalid_url)?;
        if host.is_empty() || port.parse::<u16>().is_err() {
            return Err(invalid_url());
        }

        let options = Self::parse_options(address, query)?;
        Ok(Self {
            url: address.to_owned(),
            scheme,
            target: target.to_owned(),
            options,
        })
    }

    /// Returns all errors in `url` that can be found without resolving the host or binding.
    #[must_use]
    pub fn validate(url: &str, network: &Network) -> Vec<BindError> {
        if let Some(url) = redact_user_info(url) {
            // Any further error would leak the credentials.
            return vec![BindError::UserInfo { url }];
        }
        let (address, query) = url.split_once('?').unwrap_or((url, ""));
        let mut errors = Vec::new();
        match Self::parse(url).or_else(|_| Self::parse(address)) {
            Ok(parsed) => {
                let literal = parsed.target.parse::<SocketAddr>().ok();
                errors.extend(network.check_exposure(address, literal.as_slice()).err());
                errors.extend(parsed.encryption(network).err());
                if let Some(address) = literal {
                    errors.extend(Self::check_starttls(&parsed.url, address, network).err());
                }
            }
            Err(error) => errors.push(error),
        }

        let error_in = |query| Self::parse_options(address, query).err();
        let option_errors: Vec<_> = query.split('&').filter_map(error_in).collect();
        if option_errors.is_empty() {
            // Duplicates only show up when the options are parsed together.
            errors.extend(error_in(query));
        }
        errors.extend(option_errors);
        errors
    }

    pub(crate) fn parse_options(
        address: &str,
        query: &str,
    ) -> Result<ListenOptions<P::Options>, BindError> {
        let mut known: Vec<UrlOption<ListenOptions<P::Options>>> = vec![
            UrlOption {
                name: "maximumConnections",
                set: |options, value| {
                    let maximum = value.parse().ok().filter(|maximum| *maximum > 0);
                    options.maximum_connections =
                        Some(maximum.ok_or("a positive number of connections")?);
                    Ok(())
                },
            },
            UrlOption {
                name: "needClientAuth",
                set: |options, value| flag(value).map(|flag| options.need_client_auth = Some(flag)),
            },
            UrlOption {
                name: "proxyProtocolFrom",
                set: |options, value| {
                    #[cfg(feature = "udp")]
                    if P::USES_DATAGRAMS {
                        return Err("absent, because the PROXY protocol requires TCP");
                    }
                    options.proxies = Proxies::parse(value)?;
                    Ok(())
                },
            },
        ];
        known.extend(P::URL_OPTIONS.iter().map(|option| UrlOption {
            name: option.name,
            set: option.set,
        }));
        let mut options = ListenOptions::default();
        read_options(address, query, &known, &[], &mut options)?;
        Ok(options)
    }

    /// Checks that a protocol with STARTTLS would not accept unencrypted passwords from other
    /// machines.
    pub(crate) fn check_starttls(
        url: &str,
        address: SocketAddr,
        network: &Network,
    ) -> Result<(), BindError> {
        if P::HAS_STARTTLS && !network.has_certificate() && !address.ip().is_loopback() {
            let reason = "clients on other machines must use STARTTLS, which requires a certificate in `[broker.tls]`";
            return Err(BindError::Tls {
                url: url.to_owned(),
                reason,
            });
        }
        Ok(())
    }

    /// Returns the encryption mode that the URL specifies. Fails if `network` lacks the TLS
    /// configuration for that mode.
    pub(crate) fn encryption(&self, network: &Network) -> Result<Encryption, BindError> {
        let error = |reason| BindError::Tls {
            url: self.url.clone(),
            reason,
        };
        let is_plain = P::SCHEMES.contains(&self.scheme);
        match self.options.need_client_auth {
            None if is_plain && !(P::HAS_STARTTLS && network.has_certificate()) => {
                Ok(Encryption::None)
            }
            _ if is_plain && !P::HAS_STARTTLS => {
                Err(error("`needClientAuth` requires a TLS scheme"))
            }
            #[cfg(not(feature = "tls"))]
            _ => Err(BindError::Feature {
                url: self.url.clone(),
                feature: "broker-tls",
            }),
            #[cfg(feature = "tls")]
            need_client_auth => {
                let tls = network
                    .tls()
                    .ok_or_else(|| error("TLS requires a certificate in `[broker.tls]`"))?;
                let is_mutual = need_client_auth.unwrap_or(tls.has_client_ca());
                if is_mutual && !tls.has_client_ca() {
                    return Err(error("`needClientAuth` requires `broker.tls.client_ca`"));
                }
                Ok(Encryption::Tls {
                    tls: tls.clone(),
                    is_mutual,
                    is_negotiated: is_plain,
                })
            }
        }
    }
}

/// The encryption that a listener applies to its connections.
#[derive(Debug)]
pub(crate) enum Encryption {
    None,
    #[cfg(feature = "tls")]
    Tls {
        tls: crate::tls::ServerTls,
        is_mutual: bool,
        /// Whether [`Protocol::negotiate_tls`] precedes the handshake.
        is_negotiated: bool,
    },
}

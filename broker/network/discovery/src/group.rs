//! Parses `multicast://` URLs, and opens their sockets.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4, UdpSocket};

use corriere_core::url_option::{UrlOption, read_options};
use socket2::{Domain, Protocol, Socket, Type};

use crate::announcement::is_valid_name;

/// The address of `multicast://default`.
const DEFAULT_ADDRESS: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(239, 255, 2, 3), 6155);

/// The brokers and clients that use the same multicast address and group name.
#[derive(Clone, Debug)]
pub struct Group {
    pub(crate) name: String,
    pub(crate) address: SocketAddrV4,
    /// The address of the local interface. If it is unspecified, the routing table chooses.
    interface: Ipv4Addr,
    time_to_live: u8,
}

const OPTIONS: &[UrlOption<Group>] = &[
    UrlOption {
        name: "group",
        set: |group, value| {
            if !is_valid_name(value) {
                return Err("a name of letters, digits, `.`, `_` and `-`");
            }
            group.name = value.to_owned();
            Ok(())
        },
    },
    UrlOption {
        name: "interface",
        set: |group, value| {
            group.interface = value
                .parse()
                .map_err(|_| "the IPv4 address of a local interface")?;
            Ok(())
        },
    },
    UrlOption {
        name: "timeToLive",
        set: |group, value| {
            group.time_to_live = value.parse().map_err(|_| "a number from 0 to 255")?;
            Ok(())
        },
    },
];

impl Default for Group {
    fn default() -> Self {
        let name = "default".to_owned();
        Self {
            name,
            address: DEFAULT_ADDRESS,
            interface: Ipv4Addr::UNSPECIFIED,
            time_to_live: 1,
        }
    }
}

impl Group {
    /// Parses `multicast://default` or `multicast://ADDRESS:PORT`, with the options `group`,
    /// `interface` and `timeToLive`.
    ///
    /// # Errors
    /// Returns a description of what is wrong with the URL.
    pub fn parse(url: &str) -> Result<Self, String> {
        let (address, query) = url.split_once('?').unwrap_or((url, ""));
        let invalid = || {
            format!(
                "invalid discovery agent `{address}`: expected `multicast://default`, or an IPv4 multicast \
                 address such as `multicast://239.255.2.3:6155`"
            )
        };
        let mut group = Self::default();
        let target = address.strip_prefix("multicast://").ok_or_else(invalid)?;
        let (host, port) = match target.split_once(':') {
            Some((host, port)) => (host, port.parse().map_err(|_| invalid())?),
            None => (target, DEFAULT_ADDRESS.port()),
        };
        group.address.set_port(port);
        if host != "default" {
            group.address.set_ip(host.parse().map_err(|_| invalid())?);
        }
        if port == 0 || !group.address.ip().is_multicast() {
            return Err(invalid());
        }
        read_options(address, query, OPTIONS, &[], &mut group)
            .map_err(|error| error.to_string())?;
        Ok(group)
    }

    /// Parses the agent in `discovery:(AGENT)`. The scheme is optional.
    ///
    /// # Errors
    /// See [`Group::parse`].
    pub fn of_discovery_url(address: &str) -> Result<Self, String> {
        let agent = address
            .split_once('(')
            .and_then(|(_, rest)| rest.strip_suffix(')'));
        Self::parse(agent.ok_or("expected `discovery:(multicast://default)`")?)
    }

    /// Returns the address of this machine on the group's network. This sends nothing.
    ///
    /// # Errors
    /// Fails if no interface leads to the multicast address.
    pub fn local_ip(&self) -> io::Result<IpAddr> {
        let socket = self.sender()?;
        socket.connect(self.address)?;
        Ok(socket.local_addr()?.ip())
    }

    pub(crate) fn sender(&self) -> io::Result<UdpSocket> {
        let socket = Socket::new(Domain::IPV4, Type::DGRAM, Some(Protocol::UDP))?;
        socket.set_multicast_if_v4(&self.interface)?;
        socket.set_multicast_ttl_v4(self.time_to_live.into())?;
        socket.set_nonblocking(true)?;
        socket.bind(&SocketAddrV4::new(self.interface, 0).into())?;
        Ok(socket.into())
    }

    pub(crate) fn receiver(&self) -> io::Result<UdpSocket> {
        let socket = Socket::new(Domain::IPV4, Type::DGRAM, Some(Protocol::UDP))?;
        socket.set_reuse_address(true)?;
        socket.set_nonblocking(true)?;
        // Binding the multicast address excludes unicast datagrams, which can come from any
        // network. Windows does not allow it.
        let ip = if cfg!(windows) {
            Ipv4Addr::UNSPECIFIED
        } else {
            *self.address.ip()
        };
        socket.bind(&SocketAddrV4::new(ip, self.address.port()).into())?;
        socket.join_multicast_v4(self.address.ip(), &self.interface)?;
        Ok(socket.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn url_selects_the_address_and_the_group() {
        let group =
            Group::of_discovery_url("discovery:(multicast://239.1.2.3:7?group=shop)").unwrap();
        assert_eq!(
            (group.address.to_string().as_str(), group.name.as_str()),
            ("239.1.2.3:7", "shop")
        );
        for (url, reason) in [
            ("multicast://10.0.0.1", "expected `multicast://default`"),
            ("multicast://default:0", "expected `multicast://default`"),
            ("static://tcp://h:1", "expected `multicast://default`"),
            ("multicast://default?gruop=a", "did you mean `group`?"),
        ] {
            let error = Group::parse(url).unwrap_err();
            assert!(error.contains(reason), "{error}");
        }
    }
}

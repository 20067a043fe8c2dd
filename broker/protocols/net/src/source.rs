//! Groups the addresses that one host can use.

use std::net::{IpAddr, Ipv6Addr};

/// Returns the key under which limits count a peer at `address`. An IPv6 address is truncated to
/// its /64 prefix, because a single host usually controls the whole prefix.
#[must_use]
pub fn source(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() & (u128::MAX << 64)).into(),
        address @ IpAddr::V4(_) => address,
    }
}

//! User-facing descriptions of socket bind errors.

use std::io;

/// Describes a bind error and suggests a fix where possible. The text does not include the address.
#[must_use]
pub fn describe_bind_error(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::AddrInUse => {
            "port is already in use; choose another port, or 0 for any free port".to_owned()
        }
        io::ErrorKind::PermissionDenied => {
            "permission denied: ports below 1024 need root or CAP_NET_BIND_SERVICE; use port 1024 or \
             higher"
                .to_owned()
        }
        io::ErrorKind::AddrNotAvailable => format!("address is not assigned to this machine: {error}"),
        _ => error.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn troubleshooting_hint_is_added_only_to_recognized_bind_errors() {
        let describe = |kind: io::ErrorKind| describe_bind_error(&io::Error::from(kind));
        assert_eq!(
            describe(io::ErrorKind::AddrInUse),
            "port is already in use; choose another port, or 0 for any free port"
        );
        let denied = describe(io::ErrorKind::PermissionDenied);
        assert!(
            denied.contains("below 1024 need root") && denied.ends_with("port 1024 or higher"),
            "{denied}"
        );
        let other = io::Error::other("network is down");
        assert_eq!(describe_bind_error(&other), "network is down");
    }
}

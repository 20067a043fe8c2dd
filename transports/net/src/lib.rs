//! Accept loop, TLS, connection limits and access control for network protocols.

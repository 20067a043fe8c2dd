//! Derives the connection limit from the process's file descriptor limit.

/// Raises the process's soft limit on open files to its hard limit, as the JVM does. The connection
/// limit is derived from the soft limit, and the usual value of 1,024 allows only 768 connections.
/// Call this function before creating a [`Network`](crate::Network).
pub fn raise_descriptor_limit() {
    if let Err(error) = rlimit::increase_nofile_limit(1 << 20) {
        tracing::warn!(%error, "cannot raise the limit on open files");
    }
}

/// Returns the number of file descriptors that client connections may use. The remaining
/// descriptors are reserved for the message store, the admin API and the application.
pub(crate) fn available_for_connections() -> usize {
    #[cfg(unix)]
    let limit = rlimit::Resource::NOFILE
        .get()
        .map_or(u64::MAX, |(soft, _)| soft);
    #[cfg(not(unix))]
    let limit = u64::MAX;
    let reserve = (limit / 4).clamp(160, 1_024);
    usize::try_from(limit.saturating_sub(reserve).max(limit / 4)).unwrap_or(usize::MAX)
}

//! The server's memory allocator.

use std::time::Duration;

/// The broker allocates messages on one thread and frees them on another. mimalloc is faster than glibc's
/// allocator for this pattern.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Periodically makes the allocator return unused memory to the operating system.
///
/// mimalloc has no background thread. It releases unused memory only when the program frees a large block or a
/// thread exits, so a broker that becomes idle after a burst would otherwise keep its peak size.
pub(crate) async fn release_periodically() {
    loop {
        tokio::time::sleep(Duration::from_secs(2)).await;
        _ = std::thread::Builder::new()
            .spawn(|| drop(std::hint::black_box(Vec::<u8>::with_capacity(1 << 20))));
    }
}

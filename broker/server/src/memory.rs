//! The server's memory allocator.

use std::time::Duration;

/// The global allocator. mimalloc is faster than glibc's allocator for the broker, because messages
/// are allocated on one thread and freed on another.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Periodically makes the allocator return unused memory to the operating system.
///
/// mimalloc has no background thread, so it releases memory only when a large block is freed or a
/// thread exits. Without this task, an idle broker would stay at its peak memory usage after a
/// burst of messages.
pub(crate) async fn release_periodically() {
    loop {
        tokio::time::sleep(Duration::from_secs(2)).await;
        _ = std::thread::Builder::new()
            .spawn(|| drop(std::hint::black_box(Vec::<u8>::with_capacity(1 << 20))));
    }
}

//! Limits the memory that the history takes in a flood.

use corriere::prelude::*;
use corriere_tests::client_helpers::wait_until;
use stats_alloc::Region;

use crate::{ALLOCATOR, MEASURING};

const ROUNDS: u64 = 10;
const MESSAGES_PER_ROUND: u64 = 1_000;

/// Returns the bytes that an application keeps after it has handled 40 MB of messages.
async fn bytes_after_a_flood(retention: &str) -> usize {
    let listener = ListenerDef::new("flooded", async |_: String| {}).queue("flood");
    let builder = Application::without_config().listeners([listener.set("history", retention)]);
    let app = builder.start().await.unwrap();
    let template = app.template().unwrap();
    let container = app.listener_registry().get("flooded").unwrap();
    let texts = vec!["x".repeat(4_000); MESSAGES_PER_ROUND as usize];

    let region = Region::new(ALLOCATOR);
    for round in 1..=ROUNDS {
        template
            .to("flood")
            .convert_and_send_batch(&texts)
            .await
            .unwrap();
        let is_drained = || container.status().handled == round * MESSAGES_PER_ROUND;
        wait_until("the round is handled", is_drained).await;
    }
    let change = region.change();
    app.stop().await;
    change
        .bytes_allocated
        .saturating_sub(change.bytes_deallocated)
}

#[tokio::test]
async fn history_stays_within_its_memory_limit_in_a_flood() {
    let _measuring = MEASURING.lock().await;
    let without = bytes_after_a_flood("0s").await;
    let added = bytes_after_a_flood("1h").await.saturating_sub(without);
    println!("the history keeps {added} bytes");
    assert!((8 << 20..17 << 20).contains(&added), "{added} bytes");
}

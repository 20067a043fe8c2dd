//! Tests of time-to-live edge cases: zero, overflow and per-send overrides (open-liberty#9842).

use std::time::Duration;

use corriere_core::SendOptions;

use crate::templates::support::{Fixture, wait_until};

#[tokio::test]
async fn message_with_zero_ttl_never_expires() {
    let fixture = Fixture::start();
    let template = fixture.template();
    template
        .send_builder()
        .time_to_live(Duration::ZERO)
        .convert_and_send("kept")
        .await
        .unwrap();
    fixture.clock.advance(Duration::from_hours(100_000));
    assert_eq!(
        template
            .receive()
            .await
            .unwrap()
            .unwrap()
            .headers()
            .expiration,
        None
    );
}

#[tokio::test]
async fn huge_ttl_does_not_overflow() {
    let fixture = Fixture::start();
    let template = fixture.template();
    let huge_ttls = [
        Duration::MAX,
        Duration::from_millis(u64::MAX),
        Duration::from_millis(i64::MAX as u64),
    ];
    for time_to_live in huge_ttls {
        template
            .send_builder()
            .time_to_live(time_to_live)
            .convert_and_send("kept")
            .await
            .unwrap();
        fixture.clock.advance(Duration::from_hours(1));
        let expiration = template
            .receive()
            .await
            .unwrap()
            .unwrap()
            .headers()
            .expiration;
        assert!(
            expiration.is_none_or(|expiration| expiration > fixture.clock.now()),
            "{expiration:?}"
        );
    }
}

#[tokio::test]
async fn per_send_ttl_overrides_template_ttl() {
    let fixture = Fixture::start();
    let short = SendOptions::default().with_time_to_live(Duration::from_millis(500));
    let template = fixture
        .builder()
        .send_options(short.clone())
        .build()
        .unwrap();
    template.convert_and_send("by the template").await.unwrap();
    template
        .send_builder()
        .time_to_live(Duration::ZERO)
        .convert_and_send("by the call")
        .await
        .unwrap();
    fixture.clock.advance(Duration::from_secs(2));
    assert_eq!(
        template
            .receive_and_convert::<String>()
            .await
            .unwrap()
            .as_deref(),
        Some("by the call")
    );
    assert!(template.receive().await.unwrap().is_none());

    let no_ttl = fixture.template();
    no_ttl
        .send_builder()
        .options(&short)
        .convert_and_send("by the call")
        .await
        .unwrap();
    fixture.clock.advance(Duration::from_secs(2));
    assert!(no_ttl.receive().await.unwrap().is_none());
    wait_until("both messages are dead-lettered", || {
        fixture.stats("DLQ.orders").pending == 2
    })
    .await;
}

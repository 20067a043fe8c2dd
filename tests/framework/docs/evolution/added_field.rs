use corriere::prelude::*;

#[derive(Serialize, Deserialize)]
struct OldOrder {
    id: u64,
}

#[derive(Serialize, Deserialize)]
struct Order {
    id: u64,
    #[serde(default)]
    is_gift: bool,
}

#[corriere::test]
async fn each_version_reads_the_orders_of_the_other(app: TestApp) {
    let app = app.start().await;

    app.send("orders", &OldOrder { id: 1 }).await;
    assert!(!app.take_one::<Order>("orders").await.is_gift);

    app.send(
        "orders",
        &Order {
            id: 2,
            is_gift: true,
        },
    )
    .await;
    assert_eq!(app.take_one::<OldOrder>("orders").await.id, 2);
}

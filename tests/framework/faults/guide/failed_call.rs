//! A copy of the guide's example of a call that fails.

use std::collections::BTreeSet;
use std::io;
use std::sync::Mutex;

use corriere::prelude::*;
use corriere::testing::outside_call;

#[derive(Default)]
struct Carrier {
    parcels: Mutex<BTreeSet<u64>>,
}

impl Carrier {
    fn book(&self, order: u64) -> io::Result<()> {
        outside_call("book", || _ = self.parcels.lock().unwrap().insert(order))
    }
}

#[jms_listener(queue = "shipments")]
async fn ship(order: u64, carrier: Bean<Carrier>) {
    if let Err(error) = carrier.book(order) {
        eprintln!("cannot book a parcel: {error}");
    }
}

#[corriere::test(faults)]
#[should_panic(expected = "no parcel was booked")]
async fn ships_each_order(app: TestApp) {
    let app = app
        .listeners([ship::DEF])
        .bean(Carrier::default())
        .start()
        .await;

    app.send("shipments", &7).await;
    app.idle().await;

    let carrier = app.bean_by_type::<Bean<Carrier>>();
    assert!(
        carrier.parcels.lock().unwrap().contains(&7),
        "no parcel was booked"
    );
}

#[test]
fn guide_shows_this_example_and_its_report() {
    super::assert_in_guide(include_str!("failed_call.rs"), ships_each_order);
}

//! Tests that advance a manual clock, first to trigger the billing job and then to make the
//! reminders due.

use corriere::prelude::*;

use crate::{CONFIG, RequireTenant, bill, on_invoice, on_reminder};

#[corriere::test(faults)]
async fn each_tenant_is_reminded_five_seconds_after_its_invoice(app: TestApp) {
    let app = app
        .config(CONFIG)
        .listeners([bill::DEF, on_invoice::DEF, on_reminder::DEF]);
    let app = app
        .customize(|builder| builder.send_middleware(RequireTenant))
        .start()
        .await;

    app.advance(secs(10));
    app.idle()
        .await
        .settled(on_reminder::DEF)
        .await
        .acked()
        .times(0);

    app.advance(secs(5));
    app.settled(on_reminder::DEF).await.acked().times(2);
}

#[test]
#[ignore = "runs the test 100 times"]
fn reminders_pass_with_faults_100_times() {
    for _ in 0..100 {
        each_tenant_is_reminded_five_seconds_after_its_invoice();
    }
}

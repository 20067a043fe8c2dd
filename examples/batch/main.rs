//! A batch listener that stores meter readings in bulk. One of the 250 readings is invalid, and
//! only that reading reaches the dead-letter queue. Press Ctrl-C to stop the example.
use corriere::prelude::*;

#[derive(Serialize, Deserialize)]
struct Reading {
    meter: u32,
    watts: i32,
}

#[jms_listener(queue = "readings", batch(size = 100, linger = "200ms"))]
async fn store_readings(readings: Batch<Reading>) -> Result<(), ListenerError> {
    // Like a bulk `INSERT`, this handler rejects the whole batch without identifying the invalid
    // row.
    if readings.iter().any(|reading| reading.watts < 0) {
        return Err(ListenerError::dead_letter(
            "constraint violated: watts >= 0",
        ));
    }

    println!("readings stored: {}", readings.len());
    Ok(())
}

#[jms_listener(queue = "DLQ.readings")]
async fn report_rejected(reading: Reading, #[header("dlqDeliveryFailureCause")] cause: String) {
    println!("rejected meter {}: {cause}", reading.meter);
}

#[corriere::main]
async fn main() -> Result<(), Error> {
    // A service omits this setting, and so keeps its messages across restarts.
    let builder = Application::builder().set("broker.persistent", false);
    let app = builder.start().await?;
    let template = app.template()?;

    for meter in 0..250 {
        let watts = if meter == 142 { -1 } else { 400 };
        template
            .convert_and_send_to("readings", &Reading { meter, watts })
            .await?;
    }

    app.run_until_shutdown().await
}

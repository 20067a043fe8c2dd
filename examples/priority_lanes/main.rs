//! Uses message selectors to divide the orders on one queue among several listeners, called lanes.
//! For each order, the listener sends a status message to two queues in one transaction.

mod listeners;

use corriere::prelude::*;

#[corriere::main]
async fn main() -> Result<(), Error> {
    // A service omits this setting, and so keeps its messages across restarts.
    let builder = Application::builder().set("broker.persistent", false);
    let app = builder.start().await?;
    let template = app.template()?;

    let priorities = [Some("high"), Some("low"), Some("medium"), None];
    for (order, priority) in (0..300).zip(priorities.into_iter().cycle()) {
        let mut send = template.to("orders");
        if let Some(priority) = priority {
            send = send.property("priority", priority);
        }
        send.convert_and_send(&order).await?;
    }

    print_statuses(&template, 150).await?;

    // The orders that match neither the high nor the low lane have waited in the queue, in their
    // original order.
    app.listener_registry().start("catch_all_lane").await?;
    print_statuses(&template, 150).await?;

    app.stop().await;
    Ok(())
}

async fn print_statuses(template: &JmsTemplate, count: usize) -> Result<(), Error> {
    for _ in 0..count {
        if let Some(status) = template
            .receive_and_convert_from::<String>("status1")
            .await?
        {
            println!("{status}");
        }
    }
    Ok(())
}

//! Three listeners that share one queue. Each order matches the selector of exactly one listener.

use corriere::prelude::*;

// `priority` is a message property here, not the `JMSPriority` header. A comparison with a missing
// property is never true, so the last selector needs `IS NULL`.
#[jms_listener(queue = "orders", ack = "transacted", selector = "priority = 'high'")]
pub(crate) async fn high_lane(
    order: u32,
    template: Bean<JmsTemplate>,
) -> Result<(), TemplateError> {
    publish_status(&template, order, "high").await
}

#[jms_listener(queue = "orders", ack = "transacted", selector = "priority = 'low'")]
pub(crate) async fn low_lane(order: u32, template: Bean<JmsTemplate>) -> Result<(), TemplateError> {
    publish_status(&template, order, "low").await
}

#[jms_listener(
    queue = "orders",
    ack = "transacted",
    selector = "priority IS NULL OR priority NOT IN ('high', 'low')",
    auto_start = false
)]
pub(crate) async fn catch_all_lane(
    order: u32,
    template: Bean<JmsTemplate>,
) -> Result<(), TemplateError> {
    publish_status(&template, order, "catch-all").await
}

/// Sends an order's status to the queues `status1` and `status2`. The two sends are atomic, because
/// the template joins the listener's transaction.
async fn publish_status(
    template: &JmsTemplate,
    order: u32,
    lane: &str,
) -> Result<(), TemplateError> {
    let status = format!("{lane} lane accepted order {order}");
    template.convert_and_send_to("status1", &status).await?;
    template.convert_and_send_to("status2", &status).await?;
    Ok(())
}

//! Bills each tenant every ten seconds, and sends a reminder five seconds after each invoice.

#[cfg(test)]
mod tests;

use corriere::config::Document;
use corriere::middleware::{Outgoing, SendMiddleware, SendRejection};
use corriere::prelude::*;

const CONFIG: &str = include_str!("config.toml");
const INVOICES: Queue<Proto<Invoice>> = Queue::new("invoices");
const REMINDERS: Queue<Proto<Invoice>> = Queue::new("reminders");

#[derive(Clone, PartialEq, prost::Message)]
struct Invoice {
    #[prost(string, tag = "1")]
    number: String,
    #[prost(uint32, tag = "2")]
    cents: u32,
}

impl prost::Name for Invoice {
    const NAME: &'static str = "Invoice";
    const PACKAGE: &'static str = "billing";
}

/// Sends an invoice for each tenant.
///
/// The `Inbox` argument puts the sends in one database transaction. Each run of the job therefore
/// sends either all of its invoices or none, even if the process is killed.
#[corriere::scheduled(every = "10s")]
async fn bill(
    occurrence: Occurrence,
    _inbox: Inbox,
    template: Bean<JmsTemplate>,
) -> Result<(), TemplateError> {
    for (tenant, cents) in [("acme", 1250), ("globex", 990)] {
        let invoice = Invoice {
            number: format!("{tenant}-{}", occurrence.time.0 / 1_000),
            cents,
        };
        template
            .to(INVOICES)
            .property("tenant", tenant)
            .convert_and_send(&Proto(invoice))
            .await?;
    }

    Ok(())
}

/// Schedules the reminder for an invoice.
///
/// The `propagate_headers` setting copies the `tenant` property from the invoice to the reminder.
/// If the broker cannot delay messages, the outbox keeps the reminder until it is due.
#[jms_listener(queue = INVOICES)]
async fn on_invoice(
    invoice: Proto<Invoice>,
    _inbox: Inbox,
    template: Bean<JmsTemplate>,
) -> Result<(), TemplateError> {
    tracing::info!("invoice {} is for {} cents", invoice.number, invoice.cents);
    template
        .to(REMINDERS)
        .delay(secs(5))
        .convert_and_send(&invoice)
        .await?;
    Ok(())
}

#[jms_listener(queue = REMINDERS)]
async fn on_reminder(invoice: Proto<Invoice>, #[header("tenant")] tenant: String) {
    tracing::info!("reminding {tenant} of invoice {}", invoice.number);
}

struct RequireTenant;

impl SendMiddleware for RequireTenant {
    fn on_send(&self, outgoing: &mut Outgoing<'_>) -> Result<(), SendRejection> {
        match outgoing.message().properties().get("tenant") {
            Some(_) => Ok(()),
            None => Err("the message has no `tenant` property".into()),
        }
    }
}

#[corriere::main]
async fn main() -> anyhow::Result<()> {
    let config = Document::from_text("config.toml", CONFIG)?.with_environment(std::env::vars());
    Ok(Application::from_document(config)
        .send_middleware(RequireTenant)
        .run()
        .await?)
}

//! Request/reply over a typed queue: a pricing listener, concurrent callers and a call that times
//! out.
//!
//! Replies arrive on a temporary queue. To use a fixed queue, set the template's
//! `reply_destination`.

use corriere::prelude::*;

const QUOTES: Queue<QuoteRequest, Quote> = Queue::new("quotes");

#[derive(Serialize, Deserialize)]
struct QuoteRequest {
    quantity: u32,
}

#[derive(Serialize, Deserialize)]
struct Quote {
    total_cents: u64,
}

/// Handles a price request. The returned quote is sent to the requester as the reply. Returning
/// `None` sends no reply.
#[jms_listener(queue = QUOTES, concurrency = "4")]
async fn quote(request: QuoteRequest) -> Option<Quote> {
    (request.quantity > 0).then(|| Quote {
        total_cents: u64::from(request.quantity) * 250,
    })
}

async fn print_quote(template: &JmsTemplate, quantity: u32) {
    match template
        .to(QUOTES)
        .convert_send_and_receive(&QuoteRequest { quantity })
        .await
    {
        Ok(reply) => println!("{quantity} items cost {} cents", reply.total_cents),
        Err(error) => println!("{quantity} items have no price: {error}"),
    }
}

#[corriere::main]
async fn main() -> Result<(), Error> {
    // A service omits this setting, and so keeps its messages across restarts.
    let builder = Application::builder().set("broker.persistent", false);
    let app = builder.start().await?;
    let template = app.template()?;

    // Concurrent calls share one reply queue and one consumer.
    tokio::join!(print_quote(&template, 2), print_quote(&template, 10));
    print_quote(&template.with_reply_timeout(secs(1)), 0).await;

    app.stop().await;
    Ok(())
}

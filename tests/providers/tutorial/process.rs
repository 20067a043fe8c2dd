//! The tutorial's service as a process, which is this test binary running only [`shop`].

#![allow(clippy::needless_pass_by_value, reason = "listeners must take arguments by value")]

// Included as text, because its items are private. A test of the guide compares the file with the tutorial.
include!("service.rs");

/// The variable that holds the arguments of the tutorial's command line, which the test harness would take for its own.
pub(super) const ARGUMENTS: &str = "CORRIERE_TEST_SHOP_ARGUMENTS";

/// Does what the tutorial's `main` does, but leaves out the other listeners of this binary. Without an order to place, it
/// also prints the dead letters.
#[corriere::main]
async fn main() -> Result<(), Error> {
    let arguments = std::env::var(ARGUMENTS).unwrap();
    let mut listeners = vec![on_order::DEF, on_email::DEF];
    if arguments.is_empty() {
        let print = async |order: Order| tracing::info!("order {} is a dead letter", order.id);
        listeners.push(ListenerDef::new("print", print).queue("orders.failed"));
    }
    let app = Application::builder().listeners(listeners).start().await?;
    if let Some((id, address)) = arguments.split_once(' ') {
        let order = Order { id: id.parse().unwrap(), address: address.to_owned() };
        app.template()?.convert_and_send_to(ORDERS, &order).await?;
        println!("order {id} is placed");
    }
    app.run_until_shutdown().await
}

/// Not a test, but the process that the tests of the parent module start.
#[test]
fn shop() {
    if std::env::var_os(ARGUMENTS).is_some() {
        assert_eq!(main(), std::process::ExitCode::SUCCESS);
    }
}

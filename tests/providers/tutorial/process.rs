//! The tutorial's service as a process, which is this test binary running only [`shop`].

#![allow(
    clippy::needless_pass_by_value,
    reason = "listeners must take arguments by value"
)]

// Included as text, because its items are private. A test of the guide compares the file with the
// tutorial.
include!("service.rs");

/// The variable that makes this binary run the service. If it is not empty, the service also prints
/// the dead letters.
pub(super) const PRINTS_LETTERS: &str = "CORRIERE_TEST_SHOP_PRINTS_LETTERS";

/// Does what the tutorial's `main` does, but leaves out the other listeners of this binary.
#[corriere::main]
async fn main() -> Result<(), Error> {
    let mut listeners = vec![on_order::DEF, on_email::DEF];
    if !std::env::var(PRINTS_LETTERS).unwrap().is_empty() {
        let print = async |order: Order| tracing::info!("order {} is a dead letter", order.id);
        listeners.push(ListenerDef::new("print", print).queue("orders.failed"));
    }
    Application::builder()
        .listeners(listeners)
        .start()
        .await?
        .run_until_shutdown()
        .await
}

/// Not a test, but the process that the tests of the parent module start.
#[test]
#[ignore = "the child process of the other tests"]
fn child_main() {
    if std::env::var_os(PRINTS_LETTERS).is_some() {
        assert_eq!(main(), std::process::ExitCode::SUCCESS);
    }
}

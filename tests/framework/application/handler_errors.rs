//! Tests of handlers that return `anyhow`, `eyre` or boxed errors.

use std::error::Error as StdError;

use corriere::prelude::*;

#[derive(Debug, thiserror::Error)]
#[error("invalid total")]
struct InvalidTotal(#[source] std::num::ParseIntError);

const CHAIN: &str = "invalid total: invalid digit found in string";

fn total() -> Result<(), InvalidTotal> {
    "x".parse::<u8>().map(drop).map_err(InvalidTotal)
}

#[jms_listener(queue = "work")]
async fn returns_anyhow(is_permanent: bool) -> anyhow::Result<()> {
    if is_permanent {
        total().or_dead_letter()?;
    }
    Ok(total()?)
}

#[jms_listener(queue = "work")]
async fn returns_eyre(is_permanent: bool) -> eyre::Result<()> {
    if is_permanent {
        total().or_dead_letter()?;
    }
    Ok(total()?)
}

#[jms_listener(queue = "work")]
async fn returns_box(is_permanent: bool) -> Result<(), Box<dyn StdError>> {
    if is_permanent {
        total().or_dead_letter()?;
    }
    Ok(total()?)
}

#[jms_listener(queue = "work")]
async fn converts_reports(is_permanent: bool) -> Result<(), ListenerError> {
    if is_permanent {
        total()
            .map_err(Box::<dyn StdError + Send + Sync>::from)
            .or_dead_letter()?;
    }
    Ok(total().map_err(anyhow::Error::from)?)
}

#[tokio::test]
async fn anyhow_eyre_and_boxed_errors_preserve_their_cause_chain_and_disposition() {
    for listener in [
        returns_anyhow::DEF,
        returns_eyre::DEF,
        returns_box::DEF,
        converts_reports::DEF,
    ] {
        let app = TestApp::new().listeners([listener.clone()]).start().await;
        app.send("work", &true).await;
        app.send("work", &false).await;
        let stats = app.settled(listener.clone()).await;
        assert_eq!(stats.failures(), [CHAIN; 2], "{}", listener.id);
        stats.dead_lettered().times(1).delayed().times(1);
    }
}

#[test]
fn anyhow_and_dead_letters_show_each_cause_once() {
    use corriere::templates::TemplateError;

    let cause = || Box::new(total().unwrap_err());
    let errors: [Error; 4] = [
        TemplateError::Callback(cause()).into(),
        TemplateError::Outbox(cause()).into(),
        Error::StartupHook(cause()),
        Error::Service(TemplateError::Outbox(cause()).into()),
    ];

    for error in errors {
        let error = anyhow::Error::from(error);
        let text = format!("{error:#}");
        assert!(text.ends_with(CHAIN), "{text}");
        assert_eq!(text.matches("invalid total").count(), 1, "{text}");
        assert_eq!(ListenerError::from(error).chain(), text);
    }
}

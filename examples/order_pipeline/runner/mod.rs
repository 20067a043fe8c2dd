//! Runs the listeners as a batch job: starts the application, publishes the input, waits for the
//! last order and prints a summary. A long-running service needs none of this.

mod arguments;
mod data;
mod embedded;
mod error;
mod reader;
mod remote;
mod summary;

use std::path::Path;
use std::pin::pin;
use std::time::Instant;

use corriere::ApplicationBuilder;
use corriere::application::termination_signal;
use corriere::prelude::*;

pub(crate) use self::arguments::Arguments;
use self::arguments::Role;
use self::data::DataDir;
use self::error::RunError;
use self::reader::Input;
use self::summary::Summary;
use crate::input;
use crate::mail::Mailer;

/// Runs the pipeline and prints the summary, even if the run is interrupted.
pub(crate) async fn run(arguments: &Arguments) -> Result<(), RunError> {
    if arguments.console.is_some() && !cfg!(feature = "console") {
        return Err(RunError::NoConsole);
    }

    if arguments.uses_sample() && !arguments.json && arguments.role != Role::Worker {
        eprintln!(
            "Processing the 320 sample orders. 20 of them are invalid on purpose: expect a warning for each as it \
             moves to the dead-letter queue."
        );
    }

    let entries = input::read(&arguments.orders, &arguments.lines)?;
    let input = Input::new(&arguments.orders, entries, arguments.repeat);
    let mut signal = pin!(termination_signal()?);

    if let Some(url) = &arguments.url {
        return Box::pin(run_remote(arguments, url, &input, signal)).await;
    }

    let data = DataDir::open(arguments.data.as_deref()).map_err(RunError::Temporary)?;
    let app = application(arguments, "config.toml")?;
    let app = app
        .set(
            "broker.data_directory",
            path_value("data directory", data.path())?,
        )
        .start()
        .await?;
    announce_console(&app);

    let started_at = Instant::now();
    let result = tokio::select! {
        result = embedded::run(&app, input, data.path(), arguments.stall_timeout()) => result,
        signal = &mut signal => Err(RunError::Interrupted(signal)),
    };
    if matches!(&result, Err(error) if error.is_resume_error()) {
        app.stop().await;
        return result;
    }

    let stays_up = arguments.console.is_some() && result.is_ok();
    if !stays_up {
        for container in app.listener_registry().all() {
            container.stop().await;
        }
    }

    let summary = embedded::summary(&app, started_at.elapsed())
        .await
        .and_then(|summary| {
            summary
                .print(arguments.json, &data)
                .map_err(RunError::Print)?;
            Ok(summary)
        });

    if stays_up && summary.is_ok() {
        announce_console(&app);
        signal.await;
    }
    app.stop().await;

    let summary = summary?;
    result?;
    if summary.is_balanced() {
        Ok(())
    } else {
        Err(RunError::Unbalanced)
    }
}

/// Runs this process's part of the pipeline on the broker at `url`.
async fn run_remote(
    arguments: &Arguments,
    url: &str,
    input: &Input,
    mut signal: impl Future<Output = &'static str> + Unpin,
) -> Result<(), RunError> {
    let mut app = application(arguments, "remote.toml")?.url(escape_placeholders(url));
    // With a data source, each console shows all workers and their shared history.
    if arguments.console.is_some() && url.starts_with("postgres") {
        app = app.set("data_sources.database.url", escape_placeholders(url));
    }
    let app = match arguments.role {
        Role::Publisher => app.listeners([]).set("beans.mailer.sink", "count"),
        Role::All | Role::Worker => app.middleware(remote::ReportOutcome),
    };
    let app = app.start().await?;

    let mailer: Bean<Mailer> = app.bean("mailer")?;
    let is_worker = arguments.role == Role::Worker;
    if is_worker {
        eprintln!("Processing orders until Ctrl-C or SIGTERM.");
    }
    announce_console(&app);

    let mut summary = Summary {
        outbox: mailer.outbox_path(),
        ..Summary::default()
    };
    let result = tokio::select! {
        result = remote::run(&app, input, arguments.stall_timeout(), &mut summary), if !is_worker => result,
        error = mailer.failed() => Err(RunError::Outbox(error)),
        signal = &mut signal => if is_worker { Ok(()) } else { Err(RunError::Interrupted(signal)) },
    };

    let mut printed = Ok(());
    if !is_worker {
        printed = summary
            .print(arguments.json, &"kept by the remote broker")
            .map_err(RunError::Print);
        if arguments.console.is_some() && result.is_ok() {
            announce_console(&app);
            signal.await;
        }
    }

    app.stop().await;
    printed.and(result)
}

#[cfg(feature = "console")]
fn announce_console(app: &Application) {
    if let Some(url) = app.console_url() {
        eprintln!("\nThe console is at {url} until you press Ctrl-C.");
    }
}

#[cfg(not(feature = "console"))]
fn announce_console(_: &Application) {}

/// Loads the configuration file `name`. Command-line options override the file.
fn application(arguments: &Arguments, name: &str) -> Result<ApplicationBuilder, RunError> {
    let mut app = Application::from_config(format!(
        "{}/order_pipeline/{name}",
        env!("CARGO_MANIFEST_DIR")
    ))?;

    if let Some(sink) = arguments.sink() {
        app = app.set("beans.mailer.sink", sink.name());
    }
    if let Some(outbox) = &arguments.outbox {
        app = app.set("beans.mailer.outbox", path_value("outbox", outbox)?);
    }
    if let Some(address) = &arguments.console {
        app = app
            .set("listener_containers.default.history", "24h")
            .set("management.console", true)
            .set("management.listen", escape_placeholders(address));
    }
    if let Some(url) = &arguments.smtp {
        app = app.set("beans.mailer.url", escape_placeholders(url));
    }

    Ok(app)
}

fn path_value(label: &'static str, path: &Path) -> Result<String, RunError> {
    path.to_str()
        .map(escape_placeholders)
        .ok_or_else(|| RunError::NonUtf8Path {
            label,
            name: path.to_owned(),
        })
}

/// Escapes `${` so that the configuration loader treats the value literally.
fn escape_placeholders(path_value: &str) -> String {
    path_value.replace("${", "$${")
}

//! Snapshot tests of valid and invalid configurations.
//!
//! Inputs are in `cases/*.toml` and expected output is in `snapshots/`. `### name` starts a case,
//! `#$ NAME=VALUE` sets an environment variable, and `#> file` starts an additional file. To update
//! the snapshots, run with `INSTA_UPDATE=always` and review the diff.

use std::fmt::Write as _;
use std::path::Path;

use corriere::config::{ConfigError, Document};
use corriere::prelude::*;
use corriere_tests::application_helpers::application_from;
use tokio::sync::Mutex;

#[jms_listener(queue = "orders", send_to = "emails")]
async fn on_order(order: String) -> String {
    order
}

#[jms_listener(topic = "prices")]
async fn on_price(_price: String) {}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct MailerSettings {
    url: String,
    #[serde(default)]
    password: Option<String>,
    #[serde(default)]
    port: Option<u16>,
    #[serde(default)]
    #[expect(dead_code, reason = "only deserialized")]
    limits: Option<Limits>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Limits {
    #[expect(dead_code, reason = "only deserialized")]
    per_day: u16,
}

#[derive(Debug)]
struct Mailer(#[expect(dead_code, reason = "only constructed")] MailerSettings);

#[corriere::bean(type = "table_mailer")]
impl Mailer {
    fn new(settings: MailerSettings) -> Result<Self, std::io::Error> {
        // Lets a case test how constructor errors are reported.
        match (&*settings.url, &settings.password, settings.port) {
            ("refused", _, _) => Err(std::io::Error::other("connection refused")),
            _ => Ok(Self(settings)),
        }
    }
}

#[derive(Debug)]
struct Pool;

#[corriere::bean(type = "table_pool")]
impl Pool {
    fn new() -> Self {
        Self
    }
}

#[derive(Debug)]
struct Store;

#[corriere::bean(type = "table_store")]
impl Store {
    fn new(_pool: Bean<Pool>) -> Self {
        Self
    }
}

#[derive(Debug)]
struct Hen;

#[corriere::bean(type = "table_hen")]
impl Hen {
    fn new(_egg: Bean<Egg>) -> Self {
        Self
    }
}

#[derive(Debug)]
struct Egg;

#[corriere::bean(type = "table_egg")]
impl Egg {
    fn new(_hen: Bean<Hen>) -> Self {
        Self
    }
}

struct Case<'a> {
    name: &'a str,
    environment: Vec<(&'a str, &'a str)>,
    files: Vec<(&'a str, String)>,
}

fn cases(text: &str) -> Vec<Case<'_>> {
    let mut cases = Vec::new();
    for line in text.lines() {
        if let Some(name) = line.strip_prefix("### ") {
            let files = vec![("config.toml", String::new())];
            cases.push(Case {
                name,
                environment: Vec::new(),
                files,
            });
            continue;
        }
        let Some(case) = cases.last_mut() else {
            continue;
        };
        if let Some((variable, value)) = line
            .strip_prefix("#$ ")
            .and_then(|line| line.split_once('='))
        {
            case.environment.push((variable, value));
        } else if let Some(file) = line.strip_prefix("#> ") {
            case.files.push((file, String::new()));
        } else if let Some((_, file)) = case.files.last_mut() {
            file.push_str(line);
            file.push('\n');
        }
    }
    cases
}

/// Starts an application for `case` and returns its error message, or `ok`.
async fn run_case(case: &Case<'_>) -> String {
    // Run one case at a time, because most use the same broker name.
    static SERIAL: Mutex<()> = Mutex::const_new(());
    let _guard = SERIAL.lock().await;
    let directory = tempfile::tempdir().unwrap();
    for (name, text) in &case.files {
        std::fs::write(directory.path().join(name), text.trim_matches('\n')).unwrap();
    }

    let output = match start(case, directory.path()).await {
        Ok(()) => "ok".to_owned(),
        Err(error) => error.to_string(),
    };
    let directory = format!("{}/", directory.path().display());

    // Strip the attributes' source positions, which change whenever this file is edited.
    let mut output = output.replace(&directory, "");
    while let Some(start) = output.find(concat!(file!(), ":")) {
        let end = output[start..]
            .find(')')
            .map_or(output.len(), |end| start + end);
        output.replace_range(start..end, "<source location>");
    }
    output
}

async fn start(case: &Case<'_>, directory: &Path) -> Result<(), Error> {
    let document = Document::from_file_in(
        directory.join("config.toml"),
        case.environment.iter().copied(),
    )
    .map_err(|error: ConfigError| Error::from(error))?;
    let application = application_from(document);
    let listeners = [on_order::DEF, on_price::DEF];
    application.listeners(listeners).start().await?.stop().await;
    Ok(())
}

async fn check(area: &str, text: &str) {
    let mut snapshot = String::new();
    for case in cases(text) {
        writeln!(snapshot, "### {}", case.name).unwrap();
        for (variable, value) in &case.environment {
            writeln!(snapshot, "$ {variable}={value}").unwrap();
        }
        for (name, text) in &case.files {
            let text = text.trim_matches('\n').replace('\n', "\n  ");
            let is_main = *name == "config.toml";
            if !(is_main && text.is_empty()) {
                writeln!(snapshot, "{name}:\n  {text}").unwrap();
            }
        }
        writeln!(
            snapshot,
            "--> {}\n",
            run_case(&case).await.replace('\n', "\n    ")
        )
        .unwrap();
    }
    insta::with_settings!({ snapshot_path => "snapshots", prepend_module_to_snapshot => false, omit_expression => true }, {
        insta::assert_snapshot!(area, snapshot);
    });
}

macro_rules! areas {
    ($($area:ident)*) => {$(
        #[tokio::test]
        async fn $area() {
            check(stringify!($area), include_str!(concat!("cases/", stringify!($area), ".toml"))).await;
        }
    )*};
}

areas! { beans broker destinations environment factories files listeners placeholders secrets templates }

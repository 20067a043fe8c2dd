//! Applies the configuration snippets of the README, Getting started and the tutorial as those
//! pages instruct, and checks the resulting configuration.

use corriere::application::{ConfigNotice, ValidationReport};
use corriere::config::{ConfigError, Document};
use corriere::prelude::*;
use corriere_config::internal::DocumentInternals;

use super::{read, snippets};

#[corriere::bean(type = "readme_mailer")]
#[derive(Deserialize)]
struct Mailer {
    #[serde(rename = "sender")]
    _sender: String,
}

fn configuration_snippets(page: &str) -> Vec<String> {
    let all = snippets(page, "toml")
        .into_iter()
        .filter(|snippet| !snippet.starts_with("# Cargo.toml"));
    // Rename the bean type, because other tests in this binary already register the name `mailer`.
    all.map(|snippet| snippet.replace("type = \"mailer\"", "type = \"readme_mailer\""))
        .collect()
}

fn check(file: &str) -> Result<ValidationReport, ConfigError> {
    Application::from_document(Document::from_text("config.toml", file)?)
        .listeners([])
        .check()
}

/// Returns where the configuration `file` keeps its queues.
///
/// For the included broker, the result is `memory` or `vm`. For any other broker, it is the scheme
/// of the broker's URL, such as `kafka`.
fn place_of_queues(file: &str) -> String {
    let report = check(file).unwrap_or_else(|error| panic!("{error}"));
    if report.notices.contains(&ConfigNotice::InMemoryBroker) {
        return "memory".to_owned();
    }
    report.connection_factories[0]
        .url
        .split(':')
        .next()
        .unwrap()
        .to_owned()
}

#[test]
fn each_snippet_of_the_readme_works_when_it_is_appended_to_the_file() {
    let mut additions = configuration_snippets("README.md");
    let file = additions.remove(0);
    assert_eq!(place_of_queues(&file), "vm");
    let places: Vec<_> = additions
        .iter()
        .map(|lines| place_of_queues(&format!("{file}{lines}")))
        .collect();
    assert_eq!(places, ["kafka"]);
}

#[test]
fn misspelt_key_of_the_readmes_bean_is_refused() {
    let file = configuration_snippets("README.md").remove(0) + "sendr = 'shop@example.com'";
    let error = check(&file).unwrap_err().to_string();
    assert!(
        error.contains("unknown key `sendr` (did you mean `sender`?)"),
        "{error}"
    );
}

#[test]
fn each_snippet_of_getting_started_works_as_the_whole_file() {
    let files = configuration_snippets("docs/guide/getting-started.md");
    let places: Vec<_> = files.iter().map(|file| place_of_queues(file)).collect();
    assert_eq!(places, ["kafka", "tcp", "vm"]);
}

/// The tutorial's reader either keeps the file from Getting started, or starts a new file with a
/// setting from the tutorial's table. The tutorial's snippets are then appended to that file.
#[test]
fn following_getting_started_and_then_the_tutorial_gives_a_valid_configuration() {
    let tutorial = read("docs/guide/tutorial.md");
    let rows = tutorial
        .lines()
        .filter(|line| line.starts_with('|') && line.contains(" = "));
    let new_files: Vec<_> = rows
        .map(|row| row.rsplit('`').nth(1).unwrap().to_owned())
        .collect();
    assert!(
        !new_files.is_empty(),
        "the tutorial has no table of brokers"
    );

    let kept_files = configuration_snippets("docs/guide/getting-started.md");
    let additions = configuration_snippets("docs/guide/tutorial.md").concat();
    assert!(!additions.is_empty(), "the tutorial has no configuration");

    for start in kept_files.iter().chain(&new_files) {
        let file = format!("{start}\n{additions}");
        let document = Document::from_text("config.toml", &file).unwrap();
        document
            .read(&["on_order", "on_email"])
            .unwrap_or_else(|error| panic!("{error}\n{file}"));
    }
}

#[test]
fn each_command_with_a_database_url_puts_the_queues_there() {
    for page in ["README.md", "docs/guide/getting-started.md"] {
        let commands = snippets(page, "sh").concat();
        let url = commands
            .split_once("DATABASE_URL=")
            .unwrap()
            .1
            .split(' ')
            .next()
            .unwrap();
        let file = if page == "README.md" {
            configuration_snippets(page).remove(0)
        } else {
            String::new()
        };
        let document = Document::from_text("config.toml", &file)
            .unwrap()
            .with_environment([("DATABASE_URL", url)]);
        let report = Application::from_document(document)
            .listeners([])
            .check()
            .unwrap();
        assert!(
            report.connection_factories[0]
                .url
                .starts_with("postgres://"),
            "{report}"
        );
    }
}

/// In TOML, a line that is appended to a file becomes part of the file's last table. The error for
/// such a misplaced setting must name the table in which the setting belongs.
#[test]
fn line_that_lands_in_the_table_above_it_is_refused_with_its_place() {
    let readme = configuration_snippets("README.md").remove(0);
    for file in [
        &readme,
        "[templates.orders]\n",
        "[management]\n",
        "[destinations]\n",
    ] {
        for (line, header) in [
            ("broker.data_directory = 'data'", "`[broker]`"),
            (
                "connection_factories.default.url = 'tcp://localhost:61616'",
                "`[connection_factories.NAME]`",
            ),
        ] {
            let error = check(&format!("{file}{line}")).unwrap_err().to_string();
            assert!(
                error.contains(&format!("write its keys under {header}")),
                "{error}"
            );
        }
    }
}

#[test]
fn broker_with_the_default_store_or_deliberately_without_one_gets_no_notice() {
    let notices = |file: &str, variables: &[(&str, &str)]| {
        let document = Document::from_text("config.toml", file)
            .unwrap()
            .with_environment(variables.to_vec());
        Application::from_document(document)
            .listeners([])
            .check()
            .unwrap()
            .notices
    };
    assert_eq!(notices("broker.data_directory = '${env:DATA:-}'", &[]), []);
    let variables = [("DATABASE_URL", "postgres://localhost/shop")];
    assert_eq!(notices("broker.persistent = false", &variables), []);
}

/// If `DATABASE_URL` is set but the queues are not stored in that database, a notice explains why.
#[test]
fn database_url_that_does_not_get_the_queues_is_named_with_the_reason() {
    let notices = |file: &str, url: &str| {
        let document = Document::from_text("config.toml", file)
            .unwrap()
            .with_environment([("DATABASE_URL", url)]);
        let report = Application::from_document(document)
            .listeners([])
            .check()
            .unwrap();
        Vec::from_iter(report.notices.iter().map(ToString::to_string)).join("\n")
    };
    let postgres = "postgres://localhost/shop";
    for (file, url, reason) in [
        (
            "broker.name = 'shop'",
            postgres,
            "`[broker]` takes precedence",
        ),
        (
            "broker.data_directory = 'data'",
            postgres,
            "`[broker]` takes precedence",
        ),
        (
            "",
            "'postgres://localhost/shop'",
            "its value does not begin with `postgres://`",
        ),
        (
            "",
            "$(DB_URL)",
            "its value does not begin with `postgres://`",
        ),
    ] {
        let notices = notices(file, url);
        assert!(
            notices.contains(&format!("not at `DATABASE_URL`, because {reason}")),
            "{notices}"
        );
    }

    assert_eq!(
        notices(
            "broker.data_directory = 'data'\nbroker.persistent = true",
            postgres
        ),
        ""
    );
}

//! The `corriere user` command, which edits the users file (`broker.users_file`). A running broker
//! picks up the changes automatically.

use std::io::{self, IsTerminal};
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use corriere_broker_net::security::{User, Users};
use serde::Serialize;
use serde_json::json;

use crate::input;
use crate::terminal::Terminal;

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// The users file to edit. The broker uses this file only if `broker.users_file` points to it.
    #[arg(
        long,
        short,
        global = true,
        env = "CORRIERE__BROKER__USERS_FILE",
        default_value = "users.toml"
    )]
    file: PathBuf,
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// List the users and their groups.
    List,
    /// Add a user. The password is read from the terminal or from standard input.
    Add {
        /// User name.
        name: String,
        /// Groups of the user, repeated or separated by commas. Members of `admins` have all
        /// permissions.
        #[arg(long = "group", short, value_name = "GROUP", value_delimiter = ',')]
        groups: Vec<String>,
    },
    /// Change a user's password.
    Passwd {
        /// User name.
        name: String,
    },
    /// Remove a user.
    Remove {
        /// User name.
        name: String,
    },
}

#[derive(Serialize)]
struct Entry<'a> {
    name: &'a str,
    groups: &'a [String],
}

impl Options {
    pub(crate) fn run(self, terminal: Terminal) -> Result<()> {
        let is_new = matches!(self.action, Action::Add { .. }) && !self.file.try_exists()?;
        let mut users = if is_new {
            Users::default()
        } else {
            Users::load(&self.file)?
        };
        let file = self.file.display();
        let unknown = |name: &str| format!("user `{name}` does not exist in {file}");
        let (verb, name) = match self.action {
            Action::List => {
                let entries: Vec<_> = users
                    .iter()
                    .map(|(name, user)| Entry {
                        name,
                        groups: &user.groups,
                    })
                    .collect();
                return terminal.table(&entries, &["NAME", "GROUPS"], |it| {
                    vec![it.name.to_owned(), it.groups.join(", ")]
                });
            }
            Action::Add { name, groups } => {
                ensure!(
                    users.get(&name).is_none(),
                    "user `{name}` already exists in {file}; use `corriere user passwd`"
                );
                users.insert(&name, User::new(&new_password()?, groups)?)?;
                ("Added", name)
            }
            Action::Passwd { name } => {
                let groups = users
                    .get(&name)
                    .with_context(|| unknown(&name))?
                    .groups
                    .clone();
                users.insert(&name, User::new(&new_password()?, groups)?)?;
                ("Updated", name)
            }
            Action::Remove { name } => {
                users.remove(&name).with_context(|| unknown(&name))?;
                terminal.confirm(&format!("remove user {name}"))?;
                ("Removed", name)
            }
        };
        users.save(&self.file)?;
        terminal.print(
            &json!({ verb.to_lowercase(): name }),
            format!("{verb} user {name} in {file}."),
        )
    }
}

fn new_password() -> Result<String> {
    if !io::stdin().is_terminal() {
        return input::lines(io::stdin())?
            .next()
            .context("expected a password on standard input")?;
    }
    let password = rpassword::prompt_password("New password: ")?;
    ensure!(
        password == rpassword::prompt_password("Repeat the password: ")?,
        "the passwords do not match"
    );
    Ok(password)
}

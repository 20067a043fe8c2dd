//! The `transactions` command, which lists and resolves in-doubt XA branches.

use anyhow::Result;
use clap::{Args, Subcommand};
use corriere_broker_admin::model::TransactionInfo;
use serde_json::json;
use ureq::http::Method;

use crate::api::{Endpoint, encode};
use crate::terminal::Terminal;

const HEADER: &[&str] = &["XID", "STATE", "AGE", "SENT", "RECEIVED"];

#[derive(Debug, Args)]
pub(crate) struct Options {
    #[command(subcommand)]
    action: Option<Action>,
    #[command(flatten)]
    endpoint: Endpoint,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// List the in-doubt branches. This is the default command.
    List,
    /// Commit a prepared branch without its transaction manager.
    Commit(Branch),
    /// Roll back a prepared branch without its transaction manager.
    Rollback(Branch),
    /// Delete the record of a branch that an operator has committed or rolled back.
    Forget(Branch),
}

#[derive(Debug, Args)]
struct Branch {
    /// Branch id, as shown by `corriere transactions list`.
    xid: String,
}

impl Options {
    pub(crate) fn run(self, terminal: Terminal) -> Result<()> {
        let api = self.endpoint.client()?;
        let (Branch { xid }, operation, verb, result) = match self.action.unwrap_or(Action::List) {
            Action::List => {
                return terminal.table(
                    &api.get::<Vec<TransactionInfo>>("transactions")?,
                    HEADER,
                    row,
                );
            }
            Action::Commit(branch) => (branch, "commit", "commit", "Committed"),
            Action::Rollback(branch) => (branch, "rollback", "roll back", "Rolled back"),
            Action::Forget(branch) => (branch, "forget", "forget", "Forgot"),
        };
        terminal.confirm(&format!(
            "{verb} branch {xid} without its transaction manager"
        ))?;
        api.request(
            Method::POST,
            &format!("transactions/{}/{operation}", encode(&xid)),
            "",
        )?;
        terminal.print(
            &json!({ "xid": xid, "action": operation }),
            format!("{result} branch {xid}."),
        )
    }
}

fn row(info: &TransactionInfo) -> Vec<String> {
    vec![
        info.xid.clone(),
        info.state.clone(),
        info.age_seconds
            .map_or_else(|| "before restart".to_owned(), |age| format!("{age}s")),
        info.sent.to_string(),
        info.received.to_string(),
    ]
}

//! A stand-in for the `corriere broker` command, whose instructions are counted in place of the
//! server's. It is the same broker, but it has only the OpenWire acceptor and uses the system
//! allocator.

use std::path::PathBuf;

use anyhow::Result;
use corriere::Application;
use corriere::config::Document;

/// The options of `corriere broker` that the workloads use.
#[derive(Debug, clap::Args)]
pub(crate) struct StandIn {
    /// Configuration file.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// URL on which to accept clients.
    #[arg(long, value_name = "URL")]
    listen: String,
    /// Address of the admin API.
    #[arg(long, value_name = "ADDR")]
    admin: String,
    /// Directory for persistent messages.
    #[arg(long, value_name = "DIR")]
    data: String,
}

impl StandIn {
    #[tokio::main]
    pub(crate) async fn run(self) -> Result<()> {
        let mut document = match self.config {
            Some(path) => Document::from_file(path)?,
            None => Document::new(),
        };
        document.set("broker.listen", vec![self.listen]);
        document.set("broker.admin", self.admin);
        document.set("broker.data_directory", self.data);
        let app = Application::from_document(document)
            .listeners(Vec::new())
            .start()
            .await?;
        Ok(app.run_until_shutdown().await?)
    }
}

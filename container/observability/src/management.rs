//! Runs the management endpoint as a part of the application.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use async_trait::async_trait;
use corriere_config::internal::ConfigErrorInternals;
use corriere_config::{ConfigError, ConfigErrors, Location, ManagementConfig, Setting};
use corriere_container::application::{Application, Error};
use corriere_container::extension::{Extension, Planned, RunningExtension, Startup, StartupPhase};
use corriere_container::internal::ApplicationInternals;
use tokio::task::JoinSet;

use crate::endpoint;

/// The endpoint's address if `management.console` is set and `management.listen` is not.
const CONSOLE_ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 9464);

/// An extension trait that gives [`Application`] methods for the URLs of the management endpoint.
/// The trait is in the prelude.
pub trait ManagementAccess {
    /// Returns the URL of the management endpoint, or `None` if neither `management.listen` nor
    /// `management.console` is set. If port 0 was configured, the URL has the assigned port.
    fn management_url(&self) -> Option<String>;

    /// Returns the link to the console, or `None` if `management.console` is not set.
    ///
    /// If `management.console_token` is not set, the link contains a generated token. Anyone who
    /// has that link can sign in until this process ends.
    fn console_url(&self) -> Option<String>;
}

impl ManagementAccess for Application {
    fn management_url(&self) -> Option<String> {
        self.extension::<Endpoint>()
            .map(|endpoint| format!("http://{}", endpoint.address))
    }

    fn console_url(&self) -> Option<String> {
        self.extension::<Endpoint>()?.console_url()
    }
}

struct Management;

inventory::submit!(&Management as &dyn Extension);

#[async_trait]
impl Extension for Management {
    fn phase(&self) -> StartupPhase {
        StartupPhase::Management
    }

    fn check(&self, plan: &Planned<'_>, problems: &mut ConfigErrors) {
        if let Err(error) = address(&plan.configuration.management) {
            problems.push(error);
        }
    }

    async fn start(
        &self,
        startup: &Startup<'_>,
    ) -> Result<Option<Box<dyn RunningExtension>>, Error> {
        let config = &startup.configuration.management;
        let Some(Setting {
            value: address,
            location,
        }) = address(config)?
        else {
            return Ok(None);
        };
        let (socket, address) = endpoint::bind(address).map_err(|error| match config.listen {
            Some(_) => invalid(&location, &format!("cannot bind the address: {error}")),
            None => invalid(
                &location,
                &format!("cannot bind {address}: {error}; set `management.listen`"),
            ),
        })?;

        let mut endpoint = Endpoint {
            address,
            task: JoinSet::new(),
            #[cfg(feature = "console")]
            console: console(config)?,
        };
        #[cfg(feature = "console")]
        let console = endpoint
            .console
            .as_ref()
            .map(corriere_console::ServedConsole::router);
        #[cfg(not(feature = "console"))]
        let console = None;
        endpoint
            .task
            .spawn(endpoint::serve(socket, startup.health.clone(), console));
        tracing::info!("management endpoint is listening on http://{address}");

        if let Some(url) = endpoint.console_url() {
            // If the log level hid the link, nobody could sign in with the generated token.
            if config.console_token.is_none() && !tracing::enabled!(tracing::Level::INFO) {
                tracing::warn!("the console is at {url}");
            } else {
                tracing::info!("the console is at {url}");
            }
            if !address.ip().is_loopback() {
                tracing::warn!(
                    "the console does not use TLS; its token and the messages are sent unencrypted"
                );
            }
        }

        Ok(Some(Box::new(endpoint)))
    }
}

#[derive(Debug)]
struct Endpoint {
    address: SocketAddr,
    task: JoinSet<()>,
    #[cfg(feature = "console")]
    console: Option<corriere_console::ServedConsole>,
}

impl Endpoint {
    #[cfg(feature = "console")]
    fn console_url(&self) -> Option<String> {
        Some(self.console.as_ref()?.link(&format!(
            "http://{}{}",
            self.address,
            endpoint::CONSOLE_PATH
        )))
    }

    #[cfg(not(feature = "console"))]
    fn console_url(&self) -> Option<String> {
        None
    }
}

#[async_trait]
impl RunningExtension for Endpoint {
    #[cfg(feature = "console")]
    fn application_started(&self, application: &Application) {
        if let Some(console) = &self.console {
            console.attach(application);
        }
    }

    /// Stops serving, and waits until the port is free.
    async fn stop(mut self: Box<Self>) {
        self.task.shutdown().await;
    }
}

#[cfg(feature = "console")]
fn console(
    config: &ManagementConfig,
) -> Result<Option<corriere_console::ServedConsole>, ConfigError> {
    if !config.console.value {
        return Ok(None);
    }
    corriere_console::ServedConsole::new(config)
        .map(Some)
        .map_err(|error| {
            let reason =
                format!("cannot generate a token: {error}; set `management.console_token`");
            invalid(&config.console.location, &reason)
        })
}

/// Returns the address to bind and the key that asks for it, or `None` if there is no endpoint.
fn address(config: &ManagementConfig) -> Result<Option<Setting<SocketAddr>>, ConfigError> {
    let console = &config.console;
    let Some(Setting { value, location }) = &config.listen else {
        return Ok(console.value.then(|| Setting {
            value: CONSOLE_ADDRESS,
            location: console.location.clone(),
        }));
    };

    let Ok(address) = value.parse::<SocketAddr>() else {
        return Err(invalid(
            location,
            "expected an IP address and a port, such as \"127.0.0.1:9464\"",
        ));
    };
    if console.value && config.console_token.is_none() && !address.ip().is_loopback() {
        let reason = "a generated token appears in the log, so it serves only loopback; set \
                      `management.console_token`, or listen on 127.0.0.1";
        return Err(invalid(&console.location, reason));
    }

    Ok(Some(Setting {
        value: address,
        location: location.clone(),
    }))
}

fn invalid(location: &Location, reason: &str) -> ConfigError {
    ConfigError::invalid(location.clone(), reason.to_owned())
}

//! Builds and validates the application's connection factories.

use std::borrow::Cow;
use std::fmt;

use corriere_config::internal::{
    ConfigErrorInternals, EffectiveConfigInternals, LocationErrorInternals, LocationInternals,
};
use corriere_core::broker_url::{partition_options, split_options};
use corriere_core::client::has_bounded_extension;
use corriere_core::error::UrlError;
use corriere_core::internal::ConnectionFactoryInternals;
use corriere_core::provider::{ProviderScheme, missing_feature, provider_for};
use corriere_core::url_option::UrlOptionError;
use corriere_core::{ConnectionFactory, JmsError};

use super::PlanInputs;
use crate::config::{
    ConfigError, ConfigErrors, Configuration, ConnectionFactoryConfig, EffectiveConfig, Location,
    MASK, Preset, Setting, mask_passwords, unknown_name,
};

/// A connection factory of the application.
#[derive(Clone, Debug)]
pub struct NamedFactory {
    /// The bean name.
    pub name: String,
    /// The factory itself.
    pub factory: ConnectionFactory,
    /// Where the factory's URL is set in the configuration. `None` if the factory was registered in
    /// code.
    pub location: Option<Location>,
}

/// Redirects an application's connection factories to a test's broker.
pub trait StandIn: fmt::Debug + Send + Sync {
    /// Returns the factory that takes the place of `configured`.
    ///
    /// # Errors
    /// Fails if the provider of `configured` is not linked, or does not accept its address.
    fn replace(&self, configured: &ConnectionFactory) -> Result<ConnectionFactory, JmsError>;
}

impl NamedFactory {
    /// Returns this factory's name and masked URL for the validation report.
    pub(crate) fn summary(&self) -> PlannedFactory {
        let url = match &self.location {
            Some(location) if location.redaction().is_some() => MASK.to_owned(),
            _ => mask_passwords(self.factory.url()).into_owned(),
        };
        PlannedFactory {
            name: self.name.clone(),
            url,
        }
    }

    /// Updates `listing` to show the values that this factory actually uses, where a URL option or
    /// the embedded broker's `preset` overrides a default.
    pub(crate) fn update_defaults(
        &self,
        listing: &mut EffectiveConfig,
        configuration: &Configuration,
    ) {
        let table = configuration.connection_factories.get(&self.name);
        let Some(table) = table else { return };
        if self.location.is_none() {
            return;
        }

        let (address, options) = split_options(&table.url.value);
        let preset = preset_of(address, configuration);
        let prefetch = |scheme: &str| {
            let any = format!("{scheme}://any").parse().ok();
            any.map(|any| self.factory.prefetch(&any).to_string())
        };
        let durable = Some(self.factory.durable_prefetch().to_string());
        let browser = Some(self.factory.browser_prefetch().to_string());
        let bounded = Some(has_bounded_extension(&self.factory).to_string());
        let optimizes = Some(self.factory.optimizes_acknowledge().to_string());
        let keys: [(&[&str], _, _); 6] = [
            (
                &["prefetch", "queue"],
                "jms.prefetchPolicy.queuePrefetch",
                prefetch("queue"),
            ),
            (
                &["prefetch", "topic"],
                "jms.prefetchPolicy.topicPrefetch",
                prefetch("topic"),
            ),
            (
                &["prefetch", "durable"],
                "jms.prefetchPolicy.durableTopicPrefetch",
                durable,
            ),
            (
                &["prefetch", "browser"],
                "jms.prefetchPolicy.queueBrowserPrefetch",
                browser,
            ),
            (
                &["prefetch", "bounded_extension"],
                "jms.prefetchPolicy.boundedExtension",
                bounded,
            ),
            (
                &["optimize_acknowledge"],
                "jms.optimizeAcknowledge",
                optimizes,
            ),
        ];

        for (key, option, value) in keys {
            let preset =
                preset.filter(|preset| preset.prefetch().iter().any(|(name, _)| *name == option));
            let origin = match (effective_option(options, option), preset) {
                (Some(url_option), _) => format!("`url` option `{url_option}`"),
                (None, Some(preset)) => format!("default of preset `{}`", preset.name()),
                (None, None) => "default".to_owned(),
            };
            if let Some(value) = value {
                listing.set_default(&["connection_factories", &self.name], key, &value, &origin);
            }
        }
    }
}

/// Returns the factories registered in code, followed by the configured factories.
pub(crate) fn factories(
    configuration: &Configuration,
    inputs: &PlanInputs<'_>,
    problems: &mut ConfigErrors,
) -> Vec<NamedFactory> {
    for (name, factory) in inputs.factories {
        let location = Location::in_code(format!("connection_factories.{name}"));
        if let Err(error) = factory
            .broker_urls()
            .iter()
            .try_for_each(|url| check_linked(url, &location))
        {
            problems.push(error);
        }
    }

    let provided = inputs.factories.iter().cloned();
    let mut factories: Vec<_> = provided
        .map(|(name, factory)| NamedFactory {
            name,
            factory,
            location: None,
        })
        .collect();
    for (name, table) in configuration.connection_factories.iter() {
        if table.url.value.trim().is_empty() {
            problems.push(ConfigError::value(
                table.url.location.clone(),
                "empty".to_owned(),
                "a broker URL such as \"vm://local\"".to_owned(),
            ));
            continue;
        }
        if inputs.url.is_none()
            && let Err(error) = check_linked(&table.url.value, &table.url.location)
        {
            problems.push(error);
            continue;
        }

        let url = &table.url_with_options();
        let result = match inputs.stand_in {
            Some(stand_in) => ConnectionFactory::from_url(url).and_then(|it| stand_in.replace(&it)),
            None => ConnectionFactory::from_url(&with_preset(url, configuration)),
        };
        match result {
            Ok(factory) => {
                let brokers = if inputs.url.is_some() {
                    &[]
                } else {
                    factory.broker_urls()
                };
                let query = match partition_options(url).1.as_str() {
                    "" => String::new(),
                    options => format!("?{options}"),
                };
                let checked = brokers.iter().try_for_each(|url| {
                    check_address(&format!("{url}{query}"), &table.url.location)
                });
                match checked {
                    Ok(()) => factories.push(NamedFactory {
                        name: name.to_owned(),
                        factory,
                        location: Some(table.url.location.clone()),
                    }),
                    Err(error) => problems.push(error),
                }
            }
            Err(source) => report_url_errors(table, url, source, problems),
        }
    }

    if inputs.factories.is_empty() && configuration.connection_factories.names().next().is_none() {
        // If no factory is defined, add a default one that connects to the embedded broker.
        let broker = configuration
            .local_provider
            .as_ref()
            .map(|broker| format!("vm://{}", broker.name));
        let url = inputs.url.map(str::to_owned).or(broker);
        let create = |url: String| {
            let factory = ConnectionFactory::from_url(&with_preset(&url, configuration))?;
            match inputs.stand_in {
                Some(stand_in) => stand_in.replace(&factory),
                None => Ok(factory),
            }
        };
        match url.map(create) {
            Some(Ok(factory)) => {
                let location = Some(Location::in_code("connection_factories.default"));
                factories.push(NamedFactory {
                    name: "default".to_owned(),
                    factory,
                    location,
                });
            }
            Some(Err(source)) => {
                let location = Location::in_code("broker.name");
                problems.push(ConfigError::connection_factory(location, Box::new(source)));
            }
            None => {}
        }
    }

    // Bind the factories to the current runtime, with two exceptions. A configuration check may run
    // without a runtime. A test may shut the runtime down to simulate a crash, and the test's
    // templates must keep working afterwards.
    if inputs.stand_in.is_none()
        && let Ok(runtime) = tokio::runtime::Handle::try_current()
    {
        for named in &mut factories {
            named.factory = named.factory.clone().with_runtime(runtime.clone());
        }
    }

    factories
}

/// Returns whether any connection factory connects to the embedded broker. This function looks at
/// the configured URLs, before the test kit replaces them.
pub(crate) fn uses_local_provider(
    configuration: &Configuration,
    in_code: &[(String, ConnectionFactory)],
) -> bool {
    let Some(provider) = &configuration.local_provider else {
        return false;
    };
    let configured = configuration
        .connection_factories
        .values()
        .map(|table| table.url.value.as_str());
    let urls: Vec<_> = configured
        .chain(in_code.iter().map(|(_, factory)| factory.url()))
        .collect();
    // A `failover:` URL lists several addresses.
    let mut addresses = urls.iter().flat_map(|url| {
        url.trim_start_matches("failover:")
            .split(['(', ',', ')', '?'])
    });
    urls.is_empty()
        || addresses.any(|address| vm_name(address.trim()) == Some(provider.name.as_str()))
}

/// Reports every error in a broker URL. The parser stops at the first error, so this function
/// removes the invalid option and parses the URL again.
fn report_url_errors(
    table: &ConnectionFactoryConfig,
    url: &str,
    source: JmsError,
    problems: &mut ConfigErrors,
) {
    let mut rest = url.to_owned();
    let mut source = source;
    loop {
        let expected = || {
            format!(
                "a broker URL such as \"vm://local\"{}",
                redacted_reason(&source)
            )
        };
        let name = invalid_option(&source).map(str::to_owned);
        let location = name.as_ref().map_or_else(
            || table.url.location.clone(),
            |name| table.url.location.narrow_to(name),
        );
        problems.push(location.error(expected, |location| {
            ConfigError::connection_factory(location, Box::new(source.clone()))
        }));

        // If the address itself is invalid, the options cannot be checked.
        let Some(shorter) = name.and_then(|name| without_option(&rest, &name)) else {
            return;
        };
        rest = shorter;
        match ConnectionFactory::from_url(&rest) {
            Ok(_) => return,
            Err(next) => source = next,
        }
    }
}

/// Returns `url` without the option `name`, or `None` if the option is absent.
fn without_option(url: &str, name: &str) -> Option<String> {
    let (address, options) = split_options(url);
    let all: Vec<_> = options.split('&').collect();
    let others: Vec<_> = all
        .iter()
        .filter(|option| option.split('=').next() != Some(name))
        .copied()
        .collect();
    (others.len() < all.len()).then(|| format!("{address}?{}", others.join("&")))
}

/// Checks that a broker's URL has a known scheme and a valid address. `vm:` addresses are not
/// checked here, because the broker may not have started yet.
pub fn check_address(url: &str, location: &Location) -> Result<(), ConfigError> {
    let Some((scheme, target)) = url.split_once(':') else {
        return Ok(());
    };
    check_linked(url, location)?;

    let scheme = scheme.to_lowercase();
    let mut schemes: Vec<_> = inventory::iter::<ProviderScheme>()
        .map(|provider| provider.scheme.to_owned())
        .collect();
    schemes.sort_unstable();
    if !schemes.contains(&scheme) {
        let named = Setting {
            location: location.narrow_to(&scheme),
            value: scheme,
        };
        return Err(unknown_name("URL scheme", &named, schemes));
    }

    if scheme == "vm" {
        return Ok(());
    }
    provider_for(&scheme, target).map(drop).map_err(|source| {
        let expected = || "a broker URL such as \"tcp://127.0.0.1:61616\"".to_owned();
        location.error(expected, |location| {
            ConfigError::connection_factory(location, Box::new(source.into()))
        })
    })
}

/// Fails if `url` needs a Cargo feature that the program was built without. The error names the
/// feature.
fn check_linked(url: &str, location: &Location) -> Result<(), ConfigError> {
    let scheme = url.split(':').next().unwrap_or_default().to_lowercase();
    // A `peer:` URL uses discovery to find the other peers.
    match missing_feature(if scheme == "peer" {
        "discovery"
    } else {
        &scheme
    }) {
        Some(reason) => Err(ConfigError::invalid(location.narrow_to(&scheme), reason)),
        None => Ok(()),
    }
}

/// Returns the name of the URL option that caused `error`.
fn invalid_option(error: &JmsError) -> Option<&str> {
    match error {
        JmsError::Url(UrlError::Options(UrlOptionError::Unknown { option, .. })) => Some(option),
        JmsError::Url(UrlError::Options(
            UrlOptionError::Duplicate { option, .. } | UrlOptionError::Value { option, .. },
        )) => Some(option),
        _ => None,
    }
}

/// If `url` points at the embedded broker, appends the prefetch options defined by `broker.preset`.
/// Options already in the URL take precedence.
fn with_preset<'a>(url: &'a str, configuration: &Configuration) -> Cow<'a, str> {
    let (address, options) = url.split_once('?').unwrap_or((url, ""));
    let Some(preset) = preset_of(address, configuration) else {
        return url.into();
    };
    let mut all: Vec<String> = options
        .split('&')
        .filter(|option| !option.is_empty())
        .map(str::to_owned)
        .collect();
    let missing = preset
        .prefetch()
        .into_iter()
        .filter(|(name, _)| effective_option(options, name).is_none());
    all.extend(missing.map(|(name, value)| format!("{name}={value}")));
    format!("{address}?{}", all.join("&")).into()
}

/// Returns the embedded broker's preset if `address` points at that broker.
fn preset_of(address: &str, configuration: &Configuration) -> Option<Preset> {
    let embedded = configuration
        .local_provider
        .as_ref()
        .filter(|broker| vm_name(address) == Some(broker.name.as_str()));
    embedded.and_then(|broker| broker.preset)
}

/// Looks for `option` in the query string `options`, and returns the name that was found. For a
/// prefetch option, `jms.prefetchPolicy.all` also matches, because it sets every prefetch size.
fn effective_option<'a>(options: &str, option: &'a str) -> Option<&'a str> {
    let has_option = |name: &str| {
        options
            .split('&')
            .any(|option| option.split('=').next() == Some(name))
    };
    let all = option
        .ends_with("Prefetch")
        .then_some("jms.prefetchPolicy.all");
    std::iter::once(option)
        .chain(all)
        .find(|name| has_option(name))
}

/// The URL scheme of the test kit's provider. The application treats `test://NAME` like `vm:`, and
/// `test://NAME/PATH` like the URL of a remote broker.
pub const TEST_SCHEME: &str = "test";

/// Returns the broker name of a `vm:` URL.
#[must_use]
pub fn vm_name(url: &str) -> Option<&str> {
    let (scheme, name) = url.split_once(':')?;
    let name = name.trim_matches('/');
    (scheme.eq_ignore_ascii_case("vm") || (scheme == TEST_SCHEME && !name.contains('/')))
        .then_some(name)
}

/// Describes a URL error without quoting the URL, which may be secret.
fn redacted_reason(error: &JmsError) -> String {
    match error {
        JmsError::Url(UrlError::Options(UrlOptionError::Unknown {
            nearest: Some(nearest),
            ..
        })) => {
            format!(" (unknown option; did you mean `{nearest}`?)")
        }
        JmsError::Url(UrlError::Options(UrlOptionError::Unknown { .. })) => {
            " (unknown option)".to_owned()
        }
        JmsError::Url(UrlError::Options(UrlOptionError::Value {
            option, expected, ..
        })) => {
            format!(" (option `{option}` must be {expected})")
        }
        _ => String::new(),
    }
}

/// A connection factory in a [`ValidationReport`](super::check::ValidationReport).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PlannedFactory {
    /// The bean name.
    pub name: String,
    /// The broker URL, without options and with secrets masked.
    pub url: String,
}

impl fmt::Display for PlannedFactory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "`{}`: {}", self.name, self.url)
    }
}

#[cfg(test)]
mod tests {
    use corriere_config::internal::DocumentInternals;

    use super::*;
    use crate::config::Document;

    fn read(text: &str) -> Configuration {
        Document::from_text("config.toml", text)
            .expect("valid TOML")
            .read(&[])
            .expect("valid configuration")
    }

    #[test]
    fn broker_preset_supplies_default_url_options_only_for_the_embedded_broker() {
        let preset = read("[broker]\nname = \"shop\"\npreset = \"activemq\"");
        for (url, expected) in [
            (
                "vm://shop",
                "vm://shop?jms.prefetchPolicy.queuePrefetch=1000&jms.prefetchPolicy.topicPrefetch=32766\
                 &jms.prefetchPolicy.boundedExtension=false",
            ),
            (
                "vm://shop?jms.clientID=a&jms.prefetchPolicy.queuePrefetch=5",
                "vm://shop?jms.clientID=a&jms.prefetchPolicy.queuePrefetch=5&jms.prefetchPolicy.topicPrefetch=32766\
                 &jms.prefetchPolicy.boundedExtension=false",
            ),
            (
                "vm://shop?jms.prefetchPolicy.all=3",
                "vm://shop?jms.prefetchPolicy.all=3&jms.prefetchPolicy.boundedExtension=false",
            ),
            (
                "vm://shop?jms.prefetchPolicy.all=3&jms.prefetchPolicy.boundedExtension=true",
                "vm://shop?jms.prefetchPolicy.all=3&jms.prefetchPolicy.boundedExtension=true",
            ),
            ("vm://another", "vm://another"),
            ("tcp://shop:61616", "tcp://shop:61616"),
        ] {
            assert_eq!(with_preset(url, &preset), expected);
            ConnectionFactory::from_url(&with_preset(url, &preset)).expect("valid URL");
        }
        assert_eq!(with_preset("vm://local", &read("[broker]")), "vm://local");
    }
}

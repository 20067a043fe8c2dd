//! Users from `simpleAuthenticationPlugin` and from JAAS properties files.

use std::collections::BTreeMap;

use anyhow::{Context, Result};
use base64::prelude::{BASE64_STANDARD, Engine};
use corriere_broker_net::security::{User, Users};
use corriere_core::encoding;

use super::properties::{read, read_properties};
use super::translator::{Translator, split_list};
use super::xml::Element;

const JAAS_PLUGINS: &str = "plugins/jaasAuthenticationPlugin|jaasDualAuthenticationPlugin";
const USERS_OPTION: &str = "org.apache.activemq.jaas.properties.user";
const GROUPS_OPTION: &str = "org.apache.activemq.jaas.properties.group";

pub(super) struct Account<'a> {
    source: &'a Element,
    name: String,
    password: Option<String>,
    pub(super) groups: Vec<String>,
}

/// An entry of a domain in `login.config`.
struct LoginModule {
    class: String,
    options: BTreeMap<String, String>,
}

impl Translator {
    /// Returns the accounts, or `None` if the broker has no plugin that checks passwords.
    pub(super) fn accounts<'a>(&mut self, broker: &'a Element) -> Option<Vec<Account<'a>>> {
        let (simple, jaas) = (
            broker.all("plugins/simpleAuthenticationPlugin"),
            broker.all(JAAS_PLUGINS),
        );
        if simple.is_empty() && jaas.is_empty() {
            return None;
        }

        if let [_, second, ..] = [simple.as_slice(), jaas.as_slice()].concat()[..] {
            let advice = "ActiveMQ asks only one authentication plugin, but the users of all can log in now; remove \
                          the others with `corriere user remove`";
            self.change(second, "", advice);
        }

        let mut accounts = Vec::new();
        for source in simple
            .into_iter()
            .flat_map(|plugin| plugin.all("users/authenticationUser"))
        {
            let name = self.text(source, "username").unwrap_or_default();
            let groups = split_list(&self.text(source, "groups").unwrap_or_default())
                .map(str::to_owned)
                .collect();
            accounts.push(Account {
                source,
                name,
                password: self.text(source, "password"),
                groups,
            });
        }

        for plugin in jaas {
            if plugin.name == "jaasDualAuthenticationPlugin" {
                self.change(
                    plugin,
                    "",
                    "TLS clients need a password too; see `broker.tls.certificate_login`",
                );
            }
            if let Err(error) = self.jaas_accounts(plugin, &mut accounts) {
                self.change(
                    plugin,
                    "",
                    format!("{error:#}; add its users with `corriere user add`"),
                );
            }
        }
        Some(accounts)
    }

    fn jaas_accounts<'a>(
        &mut self,
        plugin: &'a Element,
        accounts: &mut Vec<Account<'a>>,
    ) -> Result<()> {
        let domain = self
            .text(plugin, "configuration")
            .unwrap_or_else(|| "activemq-domain".to_owned());
        let file = self
            .overrides
            .get("java.security.auth.login.config")
            .map_or("login.config", String::as_str);
        let path = self.source_directory.join(file);
        let bytes = read(&path)?;
        let text = encoding::decode(&bytes, None)
            .with_context(|| format!("cannot read {}", path.display()))?;
        let modules = login_modules(&text, &domain)
            .with_context(|| format!("{} has no valid domain `{domain}`", path.display()))?;
        for LoginModule { class, options } in modules {
            if class != "org.apache.activemq.jaas.PropertiesLoginModule" {
                let advice = match class.rsplit('.').next() {
                    Some("LDAPLoginModule") => {
                        "configure `[broker.ldap]`, whose groups have the prefix `ldap:`"
                    }
                    Some("GuestLoginModule") => {
                        "anonymous access stays off; give those clients a user"
                    }
                    _ => "use local users, certificates, OIDC or LDAP",
                };
                self.change(
                    plugin,
                    "",
                    format!("the login module `{class}` is left out; {advice}"),
                );
                continue;
            }
            let known = [
                USERS_OPTION,
                GROUPS_OPTION,
                "baseDir",
                "debug",
                "reload",
                "decrypt",
                "algorithm",
            ];
            for name in options
                .keys()
                .filter(|name| !known.contains(&name.as_str()))
            {
                self.change(
                    plugin,
                    "",
                    format!("the option `{name}` of `{class}` is ignored"),
                );
            }
            let option = |name: &str, default: &str| {
                self.resolve(options.get(name).map_or(default, String::as_str), &[])
            };
            let directory = path.parent().unwrap_or(&path).join(option("baseDir", "")?);
            let users =
                read_properties(&directory.join(option(USERS_OPTION, "users.properties")?))?;
            // The file has a line for each group, not for each user.
            let members =
                read_properties(&directory.join(option(GROUPS_OPTION, "groups.properties")?))?;
            for (name, password) in users {
                let groups = members
                    .iter()
                    .filter(|(_, list)| split_list(list).any(|it| it == name));
                let groups = groups.map(|(group, _)| group.clone()).collect();
                accounts.push(Account {
                    source: plugin,
                    name,
                    password: Some(password),
                    groups,
                });
            }
        }
        Ok(())
    }

    pub(super) fn hash_passwords(&mut self, accounts: Vec<Account<'_>>) -> Result<Users> {
        let mut users = Users::default();
        for Account {
            source,
            name,
            password,
            groups,
        } in accounts
        {
            let password = match password {
                Some(password) if !password.is_empty() && !password.starts_with("ENC(") => password,
                _ => {
                    let advice = format!(
                        "`{name}` cannot log in, because the password is encrypted, empty or unknown; run \
                         `corriere user passwd {name}`"
                    );
                    self.change(source, "password", advice);
                    random_password()?
                }
            };
            if users.get(&name).is_some() {
                self.change(
                    source,
                    "",
                    format!("`{name}` is defined twice, and the last definition applies"),
                );
            }
            if let Err(error) =
                User::new(&password, groups).and_then(|user| users.insert(&name, user))
            {
                self.change(source, "", format!("a user is left out: {error}"));
            }
        }
        Ok(users)
    }
}

fn random_password() -> Result<String> {
    let mut bytes = [0; 32];
    getrandom::fill(&mut bytes).context("cannot generate a random password")?;
    Ok(BASE64_STANDARD.encode(bytes))
}

/// Returns the modules of `domain { CLASS FLAG NAME=VALUE ...; ... };`.
fn login_modules(text: &str, domain: &str) -> Option<Vec<LoginModule>> {
    let tokens = tokens(text)?;
    let start = tokens
        .windows(2)
        .position(|pair| pair[0] == domain && pair[1] == "{")?;
    let body = tokens[start + 2..].split(|token| *token == "}").next()?;
    let mut modules = Vec::new();
    for entry in body
        .split(|token| *token == ";")
        .filter(|entry| !entry.is_empty())
    {
        let mut options = BTreeMap::new();
        for option in entry.get(2..)?.chunks(3) {
            let &[name, "=", value] = option else {
                return None;
            };
            options.insert(name.to_owned(), value.trim_matches('"').to_owned());
        }
        modules.push(LoginModule {
            class: entry[0].to_owned(),
            options,
        });
    }
    Some(modules)
}

/// Splits a JAAS configuration into words, quoted strings and punctuation.
fn tokens(text: &str) -> Option<Vec<&str>> {
    let is_punctuation = |it: char| "{};=".contains(it);
    let mut tokens = Vec::new();
    let mut rest = text.trim_start();
    while !rest.is_empty() {
        if let Some(comment) = rest.strip_prefix("/*") {
            rest = comment.split_once("*/")?.1;
        } else if rest.starts_with("//") {
            rest = rest.split_once('\n').map_or("", |(_, next)| next);
        } else {
            let length = if let Some(quoted) = rest.strip_prefix('"') {
                quoted.find('"')? + 2
            } else if rest.starts_with(is_punctuation) {
                1
            } else {
                rest.find(|it: char| it.is_whitespace() || is_punctuation(it))
                    .unwrap_or(rest.len())
            };
            tokens.push(&rest[..length]);
            rest = &rest[length..];
        }
        rest = rest.trim_start();
    }
    Some(tokens)
}

//! Finds the configured beans that only listeners take as arguments. A send-only process does not
//! create these beans.

use std::collections::BTreeSet;

use crate::beans::{BeanArgument, BeanRequest, BeanType};
use crate::config::Configuration;
use crate::listener::ListenerDef;
use crate::middleware::{KeyStore, Middleware};

/// A `[beans.NAME]` table with a known type.
#[derive(Clone, Debug)]
pub(crate) struct ConfiguredBean {
    pub(crate) name: String,
    pub(crate) bean_type: &'static BeanType,
}

impl ConfiguredBean {
    fn provides(&self, request: BeanRequest) -> bool {
        self.bean_type.provided_types().contains(&request)
    }
}

/// Returns the beans that only listeners depend on, either directly or through other beans.
pub(crate) fn worker_beans(
    configuration: &Configuration,
    listeners: &[ListenerDef],
) -> Vec<ConfiguredBean> {
    let type_named = |name: &str| BeanType::all().find(|found| found.name == name);
    let mut beans = Vec::new();
    for (name, table) in configuration.beans.iter() {
        if let Some(bean_type) = type_named(&table.bean_type.value) {
            beans.push(ConfiguredBean {
                name: name.to_owned(),
                bean_type,
            });
        }
    }

    let mut of_listeners = BTreeSet::new();
    for listener in listeners {
        add_taken(listener.beans, &beans, &mut of_listeners);
    }
    for (index, bean) in beans.iter().enumerate() {
        if bean.provides(BeanRequest::of::<dyn Middleware>())
            || bean.provides(BeanRequest::of::<dyn KeyStore>())
        {
            of_listeners.insert(index);
            add_taken(bean.bean_type.arguments, &beans, &mut of_listeners);
        }
    }

    let mut of_others = BTreeSet::new();
    for (index, bean) in beans.iter().enumerate() {
        if !of_listeners.contains(&index) || bean.bean_type.is_converter() {
            of_others.insert(index);
            add_taken(bean.bean_type.arguments, &beans, &mut of_others);
        }
    }
    for table in configuration.message_converters.values() {
        if let Some(converter) = type_named(&table.converter_type.value) {
            add_taken(converter.arguments, &beans, &mut of_others);
        }
    }

    of_listeners
        .difference(&of_others)
        .map(|index| beans[*index].clone())
        .collect()
}

/// Finds the beans that `arguments` depend on, directly or through other beans, and adds their
/// indices to `taken`.
fn add_taken(arguments: &[BeanArgument], beans: &[ConfiguredBean], taken: &mut BTreeSet<usize>) {
    for argument in arguments {
        for request in argument.requests {
            let candidates = beans
                .iter()
                .enumerate()
                .filter(|(_, bean)| bean.provides(*request));
            let selected =
                argument.select(candidates.map(|(index, bean)| (bean.name.as_str(), index)));
            if let Some(index) = selected
                && taken.insert(index)
            {
                add_taken(beans[index].bean_type.arguments, beans, taken);
            }
        }
    }
}

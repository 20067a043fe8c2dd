//! Declared and virtual destinations.

use corriere_core::DestinationPattern;
use corriere_core::virtual_topics::DEFAULT_PREFIX;

use super::output::{array, quote};
use super::translator::Translator;
use super::xml::Element;

const DEFAULT_TOPICS: &str = "VirtualTopic.>";

pub(super) struct VirtualTopics {
    pub(super) prefix: String,
    pub(super) topics: String,
}

/// One target of a composite destination.
struct Route<'a> {
    composite: &'a Element,
    source: DestinationPattern,
    target: DestinationPattern,
}

impl Translator {
    /// Returns the virtual topics that the new broker has.
    pub(super) fn routing(&mut self, broker: &Element) -> Vec<VirtualTopics> {
        for destination in self.destinations(broker, "destinations") {
            self.append(
                broker.first("destinations").unwrap_or(broker),
                "destinations",
                quote(&destination.to_string()),
            );
        }
        let mut virtual_topics = vec![VirtualTopics {
            prefix: DEFAULT_PREFIX.to_owned(),
            topics: DEFAULT_TOPICS.to_owned(),
        }];
        let always_on = "`VirtualTopic.>` is always a virtual topic; check that no client uses such names otherwise";
        let (uses_defaults, is_mirrored) = (
            self.flag(broker, "useVirtualTopics"),
            self.is_set(broker, "useMirroredQueues"),
        );
        // Explicit interceptors replace the ones that those two attributes control.
        let Some(interceptors) = broker.first("destinationInterceptors") else {
            if uses_defaults == Some(false) {
                self.change(broker, "useVirtualTopics", always_on);
            }
            if is_mirrored {
                self.mirror(broker);
            }
            return virtual_topics;
        };

        let has_cache = broker
            .first("plugins/virtualSelectorCacheBrokerPlugin")
            .is_some();
        let mut has_defaults = false;
        for element in
            interceptors.all("virtualDestinationInterceptor/virtualDestinations/virtualTopic")
        {
            if let Some(added) = self.virtual_topic(element, has_cache) {
                has_defaults |= added.prefix == DEFAULT_PREFIX
                    && [DEFAULT_TOPICS, ">"].contains(&added.topics.as_str());
                virtual_topics.push(added);
            }
        }
        if !has_defaults {
            self.change(interceptors, "", always_on);
        }
        let mut routes = Vec::new();
        for composite in interceptors
            .all("virtualDestinationInterceptor/virtualDestinations/compositeQueue|compositeTopic")
        {
            self.composite(composite, &mut routes);
        }
        self.report_merging_routes(&routes);
        for mirror in interceptors.all("mirroredQueue") {
            self.mirror(mirror);
        }
        virtual_topics
    }

    fn virtual_topic(&mut self, element: &Element, has_cache: bool) -> Option<VirtualTopics> {
        let topics = if element.peek("name").is_some() {
            self.text(element, "name")?
        } else {
            ">".to_owned()
        };
        let prefix = self
            .text(element, "prefix")
            .unwrap_or_else(|| DEFAULT_PREFIX.to_owned());
        if self
            .text(element, "postfix")
            .is_some_and(|postfix| !postfix.is_empty())
        {
            self.change(
                element,
                "postfix",
                "is not available, so consumers must use queue names without it",
            );
        }

        let mut lines = format!("topic = {}\nprefix = {}", quote(&topics), quote(&prefix));
        if self.is_set(element, "selectorAware") {
            lines.push_str("\nselector_aware = true");
            let advice = "a queue remembers the selectors of its past consumers, also across restarts, and keeps \
                          their messages; delete the queues that are no longer used";
            if has_cache {
                self.note(element, "selectorAware", advice);
            } else {
                self.change(element, "selectorAware", advice);
            }
        }
        let table = self.new_table("virtual_topics", &topics);
        self.set(element, &table, lines);
        Some(VirtualTopics { prefix, topics })
    }

    fn composite<'a>(&mut self, composite: &'a Element, routes: &mut Vec<Route<'a>>) {
        let mut rules = Vec::new();
        let unfiltered = self.destinations(composite, "forwardTo");
        let selects_everything = !unfiltered.is_empty();
        if selects_everything {
            rules.push((composite, unfiltered, String::new()));
        }

        for filter in composite.all("forwardTo/filteredDestination") {
            let targets = self.patterns(filter);
            match self.text(filter, "selector") {
                Some(selector) => rules.push((
                    filter,
                    targets,
                    format!("\nselector = {}", quote(&selector)),
                )),
                None => self.change(filter, "", "is left out; expected a `selector`"),
            }
        }

        // With `sendWhenNotMatched`, ActiveMQ ignores `forwardOnly`.
        let keeps_unselected = self.is_set(composite, "sendWhenNotMatched");
        let forward_only = self.flag(composite, "forwardOnly") != Some(false) || keeps_unselected;
        if forward_only && !selects_everything && !keeps_unselected {
            let advice = "a message that no filter selects stays in the source instead of being dropped; consume it \
                          there, or limit the source with `max_messages` and `full_policy = \"drop_oldest\"`";
            self.change(composite, "", advice);
        }

        for source in self.patterns_in(composite, "name", composite.name == "compositeTopic") {
            let (kind, name) = (
                source.as_destination().kind().scheme(),
                source.as_destination().name(),
            );
            for (element, targets, selector) in &rules {
                let table = self.new_table("forwards", name);
                let to = array(targets.iter().map(ToString::to_string));
                let lines = format!(
                    "{kind} = {}\nto = {to}{selector}\nforward_only = {forward_only}",
                    quote(name)
                );
                self.set(element, &table, lines);
                for target in targets {
                    routes.push(Route {
                        composite,
                        source: source.clone(),
                        target: target.clone(),
                    });
                }
            }
        }
    }

    /// Reports the composite destinations whose messages can reach one destination twice.
    fn report_merging_routes(&mut self, routes: &[Route<'_>]) {
        for start in routes {
            let mut reached = vec![&start.source];
            let mut next = 0;
            while let Some(current) = reached.get(next).copied() {
                next += 1;
                for route in routes
                    .iter()
                    .filter(|it| it.source.overlaps(current.as_destination()))
                {
                    if reached.contains(&&route.target) {
                        let target = &route.target;
                        let advice = format!(
                            "`{target}` gets one copy, even if several routes select a message"
                        );
                        self.change(start.composite, "", advice);
                    } else {
                        reached.push(&route.target);
                    }
                }
            }
        }
    }

    fn mirror(&mut self, element: &Element) {
        let prefix = self
            .text(element, "prefix")
            .unwrap_or_else(|| "VirtualTopic.Mirror.".to_owned());
        let postfix = self.text(element, "postfix").unwrap_or_default();
        let table = self.new_table("forwards", "mirror");
        let to = array([format!("topic://{prefix}{{name}}{postfix}")]);
        self.set(
            element,
            &table,
            format!("queue = \">\"\nto = {to}\nforward_only = false"),
        );
    }
}

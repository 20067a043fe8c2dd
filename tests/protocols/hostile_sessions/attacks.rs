//! The attacks, described without reference to a protocol.

use std::fmt;

use corriere_core::schedule::{CRON, DELAY, PERIOD, REPEAT};
use corriere_tests::random::Random;

use crate::MIB;

/// The size that [`Action::StartHuge`] declares, which is just below the default frame size limit.
pub(super) const HUGE_BYTES: usize = 90_000_000;
pub(super) const TRICKLE_BYTES: usize = 60_000;

/// A queue or topic. A temporary one belongs to the connection and is created on first use.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Place {
    pub(super) is_topic: bool,
    pub(super) is_temporary: bool,
    pub(super) name: String,
}

impl Place {
    pub(super) fn queue(name: &str) -> Self {
        Self {
            is_topic: false,
            is_temporary: false,
            name: name.to_owned(),
        }
    }

    /// Returns `queue` or `topic`.
    pub(super) fn kind(&self) -> &'static str {
        if self.is_topic { "topic" } else { "queue" }
    }

    fn child(&self, suffix: impl fmt::Display) -> Self {
        Self {
            name: format!("{}.{suffix}", self.name),
            ..self.clone()
        }
    }
}

#[derive(Clone)]
pub(super) struct Outgoing {
    pub(super) to: Place,
    pub(super) body_bytes: usize,
    pub(super) is_persistent: bool,
    pub(super) properties: Vec<(&'static str, String)>,
}

impl Outgoing {
    pub(super) fn to(to: Place) -> Self {
        Self {
            to,
            body_bytes: 1,
            is_persistent: false,
            properties: Vec::new(),
        }
    }

    pub(super) fn body(&self) -> String {
        "x".repeat(self.body_bytes)
    }
}

pub(super) enum Action {
    /// Sends a text message, in the latest transaction if there is one.
    Send(Outgoing),
    /// Asks for as many messages as possible, and never acknowledges them.
    Subscribe {
        to: Place,
        selector: Option<String>,
        is_durable: bool,
    },
    /// Begins a transaction, and leaves the earlier ones open.
    Begin,
    /// Commits or rolls back the latest transaction. Another must begin before the next send.
    End { commits: bool },
    /// Sends a small request that takes much more memory once it is inflated or parsed.
    Bomb(Place),
    /// Starts a message of [`HUGE_BYTES`] that never ends.
    StartHuge(Place),
    /// Adds [`TRICKLE_BYTES`] to that message.
    Trickle,
}

pub(super) struct Attack {
    name: &'static str,
    pub(super) user: &'static str,
    /// The number of concurrent connections.
    pub(super) connections: u64,
    /// How many times each connection is dropped and replaced.
    pub(super) logins: u64,
    /// Whether the attacker reads from its sockets.
    pub(super) reads: bool,
    /// The destination and the delivery mode of the attack's messages.
    base: Outgoing,
    count: usize,
    /// Returns the action with the given index.
    action: fn(&Outgoing, usize) -> Action,
}

/// The name, the maximum number of connections, the number of actions on each, and the action with
/// a given index.
type Recipe = (&'static str, u64, usize, fn(&Outgoing, usize) -> Action);

const RECIPES: &[Recipe] = &[
    ("destinations", 2, 100_000, |base, n| {
        Action::Send(Outgoing {
            to: base.to.child(n),
            ..base.clone()
        })
    }),
    ("consumers", 2, 100_000, |base, n| {
        subscribe(base.to.clone(), Some(format!("n = {n}")))
    }),
    ("durables", 2, 100_000, |base, _| Action::Subscribe {
        to: Place {
            is_topic: true,
            ..base.to.clone()
        },
        selector: None,
        is_durable: true,
    }),
    ("transactions", 2, 100_000, |base, n| {
        if n % 2 == 0 {
            Action::Begin
        } else {
            Action::Send(base.clone())
        }
    }),
    ("uncommitted", 4, 2_000, |base, n| {
        if n == 0 {
            Action::Begin
        } else {
            sized(base, 256 * 1024)
        }
    }),
    ("unacknowledged", 4, 2_000, |base, n| {
        if n < 10 {
            subscribe(base.to.clone(), None)
        } else {
            sized(base, 256 * 1024)
        }
    }),
    // Each of these transactions takes a long step to end. The last one is open at the close.
    ("large_transactions", 2, 17_000, |base, n| match n % 6_000 {
        0 => Action::Begin,
        5_999 => Action::End { commits: n < 6_000 },
        _ => Action::Send(base.clone()),
    }),
    ("abandoned_backlogs", 2, 10_000, |base, n| match n {
        0 => subscribe(base.to.clone(), None),
        _ => Action::Send(base.clone()),
    }),
    ("large_messages", 2, 100, |base, _| sized(base, 8 * MIB)),
    ("small_messages", 4, 1_000_000, |base, _| {
        Action::Send(base.clone())
    }),
    ("fan_out", 2, 100_000, |base, n| {
        if n < 900 {
            subscribe(base.to.clone(), None)
        } else {
            Action::Send(base.clone())
        }
    }),
    ("deep_wildcards", 2, 10_000, |base, n| {
        subscribe(base.to.child(format!("{n}{}", ".*".repeat(490))), None)
    }),
    ("wildcards_times_queues", 2, 4_000, |base, n| match n % 2 {
        0 => subscribe(base.to.child(">"), None),
        _ => Action::Send(Outgoing {
            to: base.to.child(n),
            ..base.clone()
        }),
    }),
    ("composites", 2, 1_000, |base, n| {
        let members: String = (0..60)
            .map(|member| format!(",{}://eve.{member}", base.to.kind()))
            .collect();
        let to = if n < 100 {
            base.to.child(format!("{n},eve.>"))
        } else {
            base.to.child(format!("0{members}"))
        };
        if n < 100 {
            subscribe(to, None)
        } else {
            Action::Send(Outgoing { to, ..base.clone() })
        }
    }),
    ("like", 2, 104, |base, n| match n {
        0..100 => subscribe(
            base.to.clone(),
            Some(format!("p LIKE '%{}b%' OR n = '{n}'", "_".repeat(250))),
        ),
        100..103 => with(base, &[("p", &"a".repeat(60_000))]),
        _ => with(base, &[("p", &"a".repeat(MIB))]),
    }),
    ("long_selectors", 2, 2_000, |base, n| match n % 2 {
        0 => subscribe(
            base.to.clone(),
            Some(format!("{}{n} < 0", "1*".repeat(10_000))),
        ),
        _ => Action::Send(base.clone()),
    }),
    ("groups", 2, 100_000, |base, n| match n {
        0..10 => subscribe(base.to.clone(), None),
        _ => with(base, &[("JMSXGroupID", &n.to_string())]),
    }),
    ("impossible_cron", 4, 500, |base, _| {
        with(base, &[(CRON, "* * 31 2,4,6,9,11 *")])
    }),
    ("rapid_schedules", 2, 200, |base, _| {
        with(base, &[(PERIOD, "1"), (REPEAT, "-1")])
    }),
    ("distant_schedules", 2, 100_000, |base, _| {
        with(base, &[(DELAY, "9000000000000")])
    }),
    ("bombs", 2, 30, |base, _| Action::Bomb(base.to.clone())),
    ("partial_frames", 8, 600, |base, n| {
        if n == 0 {
            Action::StartHuge(base.to.clone())
        } else {
            Action::Trickle
        }
    }),
    ("idle_connections", 80, 1, |base, _| {
        subscribe(base.to.clone(), None)
    }),
    ("reconnects", 16, 2, |base, n| {
        if n == 0 {
            subscribe(base.to.clone(), None)
        } else {
            sized(base, 1_000)
        }
    }),
];

fn subscribe(to: Place, selector: Option<String>) -> Action {
    Action::Subscribe {
        to,
        selector,
        is_durable: false,
    }
}

fn sized(base: &Outgoing, body_bytes: usize) -> Action {
    Action::Send(Outgoing {
        body_bytes,
        ..base.clone()
    })
}

fn with(base: &Outgoing, properties: &[(&'static str, &str)]) -> Action {
    let properties = properties
        .iter()
        .map(|(name, value)| (*name, (*value).to_owned()))
        .collect();
    Action::Send(Outgoing {
        properties,
        ..base.clone()
    })
}

impl Attack {
    pub(super) fn generate(
        random: &mut Random,
        user: &'static str,
        has_temporary_destinations: bool,
    ) -> Self {
        let mut recipe = random.pick(RECIPES);
        if let Ok(name) = std::env::var("CORRIERE_ATTACK") {
            recipe = RECIPES
                .iter()
                .find(|it| it.0 == name)
                .expect("CORRIERE_ATTACK names an attack");
        }

        let &(name, connections, count, action) = recipe;
        // Temporary destinations are all that `guest` may use, but forbidden requests must be cheap
        // too.
        let is_temporary = has_temporary_destinations && random.one_in(5) == (user == "eve");
        let to = Place {
            is_topic: random.one_in(2),
            is_temporary,
            name: format!("eve.{}", random.below(3)),
        };
        Self {
            name,
            user,
            connections: random.between(connections.div_ceil(2), connections),
            logins: match name {
                "reconnects" => 1_000,
                "large_transactions" | "abandoned_backlogs" => 10,
                _ => 1,
            },
            reads: random.one_in(2),
            base: Outgoing {
                is_persistent: random.one_in(2),
                ..Outgoing::to(to)
            },
            count,
            action,
        }
    }

    pub(super) fn actions(&self) -> impl Iterator<Item = Action> {
        (0..self.count).map(|index| (self.action)(&self.base, index))
    }
}

impl fmt::Display for Attack {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            name,
            user,
            connections,
            base,
            ..
        } = self;
        let temporary = if base.to.is_temporary {
            "temporary "
        } else {
            ""
        };
        let reading = if self.reads { "" } else { ", not reading" };
        write!(
            f,
            "{user} {name} ({temporary}{}, {connections} connections{reading})",
            base.to.kind()
        )
    }
}

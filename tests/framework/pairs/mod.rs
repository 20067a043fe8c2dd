//! Crosses each place where user code runs with each acknowledgement mode and each ending.
//!
//! A case runs one listener over three inputs. The code at the case's place sends a numbered note
//! each time that it runs. Every call for the second input has the case's ending. The [`ledger`]
//! then checks that no note and no input has vanished.
//!
//! Two test binaries include this module. Each defines `Extra`, a further argument of the handlers,
//! which is how one of them adds an `Inbox`.

mod ledger;
mod user_code;

use std::sync::Arc;

use corriere::ApplicationBuilder;
use corriere::prelude::*;
use corriere_container::listener::AckMode;
use corriere_tests::client_helpers::HANG_TIMEOUT;
use futures_util::{StreamExt, stream};
use tokio::time::timeout;

use self::ledger::{Ledger, Ledgers};
use self::user_code::Hooks;

const INPUTS: [u32; 3] = [1, 2, 3];
/// The input whose calls have the case's [`Ending`].
const SPECIAL_INPUT: u32 = 2;

/// Where the user's code sends its note.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Place {
    Handler,
    /// A plain `fn`. After a timeout, it sends again while a later call runs.
    BlockingHandler,
    Batch,
    MiddlewareBefore,
    MiddlewareAfter,
    /// A handler that middleware calls again after a failure. The middleware sends too.
    RetriedHandler,
    /// A handler whose failure middleware hides. The middleware sends too.
    ParkedHandler,
    OnSuccess,
    ErrorHandler,
    /// A task with the handler's session. After a failure, it sends while a later call runs.
    SpawnedTask,
    /// The callback of a transacted template's `execute`.
    Execute,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Ending {
    Success,
    Error,
    Panic,
    Timeout,
    /// The listener stops gracefully during the call, and then starts again.
    Stop,
}

#[derive(Clone, Copy, Debug)]
struct Case {
    place: Place,
    mode: AckMode,
    is_idempotent: bool,
    ending: Ending,
}

/// Returns every combination of a place, a mode and an ending, with and without `idempotent`.
fn cases() -> Vec<Case> {
    let places = [
        Place::Handler,
        Place::BlockingHandler,
        Place::Batch,
        Place::MiddlewareBefore,
        Place::MiddlewareAfter,
        Place::RetriedHandler,
        Place::ParkedHandler,
        Place::OnSuccess,
        Place::ErrorHandler,
        Place::SpawnedTask,
        Place::Execute,
    ];
    let modes = [
        AckMode::Auto,
        AckMode::Client,
        AckMode::DupsOk,
        AckMode::Individual,
        AckMode::Transacted,
        AckMode::Manual,
    ];
    let endings = [
        Ending::Success,
        Ending::Error,
        Ending::Panic,
        Ending::Timeout,
        Ending::Stop,
    ];

    let mut cases = Vec::new();
    for place in places {
        for mode in modes {
            for is_idempotent in [false, true] {
                cases.extend(endings.map(|ending| Case {
                    place,
                    mode,
                    is_idempotent,
                    ending,
                }));
            }
        }
    }
    cases
}

/// An application in which the cases run.
pub(crate) struct Table {
    pub(crate) app: Application,
    ledgers: Bean<Ledgers>,
    has_inbox: bool,
}

impl Table {
    /// Starts the application. `has_inbox` says whether `Extra` is an `Inbox`.
    pub(crate) async fn start(builder: ApplicationBuilder, has_inbox: bool) -> Self {
        let ledgers = Ledgers::default();
        let app = builder
            .listeners([])
            .set("templates.plain.receive_timeout", -1)
            .set("templates.atomic.transacted", true)
            .bean(ledgers.clone())
            .named_middleware("hooks", Hooks(ledgers.clone()))
            .error_handler(Hooks(ledgers))
            .start()
            .await
            .unwrap();
        Self {
            ledgers: app.bean_by_type().unwrap(),
            app,
            has_inbox,
        }
    }

    /// Runs the cases, and panics if any has broken a rule. `flush` must wait until the committed
    /// sends have reached their queues.
    pub(crate) async fn run(&self, concurrency: usize, flush: impl AsyncFn()) {
        let runs = cases()
            .into_iter()
            .enumerate()
            .map(|(number, case)| self.run_case(format!("case{number}"), case, &flush));
        let results: Vec<_> = stream::iter(runs)
            .buffer_unordered(concurrency)
            .collect()
            .await;
        let violations = results.concat();
        assert!(violations.is_empty(), "{}", violations.join("\n"));
    }

    /// Returns the rules that `case` has broken.
    async fn run_case(&self, name: String, case: Case, flush: impl AsyncFn()) -> Vec<String> {
        let plain: JmsTemplate = self.app.bean("plain").unwrap();
        let atomic = self.app.bean("atomic").unwrap();
        let ledger = Ledger::new(&name, case, self.has_inbox, plain.clone(), atomic);
        let ledger = Arc::new(ledger);
        self.ledgers.add(&name, Arc::clone(&ledger));

        let inputs = plain.to(&*name).convert_and_send_batch(&INPUTS);
        inputs.await.unwrap();
        let registry = self.app.listener_registry();
        let container = match registry.register(listener(&name, case)).await {
            Ok(()) => registry.get(&name).unwrap(),
            Err(error) if self.is_refused(case) && error.to_string().contains("manual") => {
                return Vec::new();
            }
            Err(error) => return vec![format!("{case:?}: {error}")],
        };

        let calls = async {
            if case.ending == Ending::Stop {
                ledger.wait_for_call_to_stop().await;
                container.stop().await;
                container.restart().await.unwrap();
            }
            ledger.wait_for_last_calls().await;
            ledger.close().await;
        };
        let has_stalled = timeout(HANG_TIMEOUT, calls).await.is_err();
        container.stop().await;
        flush().await;

        let notes = drain(&plain, &ledger.note_queue).await;
        let waiting = drain(&plain, &name).await;
        let dead = drain(&plain, &format!("DLQ.{name}")).await;
        let mut violations = ledger.check(&notes, &waiting, &dead);
        violations.extend(has_stalled.then(|| "the listener has stalled".to_owned()));
        Vec::from_iter(violations.iter().map(|it| format!("{case:?}: {it}")))
    }

    fn is_refused(&self, case: Case) -> bool {
        case.mode == AckMode::Manual
            && (case.is_idempotent || case.place == Place::Batch || self.has_inbox)
    }
}

fn listener(name: &str, case: Case) -> ListenerDef {
    let mut listener = match case.place {
        Place::BlockingHandler => user_code::blocking::DEF,
        Place::Batch => user_code::batch::DEF,
        _ => user_code::single::DEF,
    };
    // The first delivery is pipelined, and the redelivery is settled alone.
    listener = listener
        .with_id(name)
        .queue(name)
        .set("ack", case.mode.to_string())
        .set("redelivery.maximum_redeliveries", 1)
        .set("redelivery.initial_delay", "0s");

    if case.is_idempotent {
        listener = listener.set("idempotent.key", "JMSMessageID");
    }
    if case.ending == Ending::Timeout {
        listener = listener.set("timeout", "50ms");
    }
    if user_code::needs_middleware(case.place) {
        listener = listener.set("middleware", "hooks");
    }
    listener
}

async fn drain(template: &JmsTemplate, queue: &str) -> Vec<u32> {
    let mut numbers = Vec::new();
    while let Some(number) = template.receive_and_convert_from(queue).await.unwrap() {
        numbers.push(number);
    }
    numbers
}

//! Runs a scenario: starts its instances, takes its steps, and lets simulated time pass.

use std::sync::Arc;
use std::time::Duration;

use corriere::core::{AcknowledgeMode, Consumer, SendOptions, Session};
use corriere::prelude::*;
use corriere_broker::BrokerConfig;
use corriere_tests::application_helpers::application_builder;
use corriere_tests::broker_helpers::TestBroker;
use corriere_tests::client_helpers::queue;
use tokio::time::sleep;

use super::handler::{Simulation, listener};
use super::model::Model;
use super::network::Network;
use super::rules::{self, Observation, Verdict};
use super::scenario::{LISTENER, Scenario, Script, Step};

/// How far the manual clock can be behind the runtime's clock.
const TICK: Duration = Duration::from_millis(500);
/// No scenario needs this many calls.
const MAX_CALLS: usize = 1_000;
/// How long the service is still observed when its work is done.
const FINAL_REST: Duration = Duration::from_secs(25);

/// Returns the first broken rule, with the settings and the history.
pub(super) fn run(scenario: &Scenario) -> Verdict {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    runtime
        .enable_time()
        .start_paused(true)
        .build()
        .unwrap()
        .block_on(async {
            let mut driver = Driver::new(scenario).await;
            let verdict = Box::pin(driver.run(scenario)).await;

            let history = driver.simulation.model().history.join("\n");
            verdict.map_err(|violation| {
                format!(
                    "{violation}\n{}\n{history}",
                    scenario.settings.configuration()
                )
            })
        })
}

struct Driver {
    broker: TestBroker,
    session: Session,
    simulation: Arc<Simulation>,
    running: Vec<Instance>,
}

struct Instance {
    id: usize,
    application: Application,
    network: Arc<Network>,
}

impl Driver {
    async fn new(scenario: &Scenario) -> Self {
        let broker = TestBroker::with_config(BrokerConfig::default());
        let simulation = Simulation::new(Model::new(scenario.settings), broker.clock.clone());
        let dead_letters = broker
            .consumer(AcknowledgeMode::Auto, &queue("DLQ.in"))
            .await;
        tokio::spawn(record_dead_letters(dead_letters, Arc::clone(&simulation)));
        tokio::spawn(move_manual_clock(Arc::clone(&simulation)));
        Self {
            session: broker.session(AcknowledgeMode::Auto).await,
            broker,
            simulation,
            running: Vec::new(),
        }
    }

    async fn run(&mut self, scenario: &Scenario) -> Verdict {
        for _ in 0..scenario.instances {
            self.start_instance().await;
        }
        for step in &scenario.steps {
            self.take(step).await?;
        }

        while self.simulation.model().has_work_to_do() {
            if self.simulation.model().calls.len() > MAX_CALLS {
                return Err("the work never ends".to_owned());
            }
            self.wait(secs(1)).await?;
        }
        self.wait(FINAL_REST).await
    }

    async fn take(&mut self, step: &Step) -> Verdict {
        if !matches!(step, Step::Send(_)) {
            // The model could not tell the order of an event and a call in the same millisecond.
            sleep(Duration::from_millis(1)).await;
            while self.simulation.model().has_call_event_now() {
                sleep(Duration::from_millis(1)).await;
            }
        }

        match *step {
            Step::Send(ref script) => self.send(script).await,
            Step::Wait(duration) => self.wait(duration).await?,
            Step::Pause(position) => {
                let Instance {
                    id, application, ..
                } = &self.running[position];
                self.simulation.model().on_paused(*id);
                application
                    .service()
                    .listener(LISTENER)
                    .unwrap()
                    .pause()
                    .await
                    .unwrap();
            }
            Step::Resume(position) => {
                let Instance {
                    id, application, ..
                } = &self.running[position];
                self.simulation.model().on_resumed(*id);
                application
                    .service()
                    .listener(LISTENER)
                    .unwrap()
                    .resume()
                    .await
                    .unwrap();
            }
            Step::Deploy {
                instance,
                is_rolling,
            } => self.deploy(instance, is_rolling).await?,
            Step::Disconnect(position, duration) => {
                let Instance { id, network, .. } = &self.running[position];
                // A message that is lost twice degrades the health, which other tests cover.
                if self.simulation.model().instances[*id]
                    .reconnects_at
                    .is_none()
                {
                    self.simulation.model().on_disconnected(*id, duration);
                    network.cut(duration).await;
                }
            }
            Step::ExhaustPool(duration) => self.simulation.model().on_pool_exhausted(duration),
        }
        Ok(())
    }

    async fn send(&self, script: &Script) {
        let id = self.simulation.model().on_sent(script.clone());
        let mut message = Message::from_text(id.to_string());
        if let Some(group) = script.group {
            message
                .set_property("JMSXGroupID", group.to_string())
                .unwrap();
        }
        self.session
            .send(&queue("in"), &message, &SendOptions::default())
            .await
            .unwrap();
    }

    async fn start_instance(&mut self) {
        let id = self.simulation.model().on_started();
        let network = Network::to(&self.broker.broker);
        let configuration = self.simulation.model().settings.configuration();
        let builder = application_builder(&configuration)
            .clock(self.broker.clock.clone())
            .url(network.url())
            .listeners(listener(Arc::clone(&self.simulation), id));
        let application = Box::pin(builder.start()).await.unwrap();
        self.running.push(Instance {
            id,
            application,
            network,
        });
    }

    async fn deploy(&mut self, position: usize, is_rolling: bool) -> Verdict {
        if is_rolling {
            self.start_instance().await;
        }

        let old = self.running.remove(position);
        self.simulation
            .model()
            .record(format_args!("instance {} begins to stop", old.id));
        let stopping = tokio::spawn(old.application.stop());
        while !stopping.is_finished() {
            self.wait(secs(1)).await?;
        }
        self.simulation.model().on_stopped(old.id);

        if !is_rolling {
            self.start_instance().await;
        }
        Ok(())
    }

    /// Lets `duration` pass, and checks the rules whenever the service is at rest.
    async fn wait(&self, duration: Duration) -> Verdict {
        for _ in 0..duration.as_secs() {
            sleep(secs(1)).await;
            self.simulation.model().verdict.clone()?;
            for instance in &self.running {
                if self.simulation.model().is_check_due() {
                    let observation = Observation::of(&instance.application).await;
                    rules::check_at_rest(&self.simulation.model(), instance.id, &observation)?;
                }
            }
        }
        Ok(())
    }
}

async fn move_manual_clock(simulation: Arc<Simulation>) {
    loop {
        sleep(TICK).await;
        // Locking the model advances the manual clock.
        drop(simulation.model());
    }
}

async fn record_dead_letters(consumer: Consumer, simulation: Arc<Simulation>) {
    while let Ok(Some(letter)) = consumer.receive().await {
        simulation
            .model()
            .on_dead_letter(letter.text().unwrap().parse().unwrap());
    }
}

//! The listener under test, which follows the script in each message and records its calls.

use std::sync::Mutex;

use corriere::prelude::*;

use super::history::{Call, CallResult, History, Output};
use super::scenario::{Action, Ending, Failure, Script};

#[jms_listener(queue = "in")]
pub(super) async fn follow_script(
    script: Script,
    delivery: Delivery,
    template: Bean<JmsTemplate>,
    history: Bean<Mutex<History>>,
) -> Result<Option<Reply<Output>>, ListenerError> {
    let call = Recorder::begin(&history, script.id, &delivery);
    for &action in &script.actions {
        perform(action, &template, &call)
            .await
            .inspect_err(|error| call.refuse(error))?;
    }

    if call.earlier_failures() < script.failures {
        call.end(CallResult::Failed);
        match script.failure {
            Failure::Error => return Err(ListenerError::redeliver("scripted failure")),
            // Unlike `panic!`, this prints no backtrace.
            Failure::Panic => std::panic::resume_unwind(Box::new("scripted panic")),
            Failure::Hang => std::future::pending().await,
        }
    }

    let (result, reply) = match script.ending {
        Ending::NoReply => (CallResult::Succeeded, None),
        Ending::Acknowledge => {
            // The ack can take effect even if the call then fails or times out.
            call.end(CallResult::Acknowledging);
            delivery.acknowledge().await?;
            (CallResult::Succeeded, None)
        }
        Ending::Reply => (
            CallResult::Succeeded,
            Some(Reply::new(call.output(true)).to("out")),
        ),
        Ending::InvalidReply => (
            CallResult::Failed,
            Some(Reply::new(call.output(true)).to("out.>")),
        ),
    };
    call.end(result);
    Ok(reply)
}

async fn perform(
    action: Action,
    template: &JmsTemplate,
    call: &Recorder<'_>,
) -> Result<(), TemplateError> {
    match action {
        Action::Yield => tokio::task::yield_now().await,
        Action::Forward => {
            _ = template
                .convert_and_send_to("out", &call.output(true))
                .await?;
        }
        Action::SendBatch => {
            _ = template
                .to("out")
                .convert_and_send_batch(&[call.output(true)])
                .await?;
        }
        Action::SendDetached => {
            _ = template
                .detached()
                .convert_and_send_to("out", &call.output(false))
                .await?;
        }
        Action::Request => {
            // The scenario's clock runs fast.
            let template = template.with_reply_timeout(secs(1_000_000));
            let _: bool = template
                .to("out")
                .convert_send_and_receive(&call.output(false))
                .await?;
        }
    }
    Ok(())
}

struct Recorder<'a> {
    history: &'a Mutex<History>,
    message: usize,
    call: usize,
}

impl<'a> Recorder<'a> {
    fn begin(history: &'a Mutex<History>, message: usize, delivery: &Delivery) -> Self {
        let calls = &mut history.lock().unwrap().calls;
        let delivery_count = delivery.delivery_count() as usize;
        // A cancelled call keeps this result.
        calls.push(Call {
            message,
            delivery_count,
            outputs: Vec::new(),
            result: CallResult::TimedOut,
        });
        Self {
            history,
            message,
            call: calls.len() - 1,
        }
    }

    fn earlier_failures(&self) -> usize {
        self.history
            .lock()
            .unwrap()
            .calls_of(self.message)
            .filter(|call| call.result == CallResult::Failed)
            .count()
    }

    fn output(&self, joins_transaction: bool) -> Output {
        let outputs = &mut self.history.lock().unwrap().calls[self.call].outputs;
        let output = Output {
            message: self.message,
            call: self.call,
            index: outputs.len(),
            joins_transaction,
        };
        outputs.push(output);
        output
    }

    fn refuse(&self, error: &TemplateError) {
        self.end(CallResult::Refused(error.to_string()));
    }

    fn end(&self, result: CallResult) {
        self.history.lock().unwrap().calls[self.call].result = result;
    }
}

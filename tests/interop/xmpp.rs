//! Tests the XMPP acceptor with slixmpp.

use std::process::Command;

use corriere::prelude::*;
use corriere_broker::internal::BrokerInternals;
use corriere_core::Destination;
use corriere_tests::application_helpers::application_builder;
use corriere_tests::broker_helpers::vm_factory;
use corriere_tests::certificates::Certificates;
use corriere_tests::client_helpers::wait_until;
use tokio::sync::mpsc::unbounded_channel;

use crate::external::{address, output_of};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs python3-slixmpp"]
async fn slixmpp_reaches_a_listener_and_sees_the_message_of_a_template_in_the_room() {
    let files = Certificates::generate();
    let config = format!(
        "[broker]\nname = 'helpdesk'\nlisten = ['xmpp://127.0.0.1:0']\ntls.certificate = '{}'\n\
         users.ada.password = 'right'\npermissions.support = {{ topic = 'support', read = ['*'], write = ['*'] }}",
        files.path("valid")
    );
    let (sender, mut received) = unbounded_channel();
    let listener = ListenerDef::new("support", async move |question: String| {
        drop(sender.send(question));
    });
    let listener = listener.topic("support").set("message_converter", "text");
    let app = application_builder(&config)
        .add_listener(listener)
        .start()
        .await
        .unwrap();
    let (broker, support) = (
        app.broker().unwrap(),
        Destination::topic("support").unwrap(),
    );
    let template = JmsTemplate::builder(vm_factory(broker, ""))
        .build()
        .unwrap();
    wait_until("the listener has subscribed", || {
        broker.consumers().len() == 1
    })
    .await;

    let mut command = Command::new("/usr/bin/python3");
    command
        .arg("interop/python/xmpp_client.py")
        .arg(address(&app, "xmpp"))
        .arg(files.path("ca"));
    let mut client = tokio::task::spawn_blocking(move || output_of(&command));
    tokio::select! {
        question = received.recv() => assert_eq!(question.unwrap(), "Where is <order> 7 & 8?"),
        output = &mut client => panic!("the client ended early: {output:?}"),
    }
    template
        .to(support)
        .send(&Message::from_text("It's on its way to Zürich"))
        .await
        .unwrap();
    assert_eq!(client.await.unwrap().trim(), "ok");
}

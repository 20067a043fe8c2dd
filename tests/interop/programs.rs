//! Checks that typical Java programs and Rust code exchange messages with all headers and
//! properties intact.

use corriere::core::message::{MapBody, StreamBody};
use corriere::core::{Body, DeliveryMode, Destination, Message, Value};
use corriere_tests::client_helpers::wait_until;

use crate::java::run;
use crate::test_broker::TestBroker;

/// The expected output of `JmsReceiver` for the messages sent by `JmsSender`. The message that is
/// sent last appears first, because it has the highest priority.
const EXPECTED_OUTPUT: &str = "\
text with everything
  persistent, priority 7, delivery 1
  JMSCorrelationID = correlation
  JMSReplyTo = queue://replies
  JMSType = type
  property aBoolean = Boolean true
  property aByte = Byte -128
  property aDouble = Double -2.25
  property aFloat = Float 1.5
  property aLong = Long 9223372036854775807
  property aShort = Short 32767
  property anInt = Integer -2147483648
  property headname = String remoteB
text ActiveMQ Text Message!
  not persistent, priority 4, delivery 1
map
  MapMessage = String ActiveMQ Map Message!
  boolean = Boolean true
  long = Long 123456
  short = Short 0
  not persistent, priority 4, delivery 1
stream
  String ActiveMQ stream Message!
  Boolean false
  Long 1234567890
  not persistent, priority 4, delivery 1
object ActiveMQ Object Message__18__false
  not persistent, priority 4, delivery 1
bytes e5ad97e88a82e6b688e681af
  not persistent, priority 4, delivery 1
receiver test stop
";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Java and ActiveMQ; run `cargo xtask interop`"]
async fn messages_exchanged_between_java_clients_arrive_unchanged() {
    let broker = TestBroker::start("java-to-java", "").await;
    assert_eq!(
        run("JmsSender", &[broker.url(), "ActiveMQ.Demo"])
            .await
            .expect_success(),
        "sender test stop\n"
    );
    assert_eq!(
        run("JmsReceiver", &[broker.url(), "ActiveMQ.Demo", "6"])
            .await
            .expect_success(),
        EXPECTED_OUTPUT
    );
    let stats = broker.stats("ActiveMQ.Demo");
    assert_eq!(
        (stats.enqueued, stats.acknowledged, stats.redelivered),
        (6, 6, 0),
        "{stats:?}"
    );
    broker.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Java and ActiveMQ; run `cargo xtask interop`"]
async fn messages_sent_from_java_to_rust_arrive_unchanged() {
    let broker = TestBroker::start("java-to-us", "").await;
    run("JmsSender", &[broker.url(), "ActiveMQ.Demo"])
        .await
        .expect_success();

    let everything = broker.receive("ActiveMQ.Demo").await;
    assert_eq!(everything.as_text().unwrap(), Some("with everything"));
    let properties: Vec<_> = everything
        .properties()
        .iter()
        .map(|(name, value)| (name, value.clone()))
        .collect();
    for (name, value) in [
        ("aBoolean", Value::Boolean(true)),
        ("aByte", Value::Byte(i8::MIN)),
        ("aShort", Value::Short(i16::MAX)),
        ("anInt", Value::Int(i32::MIN)),
        ("aLong", Value::Long(i64::MAX)),
        ("aFloat", Value::Float(1.5)),
        ("aDouble", Value::Double(-2.25)),
        ("headname", Value::from("remoteB")),
    ] {
        assert!(
            properties.contains(&(name, value)),
            "{name} of {properties:?}"
        );
    }
    assert_eq!(properties.len(), 8, "{properties:?}");
    let headers = everything.headers();
    assert_eq!(
        (headers.delivery_mode, headers.priority.level()),
        (DeliveryMode::Persistent, 7)
    );
    assert_eq!(headers.correlation_id.as_deref(), Some("correlation"));
    assert_eq!(
        headers.reply_to,
        Some(Destination::queue("replies").unwrap())
    );
    assert_eq!(headers.message_type.as_deref(), Some("type"));
    assert_eq!(
        headers.destination,
        Some(Destination::queue("ActiveMQ.Demo").unwrap())
    );
    assert!(
        headers.message_id.is_some() && headers.timestamp.0 > 0 && headers.expiration.is_none()
    );

    let text = broker.receive("ActiveMQ.Demo").await;
    assert_eq!(text.as_text().unwrap(), Some("ActiveMQ Text Message!"));
    assert_eq!(text.headers().delivery_mode, DeliveryMode::NonPersistent);
    assert!(text.properties().is_empty(), "{:?}", text.properties());

    let map = broker.receive("ActiveMQ.Demo").await;
    let map = map.as_map().unwrap();
    assert_eq!(map.len(), 4);
    assert_eq!(map.get("boolean"), Some(&Value::Boolean(true)));
    assert_eq!(map.get("short"), Some(&Value::Short(0)));
    assert_eq!(map.get("long"), Some(&Value::Long(123_456)));
    assert_eq!(
        map.get("MapMessage"),
        Some(&Value::from("ActiveMQ Map Message!"))
    );

    let stream = broker.receive("ActiveMQ.Demo").await;
    let values: Vec<_> = stream.as_stream().unwrap().iter().cloned().collect();
    let expected = [
        Value::from("ActiveMQ stream Message!"),
        Value::Boolean(false),
        Value::Long(1_234_567_890),
    ];
    assert_eq!(values, expected);

    // An object body is exposed as opaque Java serialisation data.
    let object = broker.receive("ActiveMQ.Demo").await;
    let bytes = object.as_object().unwrap().as_bytes();
    assert_eq!(bytes[..4], [0xac, 0xed, 0x00, 0x05]);

    let bytes = broker.receive("ActiveMQ.Demo").await;
    assert_eq!(
        **bytes.as_bytes().unwrap().as_bytes(),
        *"字节消息".as_bytes()
    );
    broker.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Java and ActiveMQ; run `cargo xtask interop`"]
async fn messages_sent_from_rust_to_java_arrive_unchanged() {
    let broker = TestBroker::start("us-to-java", "").await;
    let template = broker.template();
    let mut everything = Message::from_text("with everything");
    for (name, value) in [
        ("aBoolean", Value::Boolean(true)),
        ("aByte", Value::Byte(i8::MIN)),
        ("aShort", Value::Short(i16::MAX)),
        ("anInt", Value::Int(i32::MIN)),
        ("aLong", Value::Long(i64::MAX)),
        ("aFloat", Value::Float(1.5)),
        ("aDouble", Value::Double(-2.25)),
        ("headname", Value::from("remoteB")),
    ] {
        everything.set_property(name, value).unwrap();
    }
    everything.headers_mut().correlation_id = Some("correlation".into());
    everything.headers_mut().reply_to = Some(Destination::queue("replies").unwrap());
    everything.headers_mut().message_type = Some("type".into());
    template
        .to("ActiveMQ.Demo")
        .priority(7)
        .send(&everything)
        .await
        .unwrap();

    let mut map = MapBody::new();
    map.set("boolean", true)
        .unwrap()
        .set("short", 0_i16)
        .unwrap()
        .set("long", 123_456_i64)
        .unwrap();
    map.set("MapMessage", "ActiveMQ Map Message!").unwrap();
    let mut stream = StreamBody::new();
    stream
        .push("ActiveMQ stream Message!")
        .push(false)
        .push(1_234_567_890_i64);
    for message in [
        Message::from_text("ActiveMQ Text Message!"),
        Message::from_map(map),
        Message::from_stream(stream),
        Message::from_bytes("字节消息".as_bytes().to_vec()),
    ] {
        let non_persistent = template
            .to("ActiveMQ.Demo")
            .delivery_mode(DeliveryMode::NonPersistent);
        non_persistent.send(&message).await.unwrap();
    }
    let object =
        "object ActiveMQ Object Message__18__false\n  not persistent, priority 4, delivery 1\n";
    let received = run("JmsReceiver", &[broker.url(), "ActiveMQ.Demo", "5"])
        .await
        .expect_success();
    assert_eq!(received, EXPECTED_OUTPUT.replace(object, ""));
    broker.stop().await;
}

/// The forwarded messages include an object message, whose serialised body the Rust code passes on
/// unchanged.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Java and ActiveMQ; run `cargo xtask interop`"]
async fn rust_client_forwards_messages_between_java_clients_without_changing_them() {
    let broker = TestBroker::start("java-by-us-to-java", "").await;
    run("JmsSender", &[broker.url(), "in"])
        .await
        .expect_success();
    for _ in 0..6 {
        let message = broker.receive("in").await;
        let (mode, priority) = (
            message.headers().delivery_mode,
            message.headers().priority.level(),
        );
        broker
            .template()
            .to("out")
            .delivery_mode(mode)
            .priority(priority)
            .send(&message)
            .await
            .unwrap();
    }

    assert_eq!(
        run("JmsReceiver", &[broker.url(), "out", "6"])
            .await
            .expect_success(),
        EXPECTED_OUTPUT
    );
    broker.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Java and ActiveMQ; run `cargo xtask interop`"]
async fn plain_jms_producer_can_send_to_corriere() {
    let broker = TestBroker::start("plain-producer", "").await;
    let sent = run("PlainProducer", &[broker.url(), "myQueue"])
        .await
        .expect_success();
    let message = broker.receive("myQueue").await;
    assert_eq!(message.as_text().unwrap(), Some("the expected body"));
    assert_eq!(
        message.property::<String>("headname").unwrap().as_deref(),
        Some("remoteB")
    );
    let id = message.headers().message_id.as_ref().unwrap().to_string();
    assert_eq!(sent, format!("sent {id}\n"));
    broker.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Java and ActiveMQ; run `cargo xtask interop`"]
async fn spring_jms_template_can_send_and_receive_messages() {
    let broker = TestBroker::start("spring-template", "").await;
    let expected = "default hello\nby name other\nconverted 8 both\nnothing null\nnothing null\n";
    assert_eq!(
        run("TemplateApp", &[broker.url(), "both", "HelloWorldQueue"])
            .await
            .expect_success(),
        expected
    );

    run("TemplateApp", &[broker.url(), "send", "HelloWorldQueue"])
        .await
        .expect_success();
    let message = broker.receive("HelloWorldQueue").await;
    let map = message.as_map().unwrap();
    assert_eq!(map.len(), 2);
    assert_eq!(
        (map.get("id"), map.get("info")),
        (Some(&Value::from("7")), Some(&Value::from("信息")))
    );

    let Body::Map(body) = message.body().clone() else {
        panic!("{message:?}")
    };
    broker
        .template()
        .to("HelloWorldQueue")
        .send(&Message::from_map(body))
        .await
        .unwrap();
    let received = run("TemplateApp", &[broker.url(), "receive", "HelloWorldQueue"])
        .await
        .expect_success();
    assert_eq!(received, "received 7 \\u4fe1\\u606f\n");
    broker.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Java and ActiveMQ; run `cargo xtask interop`"]
async fn spring_application_runs_against_corriere() {
    let broker = TestBroker::start("spring-application", "").await;
    let output = run("SpringApp", &[broker.url()]).await.expect_success();
    let expected = "listener got hello\nreply re:hello\nselector listener got ruby\nbrowse app.sel 1\nmap {k=1}\nOK\n";
    assert_eq!(output, expected);
    broker.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Java and ActiveMQ; run `cargo xtask interop`"]
async fn persistent_java_message_survives_restart() {
    let directory = tempfile::tempdir().unwrap();
    let data = format!("data_directory = {:?}", directory.path().to_str().unwrap());
    let broker = TestBroker::start("java-restart", &data).await;
    run("JmsSender", &[broker.url(), "ActiveMQ.Demo"])
        .await
        .expect_success();
    broker.stop().await;

    let broker = TestBroker::start("java-restart", &data).await;
    let stats = broker.stats("ActiveMQ.Demo");
    assert_eq!((stats.recovered, stats.pending), (1, 1), "{stats:?}");
    // Only the last of the six messages is persistent.
    let received = run("JmsReceiver", &[broker.url(), "ActiveMQ.Demo", "1"])
        .await
        .expect_success();
    let first: String = EXPECTED_OUTPUT
        .split_inclusive('\n')
        .take_while(|line| *line != "text ActiveMQ Text Message!\n")
        .collect();
    assert_eq!(received, first + "receiver test stop\n");
    broker.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Java and ActiveMQ; run `cargo xtask interop`"]
async fn java_client_is_notified_when_the_broker_stops() {
    let broker = TestBroker::start("stopping-under-java", "").await;
    let url = broker.url().to_owned();
    let stopping = async {
        broker
            .template()
            .convert_and_send_to("work", "the first of two")
            .await
            .unwrap();
        wait_until("the first message is acknowledged", || {
            broker.stats("work").acknowledged > 0
        })
        .await;
        broker.stop().await;
    };
    let arguments = [url.as_str(), "work", "2"];
    let (result, ()) = tokio::join!(run("JmsReceiver", &arguments), stopping);
    assert_eq!(result.status.code(), Some(3), "{result:?}");
    assert!(
        result.stdout.ends_with("the connection is lost\n"),
        "{}",
        result.stdout
    );
}

//! Tests password authentication and TLS with the Java client.

use corriere::Application;
use corriere::broker::BrokerAccess;
use corriere_tests::certificates::Certificates;

use crate::java;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Java and the ActiveMQ client"]
async fn java_client_connects_only_with_valid_passwords_and_certificates() {
    let files = Certificates::generate();
    let mut brokers = Vec::new();
    for certificate in ["valid", "expired", "untrusted", "other-host"] {
        let builder = Application::without_config()
            .set("broker.name", format!("tls-{certificate}"))
            .set(
                "broker.listen",
                vec![
                    "nio://127.0.0.1:0",
                    "ssl://127.0.0.1:0?needClientAuth=false",
                    "ssl://127.0.0.1:0",
                ],
            )
            .set("broker.users.ada.password", "right")
            .set("broker.permissions.orders.queue", "orders")
            .set("broker.permissions.orders.read", vec!["*"])
            .set("broker.permissions.orders.write", vec!["*"])
            .set("broker.tls.certificate", files.path(certificate))
            .set("broker.tls.client_ca", files.path("ca"));
        brokers.push(builder.listeners([]).start().await.unwrap());
    }

    let [plain, tls, mutual] = brokers[0].listen_urls().try_into().unwrap();
    let [expired, untrusted, other_host] =
        [1, 2, 3].map(|index| brokers[index].listen_urls().remove(1));
    for version in ["TLSv1.2", "TLSv1.3"] {
        // With TLS 1.3, Java learns of a rejected client certificate asynchronously, and the
        // exception text varies.
        let alert = |name| {
            if version == "TLSv1.2" {
                name
            } else {
                "Exception"
            }
        };
        let cases: [([&str; 4], &str); _] = [
            ([&plain, "right", "", "orders"], "sent by ada"),
            (
                [&plain, "wrong", "", "orders"],
                "JMSSecurityException: user name or password is invalid",
            ),
            (
                [&plain, "right", "", "payroll"],
                "JMSSecurityException: user `ada` has no write permission",
            ),
            ([&tls, "right", "", "orders"], "sent by ada"),
            (
                [&mutual, "right", &files.path("valid"), "orders"],
                "sent by ada",
            ),
            (
                [&mutual, "wrong", &files.path("valid"), "orders"],
                "JMSSecurityException",
            ),
            (
                [&mutual, "right", "", "orders"],
                alert("certificate_required"),
            ),
            (
                [&mutual, "right", &files.path("expired"), "orders"],
                alert("certificate_expired"),
            ),
            (
                [&mutual, "right", &files.path("untrusted"), "orders"],
                alert("certificate_required"),
            ),
            ([&expired, "right", "", "orders"], "validity check failed"),
            (
                [&untrusted, "right", "", "orders"],
                "unable to find valid certification path",
            ),
            (
                [&other_host, "right", "", "orders"],
                "No subject alternative names matching",
            ),
        ];
        let ca = files.path("ca");
        let arguments: Vec<_> = [version, &ca]
            .into_iter()
            .chain(cases.iter().flat_map(|case| case.0))
            .collect();
        let output = java::run("SecureClient", &arguments).await.expect_success();
        println!("{output}");
        assert_eq!(output.lines().count(), cases.len());
        for (line, (case, expected)) in output.lines().zip(cases) {
            assert!(line.contains(expected), "{case:?}: {line}");
        }
    }
}

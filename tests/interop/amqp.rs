//! Tests Qpid Proton against a broker with users, TLS and a journal. The protocol tests are in
//! `broker/protocols/amqp`.

use std::process::Command;

use corriere_tests::admin_client::admin_application;
use corriere_tests::certificates::Certificates;

use crate::external::{address, output_of};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs python3-qpid-proton"]
async fn amqp_client_authenticates_over_tls_and_its_message_survives_a_restart() {
    let (certificates, directory) = (Certificates::generate(), tempfile::tempdir().unwrap());
    let config = format!(
        "listen = ['amqps://127.0.0.1:0']
         data_directory = '{data}'
         tls = {{ certificate = '{pem}', private_key = '{pem}' }}
         users.shop = {{ password = 'secret', groups = ['shop'] }}
         permissions.orders = {{ queue = 'orders', read = ['shop'], write = ['shop'] }}",
        data = directory.path().display(),
        pem = certificates.path("valid"),
    );
    for phase in ["BeforeRestart", "AfterRestart"] {
        let app = admin_application(&config)
            .set("broker.name", "amqp-restart")
            .start()
            .await
            .unwrap();
        let arguments = [
            "interop/python/amqp_security.py",
            &address(&app, "amqps"),
            &certificates.path("ca"),
            phase,
        ];
        output_of(Command::new("/usr/bin/python3").args(arguments));
        app.stop().await;
    }
}

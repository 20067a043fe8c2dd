//! Tests login against OpenLDAP and a real OIDC provider, and with client certificates.

use std::fs;
use std::io::{BufRead, BufReader};
use std::net::{SocketAddr, TcpStream};
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use corriere::Application;
use corriere::broker::BrokerAccess;
use corriere_core::{Connection, ConnectionFactory, JmsError};
use corriere_tests::admin_client::{AdminClient, admin_application};
use corriere_tests::certificates::Certificates;
use corriere_tests::client_helpers::{HANG_TIMEOUT, wait_until};
use corriere_tests::free_port;
use corriere_tests::http_client::agent;
use corriere_tests::process::CloseStdinOnDrop;
use serde_json::Value;
use tempfile::TempDir;

use crate::external::{address, output_of};
use crate::java;

const ENTRIES: &str = r"dn: o=test
objectClass: organization

dn: cn=Ada (Countess)\, Lovelace,o=test
objectClass: inetOrgPerson
sn: Lovelace
uid: Ada
userPassword: right

dn: cn=Bob,o=test
objectClass: inetOrgPerson
sn: Bob
uid: bob
userPassword: right

dn: cn=Eve,o=test
objectClass: inetOrgPerson
sn: Eve
uid: eve
userPassword: right

dn: cn=ops,o=test
objectClass: groupOfNames
member: cn=Ada (Countess)\, Lovelace,o=test

dn: cn=staff,o=test
objectClass: posixGroup
gidNumber: 1
memberUid: bob

dn: cn=admins,o=test
objectClass: groupOfNames
member: cn=Eve,o=test
";

/// An OpenLDAP server that, like Active Directory, accepts a bind with an empty password as
/// anonymous.
struct Directory {
    _process: CloseStdinOnDrop,
    url: String,
    _data: TempDir,
}

impl Directory {
    fn start(files: &Certificates) -> Self {
        let data = tempfile::tempdir().unwrap();
        let (path, identity) = (data.path().display(), files.path("valid"));
        let (config, entries) = (format!("{path}/slapd.conf"), format!("{path}/entries.ldif"));
        let schemas = ["core", "cosine", "inetorgperson", "nis"];
        let includes = schemas
            .map(|name| format!("include /etc/ldap/schema/{name}.schema\n"))
            .concat();
        let settings = format!(
            "modulepath /usr/lib/ldap\nmoduleload back_mdb\nallow bind_anon_dn\n\
             TLSCertificateFile {identity}\nTLSCertificateKeyFile {identity}\n\
             database mdb\nsuffix o=test\nrootdn cn=root,o=test\nrootpw root\ndirectory {path}\n\
             access to * by anonymous auth\n"
        );
        fs::write(&config, includes + &settings).unwrap();
        fs::write(&entries, ENTRIES).unwrap();
        output_of(Command::new("/usr/sbin/slapadd").args(["-f", &config, "-l", &entries]));

        // The server exits if another process takes the port first.
        for _ in 0..5 {
            let address = SocketAddr::from(([127, 0, 0, 1], free_port()));
            let url = format!("ldap://{address}");
            let script = r#"exec 3<&0; (read -r _ <&3; kill $$) & exec /usr/sbin/slapd -d 0 -f "$0" -h "$1""#;
            let mut command = Command::new("sh");
            let mut process = CloseStdinOnDrop(
                command
                    .args(["-c", script, &config, &url])
                    .stdin(Stdio::piped())
                    .spawn()
                    .unwrap(),
            );
            let deadline = std::time::Instant::now() + HANG_TIMEOUT;
            while process.0.try_wait().unwrap().is_none() && std::time::Instant::now() < deadline {
                if TcpStream::connect(address).is_ok() {
                    return Self {
                        _process: process,
                        url,
                        _data: data,
                    };
                }
                std::thread::sleep(Duration::from_millis(20));
            }
        }
        panic!("cannot start slapd");
    }

    /// Returns the broker's settings for this directory. With `ca`, the broker uses `StartTLS`.
    fn settings(&self, files: &Certificates) -> String {
        format!(
            "[broker.ldap]\nurl = '{}'\nca = '{}'\nbind_dn = 'cn=root,o=test'\nbind_password = 'root'
             user_base = 'o=test'\ngroup_base = 'o=test'\n",
            self.url,
            files.path("ca")
        )
    }

    fn delete(&self, dn: &str) {
        output_of(Command::new("ldapdelete").args([
            "-x",
            "-H",
            &self.url,
            "-D",
            "cn=root,o=test",
            "-w",
            "root",
            dn,
        ]));
    }
}

/// Starts the npm package `oidc-provider`, and returns its URL.
fn start_provider() -> (CloseStdinOnDrop, String) {
    let mut command = Command::new("node");
    command
        .arg("interop/node/oidc-provider.mjs")
        .current_dir(env!("CARGO_MANIFEST_DIR"));
    let mut process = CloseStdinOnDrop(
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap(),
    );
    let lines = BufReader::new(process.0.stdout.as_mut().unwrap()).lines();
    let issuer = lines
        .map_while(Result::ok)
        .find(|line| line.starts_with("http://"));
    (
        process,
        issuer.expect("the provider did not start; run `cargo xtask interop` to install it"),
    )
}

fn token(issuer: &str, resource: &str) -> String {
    let agent = agent();
    let request = agent.post(format!(
        "{}/token",
        issuer.replace("://", "://shop:secret@")
    ));
    let mut response = request
        .send_form([("grant_type", "client_credentials"), ("resource", resource)])
        .unwrap();
    response.body_mut().read_json::<Value>().unwrap()["access_token"]
        .as_str()
        .unwrap()
        .to_owned()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Java, slapd, python3-qpid-proton and the npm packages"]
async fn java_client_logs_in_with_a_certificate_a_token_and_a_directory_password() {
    let files = Certificates::generate();
    let (directory, (_provider, issuer)) = (Directory::start(&files), start_provider());
    let (ca, valid, shop) = (files.path("ca"), files.path("valid"), files.path("shop"));
    let groups = "['cert:ops', 'oidc:ops', 'ldap:ops', 'ldap:staff']";
    let config = format!(
        "listen = ['ssl://127.0.0.1:0?needClientAuth=false', 'amqps://127.0.0.1:0']
         permissions.orders = {{ queue = 'orders', read = {groups}, write = {groups} }}
         monitor_groups = ['ldap:ops']
         tls = {{ certificate = '{valid}', client_ca = '{ca}', certificate_login = true }}
         oidc = {{ issuer = '{issuer}', audience = 'mq', groups_claim = 'realm_access.roles' }}
         {}",
        directory.settings(&files)
    );
    let app = admin_application(&config).start().await.unwrap();
    let [brief, other, rs256, ps256, es256] = ["brief", "other", "rs256", "ps256", "es256"]
        .map(|name| token(&issuer, &format!("urn:{name}")));
    let forged = format!(
        "{}.{}",
        rs256.rsplit_once('.').unwrap().0,
        other.rsplit_once('.').unwrap().1
    );
    // The token `brief` lasts one second.
    tokio::time::sleep(Duration::from_secs(1)).await;

    let cases: [([&str; 3], &str); _] = [
        (["", "", &shop], "sent by cert:shop"),
        (
            ["", "", ""],
            "JMSSecurityException: user name or password is invalid",
        ),
        (["", &rs256, ""], "sent by oidc:shop"),
        (["any", &ps256, ""], "sent by oidc:shop"),
        (["", &es256, &shop], "sent by oidc:shop"),
        (
            ["", &brief, ""],
            "JMSSecurityException: the access token has expired",
        ),
        (
            ["", &forged, ""],
            "JMSSecurityException: the access token is not signed by a key",
        ),
        (
            ["", &other, ""],
            "JMSSecurityException: the audience of the access token is not",
        ),
        (["ada", "right", ""], "sent by ldap:ada"),
        (["ADA", "right", ""], "sent by ldap:ada"),
        (["bob", "right", ""], "sent by ldap:bob"),
        (
            ["eve", "right", ""],
            "JMSSecurityException: user `ldap:eve` has no write permission",
        ),
        (
            ["ada", "wrong", ""],
            "JMSSecurityException: user name or password is invalid",
        ),
        (
            ["ada", "", ""],
            "JMSSecurityException: user name or password is invalid",
        ),
        (
            ["nobody", "right", ""],
            "JMSSecurityException: user name or password is invalid",
        ),
    ];
    let url = &app.listen_urls()[0];
    let mut arguments = vec![ca.as_str()];
    for (credentials, _) in cases {
        arguments.push(url);
        arguments.extend(credentials);
    }
    let output = java::run("LoginClient", &arguments).await.expect_success();
    assert_eq!(output.lines().count(), cases.len(), "{output}");
    for (line, (case, expected)) in output.lines().zip(cases) {
        assert!(line.contains(expected), "{case:?}: {line}");
    }

    let amqp = format!("amqps://{}", address(&app, "amqps"));
    let arguments = ["interop/python/amqp_certificate.py", &amqp, &ca, &shop];
    assert_eq!(
        output_of(Command::new("/usr/bin/python3").args(arguments)),
        "cert:shop\n"
    );
    for (user, password, status) in [
        ("ada", "right", 200),
        ("eve", "right", 403),
        ("ada", "wrong", 401),
    ] {
        assert_eq!(
            AdminClient::new(&app)
                .as_user(user, password)
                .call("GET connections", "")
                .0,
            status
        );
    }
}

/// Connects as `user`. Errors that the broker reports later are added to `errors`.
async fn connect(
    app: &Application,
    user: &str,
    errors: &Arc<Mutex<String>>,
) -> Result<Connection, JmsError> {
    let factory =
        ConnectionFactory::from_url(&app.listen_urls()[0])?.with_credentials(user, "right");
    let errors = Arc::clone(errors);
    factory
        .set_exception_listener(move |error| errors.lock().unwrap().push_str(&error.to_string()));
    factory.create_connection().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs slapd and ldap-utils"]
async fn change_in_the_directory_disconnects_only_the_affected_users() {
    let files = Certificates::generate();
    let directory = Directory::start(&files);
    let config = format!(
        "listen = ['tcp://127.0.0.1:0']\n{}refresh_interval = '200ms'",
        directory.settings(&files)
    );
    let (app, errors) = (
        admin_application(&config).start().await.unwrap(),
        Arc::default(),
    );
    let bystander = connect(&app, "ada", &errors).await.unwrap();
    for (user, dn, error) in [
        (
            "bob",
            "cn=staff,o=test",
            "the user's LDAP entry or groups have changed",
        ),
        (
            "eve",
            "cn=Eve,o=test",
            "the user was removed from the LDAP directory",
        ),
    ] {
        let connection = connect(&app, user, &errors).await.unwrap();
        directory.delete(dn);
        wait_until("the connection closes", || !connection.is_open()).await;
        assert!(errors.lock().unwrap().contains(error), "{errors:?}");
    }
    connect(&app, "eve", &errors).await.unwrap_err();
    assert!(bystander.is_open());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs slapd"]
async fn directory_logins_are_cached_and_guesses_are_throttled_in_any_spelling() {
    let files = Certificates::generate();
    let directory = Directory::start(&files);
    let config = format!("{}refresh_interval = '1h'", directory.settings(&files));
    let app = admin_application(&config).start().await.unwrap();
    let status = |user, password: &str| {
        AdminClient::new(&app)
            .as_user(user, password)
            .call("GET queues", "")
            .0
    };
    assert_eq!(status("ada", "right"), 200);
    drop(directory);
    assert_eq!([status("ada", "right"), status("bob", "right")], [200, 503]);
    // Guesses against the cache count although the directory is down.
    assert!(
        (0..30).all(|_| status("ada", "old") == 401),
        "a repeated password is not a guess"
    );
    assert!((0..1_000).any(|guess| status("ada", &format!("wrong-{guess}")) == 429));
    assert!((0..3).any(|guess| status("aDa", &format!("other-{guess}")) == 429));
}

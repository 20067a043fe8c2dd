//! `corriere migrate`

mod activemq;

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use serde_json::Value;
use tempfile::{TempDir, tempdir};

use crate::support::{Server, corriere, finish};

struct Migration {
    /// The settings, without comments and empty lines.
    settings: String,
    /// One `LINE SUBJECT: ADVICE` for each change.
    changes: Vec<String>,
    /// Everything that the command has printed.
    output: String,
}

impl Migration {
    /// Writes `broker.toml` in `directory`, and checks the file and the exit code.
    #[track_caller]
    fn run(directory: &Path, arguments: &str) -> Self {
        let result = corriere(directory, &format!("migrate --json {arguments}"))
            .output()
            .unwrap();
        let output = String::from_utf8([result.stdout, result.stderr].concat()).unwrap();
        let json: Value = serde_json::from_str(output.lines().next().unwrap()).expect(&output);
        let configuration = json["configuration"].as_str().expect(&output);
        fs::write(directory.join("broker.toml"), configuration).unwrap();
        finish(
            &mut corriere(directory, "check --config broker.toml"),
            "",
            0,
        );

        let mut changes = Vec::new();
        for finding in json["findings"]
            .as_array()
            .unwrap()
            .iter()
            .filter(|it| it["severity"] == "change")
        {
            let [subject, advice] = ["subject", "advice"].map(|key| finding[key].as_str().unwrap());
            changes.push(format!("{} {subject}: {advice}", finding["line"]));
        }
        assert_eq!(
            result.status.code(),
            Some(i32::from(!changes.is_empty())),
            "{output}"
        );
        let lines = configuration
            .lines()
            .map(|line| line.split('#').next().unwrap().trim_end());
        let settings = lines
            .filter(|line| !line.is_empty())
            .collect::<Vec<_>>()
            .join("\n");
        Self {
            settings,
            changes,
            output,
        }
    }

    #[track_caller]
    fn assert_has(&self, settings: &str) {
        assert!(
            self.settings.contains(settings),
            "expected\n{settings}\nin\n{}",
            self.settings
        );
    }

    /// Checks that there is exactly one change for each prefix, in this order.
    #[track_caller]
    fn assert_changes(&self, prefixes: &[&str]) {
        assert_eq!(self.changes.len(), prefixes.len(), "{:#?}", self.changes);
        for (change, prefix) in self.changes.iter().zip(prefixes) {
            assert!(
                change.starts_with(prefix),
                "expected `{prefix}` in {:#?}",
                self.changes
            );
        }
    }
}

#[track_caller]
fn migrate(xml: &str) -> (TempDir, Migration) {
    let directory = tempdir().unwrap();
    fs::write(directory.path().join("activemq.xml"), xml).unwrap();
    let migration = Migration::run(directory.path(), "activemq.xml");
    (directory, migration)
}

#[test]
fn example_in_the_guide_is_what_the_command_prints() {
    let guide = include_str!("../../../../../docs/broker/activemq-migration.md");
    let [xml, toml] = ["xml\n", "toml\n"].map(|language| {
        guide
            .split("```")
            .find_map(|it| it.strip_prefix(language))
            .unwrap()
    });
    let (_directory, migration) = migrate(xml);
    assert_eq!(migration.settings, toml.trim().replace("\n\n", "\n"));
    migration
        .assert_changes(&["7 <transportConnector> uri: listens on 127.0.0.1 instead of 0.0.0.0"]);
    assert!(
        migration
            .output
            .contains("the drain does not move retained messages"),
        "{}",
        migration.output
    );
}

#[test]
fn placeholders_come_from_the_command_line_files_and_defaults() {
    let directory = tempdir().unwrap();
    let xml = r#"<beans>
        <bean class="a.PropertyPlaceholderConfigurer">
          <property name="locations"><list><value>file:${activemq.conf}/a.properties</value></list></property>
        </bean>
        <broker brokerName="${shop.name}" useJmx="false">
          <systemUsage><systemUsage><memoryUsage><memoryUsage limit="${shop.memory:2 g}"/></memoryUsage></systemUsage></systemUsage>
        </broker></beans>"#;
    fs::write(directory.path().join("activemq.xml"), xml).unwrap();
    fs::write(
        directory.path().join("a.properties"),
        "shop.name = shop-${shop.city}\nshop.city = rome",
    )
    .unwrap();
    let migration = Migration::run(directory.path(), "activemq.xml -D shop.city=milan");
    migration.assert_has("name = \"shop-milan\"");
    migration.assert_has("memory_limit = \"2GiB\"");
    migration.assert_changes(&[]);
}

#[test]
fn whatever_is_not_translated_is_reported_with_its_line() {
    let (_directory, migration) = migrate(
        r#"<beans><bean class="a.PropertyPlaceholderConfigurer"><property name="location" value="http://127.0.0.1:1/a"/></bean>
        <broker useShutdownHook="false" brokerName="${shop.undefined}"
                novelty="hunter2">
          <plugins><bean class="com.example.Audit"/></plugins>
          <destinationPolicy><policyMap><policyEntries>
            <policyEntry queue="a.>" queuePrefetch="0" memoryLimit="1mb"/>
            <policyEntry queue="*.b"/>
          </policyEntries></policyMap></destinationPolicy>
          <transportConnectors>
            <transportConnector uri="tcp://localhost:1?maximumConnections=5&amp;trace=true&amp;secret=hunter2"/>
            <transportConnector uri="jxta://localhost:2"/>
          </transportConnectors>
        </broker></beans>"#,
    );
    migration.assert_changes(&[
        "1 <PropertyPlaceholderConfigurer> location: URLs are never loaded",
        "2 <broker> brokerName: the property `shop.undefined` is not defined",
        "3 <broker> novelty: is not translated",
        "4 <Audit>: Java classes are never loaded",
        "6 <policyEntry>: is commented out",
        "7 <policyEntry>: overlaps `queue://a.>`",
        "10 <transportConnector> uri: the option `secret`",
        "11 <transportConnector>: is commented out",
    ]);
    migration.assert_has("queue = \"a.>\"\nmemory_limit = \"1MiB\"\n[");
    migration.assert_has("listen = [\n    \"tcp://localhost:1?maximumConnections=5\",\n]");
    assert!(!migration.output.contains("hunter2"));
}

#[test]
fn entities_and_deep_nesting_are_refused() {
    let directory = tempdir().unwrap();
    for (xml, reason) in [
        (
            r#"<!DOCTYPE broker [<!ENTITY a SYSTEM "file:///etc/passwd">]><broker/>"#,
            "line 1: remove the DOCTYPE",
        ),
        (
            "\n<broker brokerName='&a;'/>",
            "line 2: the XML is malformed",
        ),
        ("<a>".repeat(10_000).as_str(), "levels of elements"),
        ("<beans/>", "expected a <broker> element"),
    ] {
        fs::write(directory.path().join("activemq.xml"), xml).unwrap();
        let output = finish(
            &mut corriere(directory.path(), "migrate activemq.xml"),
            "",
            2,
        );
        assert!(output.contains(reason), "{output}");
    }
}

#[test]
fn passwords_go_to_private_files_that_are_not_replaced_silently() {
    let (directory, migration) = migrate(
        r#"<broker>
          <plugins><simpleAuthenticationPlugin anonymousAccessAllowed="true"><users>
            <authenticationUser username="ada" password="hunter2" groups="admins"/>
            <authenticationUser username="bob" password="ENC(hunter2)" groups="admins"/>
          </users></simpleAuthenticationPlugin></plugins>
          <networkConnectors>
            <networkConnector uri="masterslave:(tcp://127.0.0.1:1,tcp://127.0.0.1:2)" userName="ada" password="hunter2&amp;"
                              duplex="true" networkTTL="3" consumerTTL="2" decreaseNetworkConsumerPriority="true"/>
          </networkConnectors>
        </broker>"#,
    );
    migration.assert_changes(&[
        "2 <simpleAuthenticationPlugin> anonymousAccessAllowed: anonymous access stays off",
        "4 <authenticationUser> password: `bob` cannot log in",
        "7 <networkConnector>: ActiveMQ cannot open a bridge",
        "7 <networkConnector> uri: if failover:",
    ]);
    migration.assert_has(
        "url = \"failover:(tcp://127.0.0.1:1,tcp://127.0.0.1:2)?jms.userName=ada&jms.password=${file:",
    );
    migration.assert_has("direction = \"both\"\nmax_hops = 2\nprefetch = 1000");
    assert!(
        !migration.output.contains("hunter2") && !migration.settings.contains("allow_anonymous")
    );
    let [users, secret] = ["users.toml", "bridge-1.secret"].map(|name| directory.path().join(name));
    assert_eq!(fs::read_to_string(&secret).unwrap(), "hunter2%26");
    let hashes = fs::read_to_string(&users).unwrap();
    assert!(!hashes.contains("hunter2"));

    fs::set_permissions(&users, fs::Permissions::from_mode(0o644)).unwrap();
    assert!(
        finish(
            &mut corriere(directory.path(), "migrate activemq.xml"),
            "",
            2
        )
        .contains("pass --yes")
    );
    assert_eq!(fs::read_to_string(&users).unwrap(), hashes);
    Migration::run(directory.path(), "activemq.xml --yes");
    for path in [users, secret] {
        assert_eq!(
            fs::metadata(path).unwrap().permissions().mode() & 0o777,
            0o600
        );
    }

    let server = Server::start(directory.path(), "--config broker.toml");
    for (user, password, code) in [("ada", "hunter2", 0), ("bob", "ENC(hunter2)", 2)] {
        finish(
            server
                .command(&format!("queues --user {user}"))
                .env("CORRIERE_PASSWORD", password),
            "",
            code,
        );
    }
}

#[test]
fn unreadable_security_settings_deny_access() {
    let (_directory, migration) = migrate(
        r#"<broker>
          <plugins><jaasAuthenticationPlugin/>
            <authorizationPlugin><map><cachedLDAPAuthorizationMap/></map></authorizationPlugin></plugins>
          <transportConnectors><transportConnector uri="ssl://0.0.0.0:1?needClientAuth=true"/></transportConnectors>
        </broker>"#,
    );
    migration.assert_has("users_file = ");
    migration.assert_has("[broker.permissions.nobody]\nqueue = \">\"");
    migration.assert_has("listen = [\n]");
}

#[test]
fn tls_addresses_keep_their_client_authentication() {
    let directory = tempdir().unwrap();
    let identity = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    let xml = r#"<broker><transportConnectors>
        <transportConnector uri="ssl://localhost:1?transport.needClientAuth=true"/>
        <transportConnector uri="stomp+nio+ssl://localhost:2"/>
        <transportConnector uri="mqtt+ssl://localhost:3"/>
        <transportConnector uri="mqtt+nio+ssl://localhost:4"/>
        </transportConnectors></broker>"#;
    fs::write(directory.path().join("activemq.xml"), xml).unwrap();
    fs::write(
        directory.path().join("broker.pem"),
        identity.cert.pem() + &identity.signing_key.serialize_pem(),
    )
    .unwrap();
    Migration::run(directory.path(), "activemq.xml").assert_has("listen = [\n]");

    fs::write(directory.path().join("client-ca.pem"), identity.cert.pem()).unwrap();
    let migration = Migration::run(directory.path(), "activemq.xml");
    migration.assert_has("ssl://localhost:1?needClientAuth=true");
    for address in [
        "stomp+nio+ssl://localhost:2",
        "mqtt+ssl://localhost:3",
        "mqtt+nio+ssl://localhost:4",
    ] {
        migration.assert_has(&format!("{address}?needClientAuth=false"));
    }
    migration.assert_changes(&[]);
}

#[cfg(feature = "postgres")]
#[test]
fn data_source_becomes_the_store_url() {
    let (_directory, migration) = migrate(
        r##"<beans><broker><persistenceAdapter><jdbcPersistenceAdapter dataSource="#db"/></persistenceAdapter></broker>
        <bean id="db" class="a.BasicDataSource">
          <property name="url" value="jdbc:postgresql://db:5432/shop?sslmode=require&amp;sslpassword=hunter2"/>
          <property name="username" value="ada"/><property name="password" value="hunter2"/>
        </bean></beans>"##,
    );
    migration.assert_has("url = \"postgres://ada:${file:");
    migration.assert_has("database-1.secret}@db:5432/shop?sslmode=require\"");
    migration.assert_changes(&["3 <BasicDataSource> url: the JDBC option `sslpassword`"]);
    assert!(!migration.output.contains("hunter2"));
}

#[test]
fn differences_in_routing_and_rights_are_reported() {
    let (_directory, migration) = migrate(
        r#"<broker>
          <destinationInterceptors><virtualDestinationInterceptor><virtualDestinations>
            <virtualTopic name="a.>" postfix=".b"/>
            <compositeQueue name="c"><forwardTo><filteredDestination selector="x = 1" queue="d"/></forwardTo></compositeQueue>
            <compositeQueue name="e"><forwardTo><queue physicalName="c,d"/></forwardTo></compositeQueue>
          </virtualDestinations></virtualDestinationInterceptor></destinationInterceptors>
          <plugins><authorizationPlugin><map><authorizationMap><authorizationEntries>
            <authorizationEntry queue="Consumer.x.a.>" read="shop" admin="shop"/>
            <authorizationEntry queue="c" write="admins"/>
          </authorizationEntries></authorizationMap></map></authorizationPlugin></plugins>
        </broker>"#,
    );
    migration.assert_changes(&[
        "2 <destinationInterceptors>: `VirtualTopic.>` is always",
        "3 <virtualTopic> postfix",
        "4 <compositeQueue>: a message that no filter selects stays",
        "5 <compositeQueue>: `queue://d` gets one copy",
        "8 <authorizationEntry>: to use `queue://Consumer.x.a.>`, `shop` also needs `read` on `topic://a.>`",
        "9 <authorizationEntry>: `admins` can create `queue://c`",
    ]);
    migration.assert_has("write = [\"activemq-admins\"]");
}

#[test]
fn stock_connectors_are_all_translated() {
    let options = "?maximumConnections=1000&wireFormat.maxFrameSize=104857600";
    let stock = [
        ("tcp", 61616),
        ("amqp", 5672),
        ("stomp", 61613),
        ("mqtt", 1883),
        ("ws", 61614),
    ];
    let urls = stock.map(|(scheme, port)| format!("{scheme}://0.0.0.0:{port}{options}"));
    let connectors = urls
        .each_ref()
        .map(|url| format!("<transportConnector uri='{}'/>", url.replace('&', "&amp;")));
    let (_directory, migration) = migrate(&format!(
        "<broker><transportConnectors>{}</transportConnectors></broker>",
        connectors.join("\n")
    ));
    for url in urls {
        migration.assert_has(&format!("\"{}\",", url.replace("0.0.0.0", "127.0.0.1")));
    }

    migration.assert_changes(&[
        "1 <transportConnector> uri: listens on 127.0.0.1",
        "2 <transportConnector> uri: listens on 127.0.0.1",
        "3 <transportConnector> uri: listens on 127.0.0.1",
        "4 <transportConnector> uri: listens on 127.0.0.1",
        "5 <transportConnector> uri: listens on 127.0.0.1",
    ]);
}

#[test]
fn mqtt_is_served_on_its_own_port_and_detected_on_an_automatic_one() {
    let (_directory, migration) = migrate(
        r#"<broker><transportConnectors>
        <transportConnector uri="mqtt+nio://localhost:1"/><transportConnector uri="auto+nio://localhost:2"/>
        </transportConnectors></broker>"#,
    );
    migration.assert_has("\"mqtt+nio://localhost:1\",");
    migration.assert_has("\"auto+nio://localhost:2?auto.protocols=openwire,stomp,amqp,mqtt\",");
    migration.assert_changes(&[]);
}

#[test]
fn static_connectors_to_one_broker_become_one_bridge_that_needs_no_editing() {
    let (_directory, migration) = migrate(
        r#"<broker><networkConnectors>
          <networkConnector uri="static:(tcp://127.0.0.1:2)" decreaseNetworkConsumerPriority="true">
            <excludedDestinations><topic physicalName=">"/><queue physicalName="local.>"/></excludedDestinations>
          </networkConnector>
          <networkConnector uri="static:(tcp://localhost:1,tcp://127.0.0.1:2)" decreaseNetworkConsumerPriority="true">
            <excludedDestinations><queue physicalName=">"/></excludedDestinations>
          </networkConnector></networkConnectors>
          <transportConnectors><transportConnector uri="tcp://127.0.0.1:1"/></transportConnectors>
        </broker>"#,
    );
    migration.assert_has(
        "[broker.bridges.127_0_0_1-2]\nurl = \"tcp://127.0.0.1:2\"\ndirection = \"outbound\"\n\
         excluded_destinations = [\"queue://local.>\"]\nmax_hops = 1\n",
    );
    assert_eq!(
        migration.settings.matches("[broker.bridges.").count(),
        1,
        "{}",
        migration.settings
    );

    migration.assert_changes(&[
        "2 <networkConnector>: ActiveMQ cannot open a bridge",
        "5 <networkConnector> uri: if one of these addresses",
        "5 <networkConnector>: ActiveMQ cannot open a bridge",
    ]);
}

#[test]
fn discovery_is_translated_without_trusting_announced_brokers() {
    let (_directory, migration) = migrate(
        r#"<broker>
          <networkConnectors><networkConnector uri="multicast://default?group=shop"/></networkConnectors>
          <transportConnectors>
            <transportConnector uri="udp://localhost:1"/>
            <transportConnector uri="xmpp://localhost:2"/>
            <transportConnector uri="tcp://localhost:3" discoveryUri="multicast://default?group=shop"/>
          </transportConnectors>
        </broker>"#,
    );
    migration.assert_has("discovery = \"multicast://default?group=shop\"");
    migration.assert_has(
        "\"udp://localhost:1\",\n    \"xmpp://localhost:2\",\n    \"tcp://localhost:3\",",
    );
    // The bridge needs `tls.ca`.
    assert!(
        migration
            .output
            .contains(r#"# url = \"discovery:(multicast://default?group=shop)\""#)
    );
}

/// The parts of ActiveMQ's stock file that have no exact equivalent.
const STOCK: &str = r#"<beans><broker dataDirectory="${activemq.data}">
    <destinationPolicy><policyMap><policyEntries><policyEntry topic=">">
      <pendingMessageLimitStrategy><constantPendingMessageLimitStrategy limit="1000"/></pendingMessageLimitStrategy>
    </policyEntry></policyEntries></policyMap></destinationPolicy>
    <systemUsage><systemUsage><memoryUsage><memoryUsage percentOfJvmHeap="70"/></memoryUsage></systemUsage></systemUsage>
    <transportConnectors><transportConnector uri="ws://0.0.0.0:1"/></transportConnectors>
    </broker><import resource="jetty.xml"/></beans>"#;

#[test]
fn stock_file_needs_only_a_choice_of_access() {
    let (directory, undecided) = migrate(STOCK);
    undecided.assert_changes(&["6 <transportConnector> uri: listens on 127.0.0.1"]);
    // The second run with users keeps their file, so it needs no confirmation.
    for access in ["loopback", "anonymous", "users", "users"] {
        assert!(undecided.changes[0].contains(&format!("`--access {access}`")));
        let migration =
            Migration::run(directory.path(), &format!("activemq.xml --access {access}"));
        migration.assert_changes(&[]);
        assert!(migration.output.contains("browsers are refused"));
        for (setting, choice) in [
            ("ws://127.0.0.1", "loopback"),
            ("allow_anonymous", "anonymous"),
            ("users_file", "users"),
        ] {
            assert_eq!(
                migration.settings.contains(setting),
                access == choice,
                "{}",
                migration.settings
            );
        }
    }
}

#[test]
fn unknown_plugin_keeps_the_broker_closed() {
    let xml = |plugins: &str| {
        STOCK.replace(
            "</broker>",
            &format!("<plugins>{plugins}</plugins></broker>"),
        )
    };
    let (_directory, migration) = migrate(&xml(
        "<simpleAuthenticationPlugin/><bean class='com.example.Rights'/>",
    ));
    migration.assert_has("ws://127.0.0.1");
    migration.assert_has("[broker.permissions.nobody]");

    let (directory, _) = migrate(&xml("<jaasCertificateAuthenticationPlugin/>"));
    let migration = Migration::run(directory.path(), "activemq.xml --access anonymous");
    migration.assert_has("ws://127.0.0.1");
    assert!(!migration.settings.contains("allow_anonymous"));
}

#[test]
fn pending_limit_includes_the_prefetch_that_activemq_grants() {
    migrate(STOCK).1.assert_has("pending_limit = 33767");
    migrate(&STOCK.replace("topic=", "topicPrefetch='5' topic="))
        .1
        .assert_has("pending_limit = 1005");
}

#[test]
fn report_has_the_command_that_exports_the_key_store() {
    let (_directory, migration) = migrate(
        r#"<broker><sslContext><sslContext keyStore="file:/keys/ada's.p12" keyStorePassword="hunter2"/></sslContext>
        <transportConnectors><transportConnector uri="ssl://localhost:1"/></transportConnectors></broker>"#,
    );
    assert!(
        migration.changes[0].contains(r"-srckeystore '/keys/ada'\''s.p12' "),
        "{:?}",
        migration.changes
    );
    assert!(!migration.output.contains("hunter2"));
}

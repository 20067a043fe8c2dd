//! What to say about the elements and attributes that the translation has not read. Anything that
//! is not listed here counts as a change.

use super::translator::Translator;
use super::xml::Element;

#[derive(Clone, Copy)]
enum Verdict {
    /// It tunes ActiveMQ's implementation, or asks for what Corriere does anyway.
    Harmless,
    /// The element only holds others, which are judged separately.
    Wrapper,
    Note(&'static str),
    Change(&'static str),
}

use Verdict::{Change, Harmless, Note, Wrapper};

const UNKNOWN: Verdict = Change("is not translated; check whether your applications depend on it");
const MANAGEMENT: Verdict =
    Note("there is no JMX; use the admin API, its metrics or Jolokia at `broker.admin`");
const STORES: &str = "kahaDB mKahaDB levelDB amqPersistenceAdapter jdbcPersistenceAdapter journaledJDBC \
    journalPersistenceAdapterFactory";
const DEAD_LETTERS: &str = "individualDeadLetterStrategy sharedDeadLetterStrategy";
/// The plugins that are known to keep no client out.
const PERMISSIVE_PLUGINS: &str = "loggingBrokerPlugin traceBrokerPathPlugin destinationDotFilePlugin \
    connectionDotFilePlugin runtimeConfigurationPlugin statisticsBrokerPlugin timeStampingBrokerPlugin redeliveryPlugin \
    discardingDLQBrokerPlugin virtualSelectorCacheBrokerPlugin forcePersistencyModeBrokerPlugin \
    destinationPathSeparatorPlugin udpTraceBrokerPlugin multicastTraceBrokerPlugin";

/// Element names or simple class names, and their verdict.
const ELEMENTS: &[(&str, Verdict)] = &[
    (
        "plugins shutdownHooks services dispatchPolicy slowConsumerStrategy messageEvictionStrategy ioExceptionHandler sslContext \
      networkBridgeFilterFactory",
        Wrapper,
    ),
    (
        "description constructor-arg SpringContextHook Log4jLogQuery EnvironmentStringPBEConfig StandardPBEStringEncryptor \
      pendingQueuePolicy pendingSubscriberPolicy pendingDurableSubscriberPolicy roundRobinDispatchPolicy \
      strictOrderDispatchPolicy oldestMessageEvictionStrategy noSubscriptionRecoveryPolicy messageGroupMapFactory \
      conditionalNetworkBridgeFilterFactory adapter statements",
        Harmless,
    ),
    ("managementContext", MANAGEMENT),
    (
        "filteredPersistenceAdapters",
        Note("all destinations share one journal"),
    ),
    (
        "jobSchedulerUsage",
        Note("scheduled messages count towards `broker.store.store_limit`"),
    ),
    (
        "defaultIOExceptionHandler leaseLockerIOExceptionHandler",
        Note("a failing store stops the broker; let a supervisor restart it"),
    ),
    (
        "loggingBrokerPlugin traceBrokerPathPlugin destinationDotFilePlugin connectionDotFilePlugin",
        Note("use the broker's log, metrics and console"),
    ),
    (
        "runtimeConfigurationPlugin",
        Note("only users, permissions and certificates are reloaded without a restart"),
    ),
    (
        "statisticsBrokerPlugin",
        Change("`ActiveMQ.Statistics.*` gets no replies; use the admin API"),
    ),
    (
        "timeStampingBrokerPlugin",
        Change("the producer's timestamp and expiration apply; set a time to live there"),
    ),
    (
        "redeliveryPlugin",
        Change(
            "a message that a Java client gives up on is dead-lettered; raise the client's `maximumRedeliveries`",
        ),
    ),
    (
        "discardingDLQBrokerPlugin",
        Change("dead letters are kept; set `dead_letter_strategy = \"discard\"` in the policies"),
    ),
    (
        "jaasCertificateAuthenticationPlugin",
        Change("set `broker.tls.certificate_login`, and grant permissions to its `cert:` groups"),
    ),
    (
        "cachedLDAPAuthorizationMap lDAPAuthorizationMap",
        Change("write the rules as `[broker.permissions.NAME]`"),
    ),
    (
        "abortSlowConsumerStrategy abortSlowAckConsumerStrategy",
        Change(
            "for topics, set `pending_limit` and `disconnect_slow_subscribers`; queue consumers are never aborted",
        ),
    ),
    (
        "prefetchRatePendingMessageLimitStrategy",
        Change("set a fixed `pending_limit` in the policy"),
    ),
    (
        "timedSubscriptionRecoveryPolicy fixedSizedSubscriptionRecoveryPolicy queryBasedSubscriptionRecoveryPolicy",
        Change("set a number of `retained_messages` in the policy"),
    ),
    (
        "replicatedLevelDB masterConnector",
        Change("the store is not replicated; configure `[broker.replication]`"),
    ),
    (
        "jmsBridgeConnectors proxyConnectors",
        Change("use `[broker.bridges.NAME]` for ActiveMQ, and a listener for other brokers"),
    ),
    (
        "camelContext",
        Change("run the routes in a process of their own, connected over `tcp://`"),
    ),
    (
        "broker",
        Change("only the first broker is translated; move this one to a file of its own"),
    ),
];

/// Element names or `*`, attributes, and their verdict. `name=value` matches only that value. The
/// first match applies.
const ATTRIBUTES: &[(&str, &str, Verdict)] = &[
    (
        "*",
        "id class destroy-method init-method depends-on lazy-init",
        Harmless,
    ),
    (
        "*",
        "ignoreResourceNotFound ignoreUnresolvablePlaceholders systemPropertiesModeName searchSystemEnvironment localOverride",
        Harmless,
    ),
    (
        "broker",
        "useJmx=false deleteAllMessagesOnStartup=false advisorySupport enableStatistics useShutdownHook start \
      startAsync useLoggingForShutdownErrors systemExitOnShutdown restartAllowed dedicatedTaskRunner taskRunnerPriority \
      persistenceThreadPriority populateJMSXUserID useAuthenticatedPrincipalForJMSXUserID populateUserNameInMBeans \
      schedulePeriodForDestinationPurge offlineDurableSubscriberTaskSchedule maxPurgedDestinationsPerSweep \
      tmpDataDirectory schedulerDirectory brokerId cacheTempDestinations networkConnectorStartAsync \
      splitSystemUsageForProducersConsumers adjustUsageLimits useLocalHostBrokerName=false keepDurableSubsActive \
      allowTempAutoCreationOnSend=false useTempMirroredQueues=false rejectDurableConsumers=false",
        Harmless,
    ),
    ("broker", "useJmx", MANAGEMENT),
    (
        "broker",
        "deleteAllMessagesOnStartup",
        Change("messages survive a restart; run `corriere broker --in-memory` instead"),
    ),
    (
        "policyEntry",
        "optimizedDispatch lazyDispatch enableAudit maxAuditDepth maxQueueAuditDepth maxProducersToAudit \
      expireMessagesPeriod maxPageSize maxBrowsePageSize maxExpirePageSize useCache cursorMemoryHighWaterMark \
      storeUsageHighWaterMark blockedProducerWarningInterval reduceMemoryFootprint optimizeMessageStoreInFlightLimit \
      queueBrowserPrefetch advisoryForSlowConsumers advisoryWhenFull persistJMSRedelivered useConsumerPriority=true \
      usePrefetchExtension=true allConsumersExclusiveByDefault=false strictOrderDispatch=false \
      gcInactiveDestinations=false inactiveTimeoutBeforeGC inactiveTimoutBeforeGC gcWithNetworkConsumers \
      advisoryForConsumed=false advisoryForDelivery=false sendAdvisoryIfNoConsumers=false",
        Harmless,
    ),
    (
        "policyEntry",
        "gcInactiveDestinations",
        Note(
            "`broker.idle_destination_timeout` applies to all destinations except the queues of virtual topics",
        ),
    ),
    (
        "policyEntry",
        "allConsumersExclusiveByDefault",
        Change("add `?consumer.exclusive=true` to the consumers' queue names"),
    ),
    (
        "policyEntry",
        "durableTopicPrefetch",
        Change("set `jms.prefetchPolicy.durableTopicPrefetch` in the clients"),
    ),
    (
        DEAD_LETTERS,
        "processExpired=true useQueueForQueueMessages=true useQueueForTopicMessages=true enableAudit \
      maxAuditDepth maxProducersToAudit destinationPerDurableSubscriber=false",
        Harmless,
    ),
    (
        DEAD_LETTERS,
        "processExpired",
        Change("expired messages are dead-lettered too; set `expiry_queue` to keep them apart"),
    ),
    (
        DEAD_LETTERS,
        "useQueueForQueueMessages useQueueForTopicMessages",
        Change("dead letters always go to a queue"),
    ),
    (
        "virtualTopic compositeQueue compositeTopic mirroredQueue",
        "concurrentSend transactedSend copyMessage local=false dropOnResourceLimit=false setOriginalDestination=true",
        Harmless,
    ),
    (
        "virtualTopic",
        "dropOnResourceLimit",
        Change("a full queue blocks the send; give it `full_policy = \"drop_oldest\"`"),
    ),
    (
        "virtualTopic",
        "setOriginalDestination",
        Change(
            "a copy has its queue as `JMSDestination`, and the topic as its original destination",
        ),
    ),
    (
        "virtualSelectorCacheBrokerPlugin",
        "persistFile persistInterval",
        Harmless,
    ),
    (
        "memoryUsage storeUsage tempUsage systemUsage",
        "name percentUsageMinDelta checkLimitsLogLevel",
        Harmless,
    ),
    (
        "storeUsage tempUsage",
        "percentLimit total",
        Change("set `broker.store.store_limit` or `broker.temp_limit` in bytes"),
    ),
    (
        STORES,
        "journalMaxFileLength maxFileLength journalMaxWriteBatchSize journalLogFiles journalLogFileSize logSize \
      journalDiskSyncInterval indexWriteBatchSize indexCacheSize indexDirectory enableIndexWriteAsync enableIndexDiskSyncs \
      enableIndexRecoveryFile enableAckCompaction compactAcksAfterNoGC checkpointInterval cleanupInterval cleanupPeriod \
      checksumJournalFiles checkForCorruptJournalFiles preallocationStrategy preallocationScope useLock useDatabaseLock \
      concurrentStoreAndDispatchQueues concurrentStoreAndDispatchTopics maxAsyncJobs lockKeepAlivePeriod useJournal \
      useQuickJournal createTablesOnStartup ignoreMissingJournalfiles=false",
        Harmless,
    ),
    (
        STORES,
        "ignoreMissingJournalfiles",
        Note("a damaged store stops the broker; see `corriere store --help`"),
    ),
    (
        STORES,
        "directoryArchive",
        Note("set `broker.store.directory_archive` to a directory that ActiveMQ does not use"),
    ),
    (
        "lease-database-locker",
        "leaseHolderId maxAllowableDiffFromDBTime",
        Harmless,
    ),
    (
        "*",
        "driverClassName driverClass dataSourceName maxTotal maxActive maxIdle minIdle initialSize initialConnections \
      maxConnections maximumPoolSize poolPreparedStatements validationQuery testOnBorrow",
        Harmless,
    ),
    (
        "sslContext",
        "keyStore keyStoreType keyStorePassword keyStoreKeyPassword trustStore trustStoreType trustStorePassword",
        Harmless,
    ),
    (
        "simpleAuthenticationPlugin",
        "anonymousAccessAllowed=false anonymousUser anonymousGroup",
        Harmless,
    ),
    (
        "simpleAuthenticationPlugin",
        "anonymousAccessAllowed",
        Change(
            "anonymous access stays off; give those clients a user, or set `broker.allow_anonymous` yourself",
        ),
    ),
    (
        "jaasAuthenticationPlugin jaasDualAuthenticationPlugin",
        "discoverLoginConfig sslConfiguration",
        Harmless,
    ),
    (
        "transportConnector",
        "name enableStatusMonitor auditNetworkProducers updateClusterClients=false \
      updateClusterClientsOnRemove rebalanceClusterClients=false allowLinkStealing=false",
        Harmless,
    ),
    (
        "transportConnector",
        "discoveryUri updateClusterClients",
        Change("is translated only for the first OpenWire connector; move this one to the top"),
    ),
    (
        "transportConnector",
        "rebalanceClusterClients",
        Change("clients stay with their broker until the connection fails"),
    ),
    (
        "networkConnector",
        "name dispatchAsync alwaysSyncSend conduitSubscriptions=true bridgeTempDestinations=true \
      dynamicOnly=false syncDurableSubs suppressDuplicateQueueSubscriptions suppressDuplicateTopicSubscriptions \
      checkDuplicateMessagesOnDuplex advisoryPrefetchSize advisoryAckPercentage consumerPriorityBase useCompression",
        Harmless,
    ),
    (
        "networkConnector",
        "dynamicOnly",
        Change("a bridge also forwards for durable subscribers that are offline"),
    ),
];

impl Translator {
    /// Reports the unread attributes and children of `element`. Values can be secrets, so only
    /// names are reported.
    pub(super) fn report_unread(&mut self, element: &Element) {
        for attribute in element.attributes.iter().filter(|it| !it.is_read.get()) {
            let value = self
                .resolve(&attribute.value, &[])
                .unwrap_or_default()
                .to_lowercase();
            let with_value = format!("{}={value}", attribute.name);
            let known = ATTRIBUTES.iter().find(|(elements, names, _)| {
                (*elements == "*" || lists(elements, &element.name))
                    && (lists(names, &attribute.name) || lists(names, &with_value))
            });
            self.announce(
                known.map_or(UNKNOWN, |(_, _, verdict)| *verdict),
                element,
                &attribute.name,
            );
        }

        if !element.text.trim().is_empty() {
            self.change(element, "", "its text is ignored; use attributes");
        }
        for child in &element.children {
            match verdict_on(child) {
                Wrapper => self.report_unread(child),
                verdict => self.announce(verdict, child, ""),
            }
        }
    }

    fn announce(&mut self, verdict: Verdict, element: &Element, attribute: &str) {
        match verdict {
            Harmless | Wrapper => {}
            Note(advice) => self.note(element, attribute, advice),
            Change(advice) => self.change(element, attribute, advice),
        }
    }
}

/// Returns the first plugin that has not been read and that may restrict access. Call it after
/// reading the plugins.
pub(super) fn unknown_plugin(broker: &Element) -> Option<&Element> {
    // Spring can also set these by reference, or as a property.
    for name in ["plugins", "messageAuthorizationPolicy"] {
        if broker.peek(name).is_some()
            || broker
                .children
                .iter()
                .any(|it| it.peek("name") == Some(name))
        {
            return Some(broker);
        }
    }

    if let Some(policy) = broker
        .children
        .iter()
        .find(|it| it.name == "messageAuthorizationPolicy")
    {
        return Some(policy);
    }

    let mut plugins = broker
        .all("plugins")
        .into_iter()
        .flat_map(|it| &it.children);
    plugins.find(|plugin| !plugin.is_read.get() && !lists(PERMISSIVE_PLUGINS, &plugin.name))
}

fn verdict_on(element: &Element) -> Verdict {
    if element.is_read.get() {
        return Wrapper;
    }
    if let Some((_, verdict)) = ELEMENTS
        .iter()
        .find(|(names, _)| lists(names, element.kind()))
    {
        return *verdict;
    }

    match element.name.as_str() {
        "import"
            if element
                .peek("resource")
                .is_some_and(|it| it.contains("jetty")) =>
        {
            Note(
                "the console and read-only Jolokia are at `broker.admin`, by default 127.0.0.1:8161, so pass `--admin \
             127.0.0.1:8162` while ActiveMQ runs on this machine; REST needs an `http://` address in `broker.listen`",
            )
        }
        "import" => Change("imported files are not read; copy any broker settings into this file"),
        "bean" => Change("Java classes are never loaded; move what it does into an application"),
        _ => UNKNOWN,
    }
}

fn lists(names: &str, name: &str) -> bool {
    names.split_whitespace().any(|it| it == name)
}

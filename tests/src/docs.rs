//! Compiles the Rust snippets in the README and the documentation as doctests.

#[doc = include_str!("../../README.md")]
mod readme {}

mod guide {
    #[doc = include_str!("../../docs/guide/concepts.md")]
    mod concepts {}

    #[doc = include_str!("../../docs/guide/deployments.md")]
    mod deployments {}

    #[doc = include_str!("../../docs/guide/errors.md")]
    mod errors {}

    #[doc = include_str!("../../docs/guide/getting-started.md")]
    mod getting_started {}

    #[doc = include_str!("../../docs/guide/limitations.md")]
    mod limitations {}

    #[doc = include_str!("../../docs/guide/listeners.md")]
    mod listeners {}

    #[doc = include_str!("../../docs/guide/outbox.md")]
    mod outbox {}

    #[doc = include_str!("../../docs/guide/providers.md")]
    mod providers {}

    #[doc = include_str!("../../docs/guide/sending.md")]
    mod sending {}

    #[doc = include_str!("../../docs/guide/testing.md")]
    mod testing {}

    #[doc = include_str!("../../docs/guide/transactions.md")]
    mod transactions {}

    #[doc = include_str!("../../docs/guide/tutorial.md")]
    mod tutorial {}
}

mod reference {
    #[doc = include_str!("../../docs/reference/activemq.md")]
    mod activemq {}

    #[doc = include_str!("../../docs/reference/alerts.md")]
    mod alerts {}

    #[doc = include_str!("../../docs/reference/beans-and-profiles.md")]
    mod beans_and_profiles {}

    #[doc = include_str!("../../docs/reference/console.md")]
    mod console {}

    #[doc = include_str!("../../docs/reference/converters.md")]
    mod converters {}

    #[doc = include_str!("../../docs/reference/dead-letters.md")]
    mod dead_letters {}

    #[doc = include_str!("../../docs/reference/evolving-payloads.md")]
    mod evolving_payloads {}

    #[doc = include_str!("../../docs/reference/existing-application.md")]
    mod existing_application {}

    #[doc = include_str!("../../docs/reference/fault-tests.md")]
    mod fault_tests {}

    #[doc = include_str!("../../docs/reference/features.md")]
    mod features {}

    #[doc = include_str!("../../docs/reference/finding-a-message.md")]
    mod finding_a_message {}

    #[doc = include_str!("../../docs/reference/how-corriere-is-tested.md")]
    mod how_corriere_is_tested {}

    #[doc = include_str!("../../docs/reference/instances.md")]
    mod instances {}

    #[doc = include_str!("../../docs/reference/job-queues.md")]
    mod job_queues {}

    #[doc = include_str!("../../docs/reference/jobs.md")]
    mod jobs {}

    #[doc = include_str!("../../docs/reference/kafka.md")]
    mod kafka {}

    #[doc = include_str!("../../docs/reference/listener-forms.md")]
    mod listener_forms {}

    #[doc = include_str!("../../docs/reference/listeners.md")]
    mod listeners {}

    #[doc = include_str!("../../docs/reference/middleware.md")]
    mod middleware {}

    #[doc = include_str!("../../docs/reference/nats.md")]
    mod nats {}

    #[doc = include_str!("../../docs/reference/observability.md")]
    mod observability {}

    #[doc = include_str!("../../docs/reference/ordering.md")]
    mod ordering {}

    #[doc = include_str!("../../docs/reference/outbox.md")]
    mod outbox {}

    #[doc = include_str!("../../docs/reference/outcome-log.md")]
    mod outcome_log {}

    #[doc = include_str!("../../docs/reference/postgresql-operations.md")]
    mod postgresql_operations {}

    #[doc = include_str!("../../docs/reference/postgresql.md")]
    mod postgresql {}

    #[doc = include_str!("../../docs/reference/protobuf.md")]
    mod protobuf {}

    #[doc = include_str!("../../docs/reference/rabbitmq.md")]
    mod rabbitmq {}

    #[doc = include_str!("../../docs/reference/renaming-and-moving.md")]
    mod renaming_and_moving {}

    #[doc = include_str!("../../docs/reference/request-reply.md")]
    mod request_reply {}

    #[doc = include_str!("../../docs/reference/retries.md")]
    mod retries {}

    #[doc = include_str!("../../docs/reference/sagas.md")]
    mod sagas {}

    #[doc = include_str!("../../docs/reference/scheduling.md")]
    mod scheduling {}

    #[doc = include_str!("../../docs/reference/schema-registry.md")]
    mod schema_registry {}

    #[doc = include_str!("../../docs/reference/selectors.md")]
    mod selectors {}

    #[doc = include_str!("../../docs/reference/send-middleware.md")]
    mod send_middleware {}

    #[doc = include_str!("../../docs/reference/spring.md")]
    mod spring {}

    #[doc = include_str!("../../docs/reference/stability.md")]
    mod stability {}

    #[doc = include_str!("../../docs/reference/stored-schedules.md")]
    mod stored_schedules {}

    #[doc = include_str!("../../docs/reference/templates.md")]
    mod templates {}

    #[doc = include_str!("../../docs/reference/topics.md")]
    mod topics {}

    #[doc = include_str!("../../docs/reference/tracked-messages.md")]
    mod tracked_messages {}

    #[doc = include_str!("../../docs/reference/transactions.md")]
    mod transactions {}

    #[doc = include_str!("../../docs/reference/writing-a-provider.md")]
    mod writing_a_provider {}
}

mod broker {
    #[doc = include_str!("../../docs/broker/activemq-compatibility.md")]
    mod activemq_compatibility {}

    #[doc = include_str!("../../docs/broker/activemq-migration.md")]
    mod activemq_migration {}

    #[doc = include_str!("../../docs/broker/admin.md")]
    mod admin {}

    #[doc = include_str!("../../docs/broker/advisories.md")]
    mod advisories {}

    #[doc = include_str!("../../docs/broker/amqp.md")]
    mod amqp {}

    #[doc = include_str!("../../docs/broker/discarded-messages.md")]
    mod discarded_messages {}

    #[doc = include_str!("../../docs/broker/discovery.md")]
    mod discovery {}

    #[doc = include_str!("../../docs/broker/failover.md")]
    mod failover {}

    #[doc = include_str!("../../docs/broker/flow-control.md")]
    mod flow_control {}

    #[doc = include_str!("../../docs/broker/high-availability.md")]
    mod high_availability {}

    #[doc = include_str!("../../docs/broker/kubernetes.md")]
    mod kubernetes {}

    #[doc = include_str!("../../docs/broker/limits.md")]
    mod limits {}

    #[doc = include_str!("../../docs/broker/login.md")]
    mod login {}

    #[doc = include_str!("../../docs/broker/mqtt.md")]
    mod mqtt {}

    #[doc = include_str!("../../docs/broker/networks.md")]
    mod networks {}

    #[doc = include_str!("../../docs/broker/persistence.md")]
    mod persistence {}

    #[doc = include_str!("../../docs/broker/policies.md")]
    mod policies {}

    #[doc = include_str!("../../docs/broker/production.md")]
    mod production {}

    #[doc = include_str!("../../docs/broker/protocols.md")]
    mod protocols {}

    #[doc = include_str!("../../docs/broker/replication.md")]
    mod replication {}

    #[doc = include_str!("../../docs/broker/rest.md")]
    mod rest {}

    #[doc = include_str!("../../docs/broker/routing.md")]
    mod routing {}

    #[doc = include_str!("../../docs/broker/runbook.md")]
    mod runbook {}

    #[doc = include_str!("../../docs/broker/security.md")]
    mod security {}

    #[doc = include_str!("../../docs/broker/server.md")]
    mod server {}

    #[doc = include_str!("../../docs/broker/soap.md")]
    mod soap {}

    #[doc = include_str!("../../docs/broker/sql-store.md")]
    mod sql_store {}

    #[doc = include_str!("../../docs/broker/stomp.md")]
    mod stomp {}

    #[doc = include_str!("../../docs/broker/tuning.md")]
    mod tuning {}

    #[doc = include_str!("../../docs/broker/xa.md")]
    mod xa {}
}

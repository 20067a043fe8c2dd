use corriere::prelude::*;

#[derive(Serialize, Deserialize)]
struct Export {
    id: u64,
    tenant: String,
}

/// The number of exports that one tenant can have running, in all instances together.
const EXPORTS_AT_ONCE: u64 = 2;

async fn request_export(template: &JmsTemplate, export: &Export) -> Result<(), Error> {
    let group = format!("{}-{}", export.tenant, export.id % EXPORTS_AT_ONCE);
    template
        .to("exports")
        .group(group)
        .convert_and_send(export)
        .await?;
    Ok(())
}

#[jms_listener(queue = "exports", send_to = "finished", concurrency = "2-16")]
async fn on_export(export: Export, quotas: Bean<Quotas>) -> Result<u64, ListenerError> {
    if quotas.is_used_up(&export.tenant) {
        return Err(ListenerError::postpone(
            secs(60),
            "the tenant has used up its quota",
        ));
    }
    Ok(export.id)
}

struct Quotas {
    used_up: Vec<&'static str>,
}

impl Quotas {
    fn is_used_up(&self, tenant: &str) -> bool {
        self.used_up.contains(&tenant)
    }
}

#[corriere::test]
async fn tenant_without_quota_delays_no_other(app: TestApp) {
    let app = app
        .listeners([on_export::DEF])
        .bean(Quotas {
            used_up: vec!["acme"],
        })
        .start()
        .await;
    for id in 0..=100 {
        let tenant = if id < 100 { "acme" } else { "globex" };
        request_export(
            app.template(),
            &Export {
                id,
                tenant: tenant.to_owned(),
            },
        )
        .await
        .unwrap();
    }
    assert_eq!(app.take_one::<u64>("finished").await, 100);
}

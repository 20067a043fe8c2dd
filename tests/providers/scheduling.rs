//! Tests the message scheduling methods of `JmsTemplate` against each kind of broker.

use std::time::{Duration, SystemTime};

use corriere_core::Schedule;
use corriere_templates::JmsTemplate;

use crate::peer::{Kind, Peer, or_timeout, text};

over_each_peer! {
    template_schedules_lists_and_cancels_messages
        except RabbitMq "Scheduling"
        except Postgres "cannot repeat it",
    id_of_a_send_cancels_only_its_own_message except RabbitMq "Scheduling",
}

async fn template_schedules_lists_and_cancels_messages(peer: &Peer) {
    const HOUR: Duration = Duration::from_secs(3_600);
    let (q, other) = (peer.queue("q"), peer.queue("other"));
    let options = if peer.kind == Kind::ActiveMq {
        "jms.schedulerSupport=true"
    } else {
        ""
    };
    let template = JmsTemplate::builder(peer.factory(options)).build().unwrap();
    let listed = async |queue| {
        let mut ids: Vec<_> = or_timeout(template.scheduled(queue))
            .await
            .unwrap()
            .into_iter()
            .map(|it| it.id)
            .collect();
        ids.sort();
        ids
    };
    let mut ids = Vec::new();
    for schedule in [
        Schedule::at(SystemTime::now() + HOUR),
        Schedule::every(HOUR),
    ] {
        ids.push(
            template
                .to(&q)
                .schedule(schedule)
                .convert_and_send("later")
                .await
                .unwrap()
                .to_string(),
        );
    }

    ids.sort();
    template
        .to(&other)
        .delay(HOUR)
        .convert_and_send("later")
        .await
        .unwrap();
    let sent = std::mem::replace(&mut ids, listed(&q).await);
    assert_eq!(ids.len(), 2);

    // ActiveMQ generates its own job ids.
    assert!(
        ids == sent || !peer.is_corriere(),
        "{ids:?} differ from {sent:?}"
    );

    for is_scheduled in [true, false] {
        let is_found = or_timeout(template.cancel_scheduled(&q, &ids[1]))
            .await
            .unwrap();
        // ActiveMQ does not report the result.
        assert_eq!(is_found, is_scheduled || !peer.is_corriere());
        assert_eq!(listed(&q).await, ids[..1]);
    }

    template
        .to(&q)
        .delay(Duration::ZERO)
        .convert_and_send("now")
        .await
        .unwrap();
    assert_eq!(
        or_timeout(template.receive_and_convert_from::<String>(&q))
            .await
            .unwrap()
            .unwrap(),
        "now"
    );
}

async fn id_of_a_send_cancels_only_its_own_message(peer: &Peer) {
    // ActiveMQ numbers the jobs of all producers together. Only on a new broker do those numbers
    // meet the numbers of one producer's sends.
    let dedicated = (peer.kind == Kind::ActiveMq).then(Peer::dedicated_activemq);
    let factory = match &dedicated {
        Some((peer, _)) => peer.factory("jms.schedulerSupport=true"),
        None => peer.factory(""),
    };
    let template = JmsTemplate::builder(factory).build().unwrap();
    let queue = peer.queue("reminders");
    let other = peer.queue("other");
    template.convert_and_send_to(&other, &0).await.unwrap();
    let mut ids = Vec::new();
    for number in 0..5 {
        let send = template.to(&queue).delay(Duration::from_secs(3_600));
        ids.push(send.convert_and_send(&number).await.unwrap());
    }

    for is_scheduled in [true, false] {
        let is_found = or_timeout(template.cancel_scheduled(&queue, &ids[2])).await;
        let mut left = Vec::new();
        for job in or_timeout(template.scheduled(&queue)).await.unwrap() {
            left.push(text(&job.message).to_owned());
        }
        left.sort();
        assert_eq!(left, ["0", "1", "3", "4"]);
        assert_eq!(is_found.unwrap(), is_scheduled);
    }
}

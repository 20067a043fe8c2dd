//! Tests an application whose template is used on other runtimes, as it is by the workers of actix-web.

use ::corriere::Application;
use ::corriere::listener::ListenerDef;

use crate::peer::*;

async fn connection_outlasts_the_runtime_that_first_used_it(peer: &Peer) {
    let queue = peer.queue("runtimes");
    let builder = Application::without_config().connection_factory("default", peer.factory(""));
    let app = builder.listeners(Vec::<ListenerDef>::new()).start().await.unwrap();
    let template = app.template().unwrap();

    let (worker_template, worker_queue) = (template.clone(), queue.clone());
    let worker = move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(worker_template.convert_and_send_to(&worker_queue, &1)).unwrap();
    };
    or_timeout(tokio::task::spawn_blocking(worker)).await.unwrap();

    or_timeout(template.convert_and_send_to(&queue, &2)).await.unwrap();
    for expected in [1, 2] {
        assert_eq!(or_timeout(template.receive_and_convert_from(&queue)).await.unwrap(), Some(expected));
    }
    or_timeout(app.stop()).await;
}

over_each_peer! {
    connection_outlasts_the_runtime_that_first_used_it,
}

//! Tests an application whose template is used on other runtimes and threads, as "Adding Corriere
//! to an existing application" describes.

use ::corriere::Application;
use ::corriere::listener::ListenerDef;
use actix_web::{App, HttpServer, web};
use corriere_templates::JmsTemplate;
use corriere_tests::http_client;
use corriere_tests::kafka::Kafka;
use corriere_tests::nats::Nats;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;

use crate::peer::{Peer, or_timeout, shared_postgres};

const QUEUE: &str = "actix-orders";

async fn place_order(id: web::Path<u64>, template: web::Data<JmsTemplate>) -> &'static str {
    template.convert_and_send_to(QUEUE, &*id).await.unwrap();
    "placed"
}

async fn connection_outlasts_the_server_that_first_used_it(url: &str) {
    let (handled, mut orders) = mpsc::unbounded_channel();
    let listener =
        ListenerDef::new("orders", async move |id: u64| handled.send(id).unwrap()).queue(QUEUE);
    let app = Application::without_config()
        .url(url)
        .listeners([listener])
        .start()
        .await
        .unwrap();
    let template = app.template().unwrap();

    let data = web::Data::new(template.clone());
    let routes = move || {
        App::new()
            .app_data(data.clone())
            .route("/{id}", web::get().to(place_order))
    };
    let server = HttpServer::new(routes)
        .workers(1)
        .disable_signals()
        .bind("127.0.0.1:0")
        .unwrap();
    let address = server.addrs()[0].to_string();
    let server = server.run();
    let handle = server.handle();
    let running = tokio::spawn(server);
    let response = spawn_blocking(move || http_client::get(&address, "/1"))
        .await
        .unwrap();
    assert_eq!(response, (200, "placed".to_owned()));
    or_timeout(handle.stop(false)).await;
    or_timeout(running).await.unwrap().unwrap();

    let runtime = Handle::current();
    let send_from_plain_function =
        move || runtime.block_on(template.convert_and_send_to(QUEUE, &2));
    or_timeout(spawn_blocking(send_from_plain_function))
        .await
        .unwrap()
        .unwrap();
    let mut received = [
        or_timeout(orders.recv()).await.unwrap(),
        or_timeout(orders.recv()).await.unwrap(),
    ];
    received.sort_unstable();
    assert_eq!(received, [1, 2]);
    or_timeout(app.stop()).await;
}

#[tokio::test]
async fn actix_web_works_with_a_corriere_server() {
    connection_outlasts_the_server_that_first_used_it(Peer::corriere().await.url()).await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn actix_web_works_with_postgres() {
    connection_outlasts_the_server_that_first_used_it(&shared_postgres().create("actix")).await;
}

#[tokio::test]
#[ignore = "needs NATS; run `cargo xtask interop`"]
async fn actix_web_works_with_nats() {
    let nats = Nats::start(1, "");
    connection_outlasts_the_server_that_first_used_it(&nats.url()).await;
}

#[tokio::test]
#[ignore = "needs Java and Kafka; run `cargo xtask interop`"]
async fn actix_web_works_with_kafka() {
    connection_outlasts_the_server_that_first_used_it(&Kafka::shared().url_for("actix")).await;
}

#[tokio::test]
#[ignore = "needs RabbitMQ; run `cargo xtask interop`"]
async fn actix_web_works_with_rabbitmq() {
    connection_outlasts_the_server_that_first_used_it(Peer::rabbitmq().url()).await;
}

#[tokio::test]
#[ignore = "needs Java and ActiveMQ; run `cargo xtask interop`"]
async fn actix_web_works_with_activemq() {
    connection_outlasts_the_server_that_first_used_it(Peer::activemq().url()).await;
}

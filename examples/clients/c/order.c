/* Places an order over AMQP 1.0 with Qpid Proton. Usage: order [HOST:PORT] */

#include <proton/engine.h>
#include <proton/message.h>
#include <proton/proactor.h>

#include <stdio.h>
#include <stdlib.h>

static const char ORDER[] = "{\"customer\": \"c\", \"quantity\": 2}";

static void fail(pn_condition_t *condition) {
    fprintf(stderr, "order failed: %s\n", pn_condition_is_set(condition) ? pn_condition_get_description(condition) : "closed");
    exit(EXIT_FAILURE);
}

static void open_reply_queue(pn_connection_t *connection) {
    pn_connection_open(connection);
    pn_session_t *session = pn_session(connection);
    pn_session_open(session);
    pn_link_t *replies = pn_receiver(session, "replies");
    pn_terminus_set_dynamic(pn_link_source(replies), true); /* A dynamic source is a temporary queue. */
    pn_link_open(replies);
    pn_link_flow(replies, 1);
}

static void send_order(pn_link_t *replies) {
    pn_link_t *orders = pn_sender(pn_link_session(replies), "orders");
    pn_terminus_set_address(pn_link_target(orders), "orders");
    pn_link_open(orders);

    pn_message_t *order = pn_message();
    pn_message_set_durable(order, true);
    pn_message_set_reply_to(order, pn_terminus_get_address(pn_link_remote_source(replies)));
    pn_data_put_string(pn_message_body(order), pn_bytes(sizeof ORDER - 1, ORDER));
    pn_delivery(orders, pn_dtag("1", 1));
    pn_message_send(order, orders, NULL);
    pn_message_free(order);
}

static void print_reply(pn_delivery_t *delivery) {
    char encoded[4096];
    ssize_t size = pn_link_recv(pn_delivery_link(delivery), encoded, sizeof encoded);
    pn_message_t *reply = pn_message();
    if (size <= 0 || pn_message_decode(reply, encoded, size) != 0) {
        fputs("cannot decode the reply\n", stderr);
        exit(EXIT_FAILURE);
    }
    pn_data_next(pn_message_body(reply));
    pn_bytes_t text = pn_data_get_string(pn_message_body(reply));
    printf("%.*s\n", (int)text.size, text.start);
    pn_message_free(reply);
    pn_delivery_update(delivery, PN_ACCEPTED);
    pn_delivery_settle(delivery);
}

static void handle(pn_event_t *event) {
    pn_connection_t *connection = pn_event_connection(event);
    pn_delivery_t *delivery = pn_event_delivery(event);
    switch (pn_event_type(event)) {
    case PN_CONNECTION_INIT:
        open_reply_queue(connection);
        break;
    case PN_LINK_REMOTE_OPEN:
        if (pn_link_is_receiver(pn_event_link(event))) send_order(pn_event_link(event));
        break;
    case PN_DELIVERY:
        if (pn_delivery_remote_state(delivery) == PN_REJECTED) fail(pn_disposition_condition(pn_delivery_remote(delivery)));
        if (pn_delivery_readable(delivery) && !pn_delivery_partial(delivery)) {
            print_reply(delivery);
            pn_connection_close(connection);
        }
        break;
    case PN_CONNECTION_REMOTE_CLOSE:
        if (pn_connection_state(connection) & PN_LOCAL_CLOSED) exit(EXIT_SUCCESS);
        fail(pn_connection_remote_condition(connection));
        break;
    case PN_LINK_REMOTE_CLOSE:
        fail(pn_link_remote_condition(pn_event_link(event)));
        break;
    case PN_TRANSPORT_CLOSED:
        fail(pn_transport_condition(pn_event_transport(event)));
        break;
    default:
        break;
    }
}

int main(int argc, char **argv) {
    pn_proactor_t *proactor = pn_proactor();
    pn_proactor_connect2(proactor, NULL, NULL, argc > 1 ? argv[1] : "127.0.0.1:5672");
    for (;;) {
        pn_event_batch_t *events = pn_proactor_wait(proactor);
        for (pn_event_t *event; (event = pn_event_batch_next(events));) handle(event);
        pn_proactor_done(proactor, events);
    }
}

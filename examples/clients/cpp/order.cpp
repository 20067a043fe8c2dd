// Places an order over AMQP 1.0 with Qpid Proton. Usage: order [HOST:PORT]

#include <proton/connection.hpp>
#include <proton/container.hpp>
#include <proton/delivery.hpp>
#include <proton/message.hpp>
#include <proton/messaging_handler.hpp>
#include <proton/receiver_options.hpp>
#include <proton/source_options.hpp>
#include <proton/tracker.hpp>

#include <iostream>
#include <stdexcept>

class order_client : public proton::messaging_handler {
    void on_connection_open(proton::connection& connection) override {
        // A dynamic source is a temporary queue.
        connection.open_receiver("", proton::receiver_options().source(proton::source_options().dynamic(true)));
    }

    void on_receiver_open(proton::receiver& replies) override {
        proton::message order(R"({"customer": "cpp", "quantity": 2})");
        order.durable(true);
        order.reply_to(replies.source().address());
        replies.connection().open_sender("orders").send(order);
    }

    void on_tracker_reject(proton::tracker&) override {
        throw std::runtime_error("the broker rejected the order");
    }

    void on_message(proton::delivery& delivery, proton::message& reply) override {
        std::cout << proton::get<std::string>(reply.body()) << std::endl;
        delivery.connection().close();
    }
};

int main(int argc, char** argv) try {
    order_client client;
    proton::container container(client);
    container.connect(argc > 1 ? argv[1] : "127.0.0.1:5672");
    container.run();
} catch (const std::exception& error) {
    std::cerr << error.what() << std::endl;
    return 1;
}

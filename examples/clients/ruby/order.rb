# Places an order over STOMP with the stomp gem. Usage: ruby order.rb [HOST:PORT]

require "json"
require "stomp"

host, port = ARGV.fetch(0, "127.0.0.1:61613").split(":")
connection = Stomp::Connection.new(hosts: [{ host: host, port: port.to_i }], reliable: false,
                                   connect_headers: { "accept-version": "1.2", host: host })
connection.subscribe("/temp-queue/replies", id: "replies")
order = { customer: "ruby", quantity: 2 }
connection.publish("/queue/orders", order.to_json, "reply-to": "/temp-queue/replies", persistent: true)

reply = connection.receive
abort reply.headers["message"] if reply.command == "ERROR"
puts reply.body
connection.disconnect

<?php
// Places an order over STOMP with PHP's stomp extension. Usage: php order.php [HOST:PORT]

$stomp = new Stomp('tcp://' . ($argv[1] ?? '127.0.0.1:61613'));
$stomp->setReadTimeout(60);
$stomp->subscribe('/temp-queue/replies', ['ack' => 'client']);
$order = json_encode(['customer' => 'php', 'quantity' => 2]);
$stomp->send('/queue/orders', $order, ['reply-to' => '/temp-queue/replies', 'persistent' => 'true']);

$reply = $stomp->readFrame() ?: throw new RuntimeException('no reply');
echo $reply->body, "\n";
$stomp->ack($reply);

# Places an order over STOMP with Net::Stomp. Usage: perl order.pl [HOST:PORT]

use strict;
use warnings;
use JSON::PP;
use Net::Stomp;

my ($host, $port) = split /:/, $ARGV[0] // '127.0.0.1:61613';
my $stomp = Net::Stomp->new({ hostname => $host, port => $port });
$stomp->connect({});
$stomp->subscribe({ destination => '/temp-queue/replies' });
$stomp->send({
    destination => '/queue/orders',
    'reply-to'  => '/temp-queue/replies',
    persistent  => 'true',
    body        => encode_json({ customer => 'perl', quantity => 2 }),
});

my $reply = $stomp->receive_frame({ timeout => 60 }) or die "no reply\n";
die $reply->headers->{message} if $reply->command eq 'ERROR';
print $reply->body, "\n";
$stomp->disconnect;

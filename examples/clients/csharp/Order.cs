// Places an order over REST. Usage: Order.exe [HOST:PORT]

using System;
using System.Net;
using System.Text;

class Order
{
    static void Main(string[] args)
    {
        var address = args.Length > 0 ? args[0] : "127.0.0.1:8080";
        using (var http = new WebClient { BaseAddress = $"http://{address}/api/", Encoding = Encoding.UTF8, Proxy = null })
        {
            // HTTP clients share a reply queue, and each selects its own reply by the correlation id.
            var id = Guid.NewGuid();
            http.Headers["Content-Type"] = "application/json";
            http.UploadString($"message/orders?type=queue&JMSReplyTo=queue://replies&JMSCorrelationID={id}",
                "{\"customer\": \"csharp\", \"quantity\": 2}");

            // With a lease, the broker redelivers the reply unless this program acknowledges it.
            var selector = Uri.EscapeDataString($"JMSCorrelationID = '{id}'");
            var reply = http.DownloadString($"message/replies?type=queue&selector={selector}&readTimeout=60000&lease=60000");
            var lease = http.ResponseHeaders["lease-id"] ?? throw new TimeoutException("no reply");
            Console.WriteLine(reply);
            http.UploadString($"lease/{lease}/ack", "");
        }
    }
}

import static java.nio.charset.StandardCharsets.ISO_8859_1;

import java.io.BufferedInputStream;
import java.io.EOFException;
import java.io.IOException;
import java.io.InputStream;
import java.net.Socket;
import java.net.SocketException;
import java.net.URI;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.TreeMap;
import java.util.function.Predicate;

/**
 * A STOMP client that escapes and checks nothing. Each character of its strings is one byte on the
 * wire.
 */
final class StompPeer implements AutoCloseable {
    record Frame(String command, Map<String, String> headers, String body) {}

    final List<Frame> messages = new ArrayList<>();
    final List<String> errors = new ArrayList<>();
    private final Socket socket;
    private final InputStream input;
    private int receipts;

    StompPeer(String url, String version) throws IOException {
        URI address = URI.create(url);
        socket = new Socket(address.getHost(), address.getPort());
        socket.setTcpNoDelay(true);
        socket.setSoTimeout(Tolerance.TIMEOUT_MILLIS);
        input = new BufferedInputStream(socket.getInputStream());
        write(version.equals("1.0") ? "CONNECT" : "CONNECT\naccept-version:" + version, "");
        if (!readUntil(frame -> frame.command().equals("CONNECTED"))) {
            throw new IOException("cannot connect to " + url + ": " + errors);
        }
    }

    /** Writes a frame. {@code head} has the command and the headers. */
    void write(String head, String body) throws IOException {
        try {
            socket.getOutputStream().write((head + "\n\n" + body + "\0").getBytes(ISO_8859_1));
        } catch (SocketException closed) {
            // The next read reports it.
        }
    }

    /**
     * Writes a frame and waits for its answer. Returns false if the broker closes the connection
     * instead.
     */
    boolean request(String head, String body) throws IOException {
        String id = "r" + ++receipts;
        write(head + "\nreceipt:" + id, body);
        return readUntil(frame -> id.equals(frame.headers().get("receipt-id")));
    }

    /** Returns whether the broker still confirms a message to another destination. */
    boolean isServed() throws IOException {
        String id = "r" + ++receipts;
        write("SEND\ndestination:/topic/bystander\nreceipt:" + id, "");
        return readUntil(frame -> frame.command().equals("RECEIPT") && id.equals(frame.headers().get("receipt-id")));
    }

    /** Waits for a message with this body, and returns the messages before it. */
    List<Frame> messagesBefore(String body) throws IOException {
        Predicate<Frame> isLast = frame -> frame.command().equals("MESSAGE") && frame.body().equals(body);
        if (messages.stream().noneMatch(isLast)) {
            readUntil(isLast);
        }
        return messages.stream().takeWhile(isLast.negate()).toList();
    }

    private boolean readUntil(Predicate<Frame> isLast) throws IOException {
        try {
            while (true) {
                Frame frame = read();
                if (frame.command().equals("MESSAGE")) {
                    messages.add(frame);
                } else if (frame.command().equals("ERROR")) {
                    errors.add(frame.headers().getOrDefault("message", ""));
                }
                if (isLast.test(frame)) {
                    return true;
                }
            }
        } catch (EOFException | SocketException closed) {
            return false;
        }
    }

    private Frame read() throws IOException {
        String command = "";
        while (command.isEmpty()) {
            command = readTo('\n');
        }
        Map<String, String> headers = new TreeMap<>();
        for (String line = readTo('\n'); !line.isEmpty(); line = readTo('\n')) {
            String[] parts = line.split(":", 2);
            headers.putIfAbsent(parts[0], parts[1]);
        }
        int length = Integer.parseInt(headers.getOrDefault("content-length", "0"));
        return new Frame(command, headers, new String(input.readNBytes(length), ISO_8859_1) + readTo(0));
    }

    private String readTo(int end) throws IOException {
        StringBuilder text = new StringBuilder();
        for (int next = input.read(); next != end; next = input.read()) {
            if (next < 0) {
                throw new EOFException();
            }
            text.append((char) next);
        }
        return text.toString();
    }

    @Override
    public void close() throws IOException {
        try (socket) {
            request("DISCONNECT", "");
        }
    }
}
